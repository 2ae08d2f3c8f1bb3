//! The chart on a real Kubernetes, with a QEMU host outside of it. `tests/kubernetes/cluster` starts
//! the cluster and runs these tests on its LAN, one test to a cluster. They run the commands of the
//! guide as it prints them.

mod site;

use std::io::{BufRead, BufReader, Write};
use std::process::Command;

use outrider_tests::command::text;

use self::site::{DEADLINE, Site, guide};
use crate::install::chart::output;

/// The tests' own address, as in `tests/kubernetes/common.sh`.
const LAN: &str = "10.88.0.1";
const UPGRADE: &str =
    "helm upgrade fab charts/outrider -n backup --reuse-values --wait --timeout 20m";
const SCALE: &str = "kubectl -n backup scale statefulset";
const ROLLED_OUT: &str = "kubectl -n backup rollout status statefulsets --timeout=20m";
const OFFLINE_POINTS: &str = "outrider point list --offline --kit fabric/recovery-kit.txt";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster; .ci/kubernetes runs it"]
async fn the_chart_without_values_backs_up_a_vm_and_keeps_the_pods_that_it_needs() {
    let mut site = Site::new();
    let notes = site.run("helm install fab charts/outrider -n backup --create-namespace --wait");
    let lines = notes.lines().map(str::trim).skip_while(|line| !line.starts_with("mkdir"));
    let commands = lines.take_while(|line| !line.starts_with("Watch"));
    site.run(&commands.filter(|line| !line.ends_with(':')).collect::<Vec<_>>().join("\n"));
    site.join_host().await;
    site.back_up();
    site.restore("web-copy");
    let restarts =
        kubectl(&["get", "pods", "-o", "jsonpath={..containerStatuses[*].restartCount}"]);
    assert_eq!(restarts, "0 0 0 0 0 0 0");

    site.refused(&format!("{SCALE} fab-outrider-storage --replicas=2"), "outrider.io/scale-to=2");
    site.refused(&format!("{SCALE} fab-outrider-coordinator --replicas=1"), "must leave Raft");
    site.refused(&format!("{SCALE} fab-outrider-coordinator --replicas=5"), "coordinator.replicas");
    site.refused(&format!("{UPGRADE} --set storage.persistence.size=2Ti"), "--cascade=orphan");
    site.refused(&format!("{UPGRADE} --set storage.replicas=2,layout.replicas=2"), "scale-in");
    site.shows("kubectl -n backup logs job/fab-outrider-scale-in", "would remain for 3").await;

    // There is no fourth node.
    site.run(&format!("{SCALE} fab-outrider-storage --replicas=4"));
    site.shows(&guide("The reconciler")[0], "needs its own Kubernetes node").await;
    site.run(&guide("Fewer pods")[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn a_fabric_grows_rolls_back_and_grows_again() {
    let site = Site::install().await;
    site.back_up();
    let [share_nodes, grow] = &guide("More pods")[..] else { panic!("two scripts") };
    site.run(share_nodes);
    site.run(grow);
    site.has_storage_nodes(5).await;
    assert_eq!(site.voters(), [1, 2, 3, 4, 5]);
    site.back_up();

    site.run(&guide("Fewer pods")[0]);
    site.has_storage_nodes(3).await;
    assert_eq!(site.voters(), [1, 2, 3]);
    site.restore("after-rollback");

    site.run(grow);
    site.has_storage_nodes(5).await;
    assert_eq!(site.voters(), [1, 2, 3, 14, 15]);
    site.back_up();
    site.restore("after-growth");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn no_backup_fails_during_a_rolling_update_and_a_node_drain() {
    let site = Site::install().await;
    site.run_during_backups(&format!("{UPGRADE} --set podAnnotations.restart=now\n{ROLLED_OUT}"));
    let leader = "outrider coordinator list | awk '/ leader / { print $2 }'";
    let node = format!("kubectl -n backup get pod $({leader}) -o jsonpath={{.spec.nodeName}}");
    let drain = &guide("Drain a Kubernetes node")[0];
    let two_more_points = "count() { outrider point list | wc -l; }; before=$(count)
        until [ $(count) -ge $((before + 2)) ] || [ $SECONDS -gt 300 ]; do sleep 2; done
        [ $(count) -ge $((before + 2)) ]";
    let drain = drain.replace("# ... maintenance ...", two_more_points);
    site.run_during_backups(&format!("NODE=$({node})\n{drain}\n{ROLLED_OUT}"));
    assert!(site.points() >= 10, "backups kept running");
    site.restore("copy");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn on_tainted_dual_stack_nodes_a_pod_that_restarts_while_another_is_down_serves_again() {
    let mut site = Site::new();
    site.run(
        "kubectl taint nodes --all dedicated=backup:NoSchedule
        kubectl create namespace backup
        kubectl label namespace backup pod-security.kubernetes.io/enforce=restricted
        helm package charts/outrider --version 9.0.0+0123456789ab
        helm install fab outrider-*.tgz -n backup --wait --timeout 10m \\
            -f charts/outrider/ci/dual-stack-values.yaml",
    );
    site.join_host().await;
    site.back_up();
    site.shows("outrider status | grep -c 'all data survives, and backups continue'", "6").await;

    // The first node stays, because it is the address of all node ports.
    let storage = "pod -l app.kubernetes.io/component=storage --field-selector spec.nodeName=node2";
    let pod = site.run(&format!("kubectl -n backup get -o name {storage}"));
    site.run("ip link set node3 down");
    site.shows("outrider storage list", "offline").await;
    site.back_up();
    site.run(&format!("kubectl -n backup delete {pod}"));
    site.run("outrider backup run --vm web --kind full --wait --timeout 5m");
    site.shows(&format!("kubectl -n backup get {pod}"), "1/1").await;
    site.restore("two-of-three");

    site.run("ip link set node3 up");
    site.has_storage_nodes(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn recovery_points_outlast_lost_volumes_and_all_coordinators() {
    let site = Site::install().await;
    site.back_up();
    let steps = guide("One volume");
    site.run(&format!("POD=fab-outrider-storage-1\n{}", steps.join("\n")));
    site.run(&format!("POD=fab-outrider-coordinator-2\n{}\n{}", steps[0], steps[2]));
    site.has_storage_nodes(3).await;
    site.back_up();

    site.refused(&format!("{UPGRADE} --set recovery.kitSecret=kit"), "still exists");
    for step in guide("All coordinators") {
        site.run(&step);
    }
    site.shows(&guide("The reconciler")[0], "coordinator   3 pods have joined").await;
    assert_eq!((site.voters(), site.points()), (vec![1, 2, 3], 2));
    site.has_storage_nodes(3).await;
    site.restore("recovered");
    site.back_up();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn recovery_points_outlast_an_uninstall_a_deleted_namespace_and_larger_volumes() {
    let site = Site::install().await;
    site.back_up();
    let reinstall = async |name: &str| {
        site.run(&guide("Install")[0]);
        site.has_storage_nodes(3).await;
        site.restore(name);
        site.back_up();
    };
    site.run("helm uninstall fab -n backup --wait; kubectl -n backup wait --for=delete pod --all");
    reinstall("reinstalled").await;
    site.run("kubectl delete namespace backup");
    site.run(&guide("The namespace")[0]);
    reinstall("new-namespace").await;
    assert_eq!(site.points(), 3);

    site.run(&guide("Larger volumes")[0]);
    site.shows("outrider storage list | grep -c '1.8 TiB'", "3").await;
    site.restore("larger");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn rendered_manifests_and_kubectl_scale_drain_pods_or_are_refused() {
    let mut site = Site::new();
    let values = "storage: {antiAffinity: none, expose: {type: NodePort, host: k8s.example.com}}";
    std::fs::write(site.dir().join("values.yaml"), values).expect("written");
    let install = &guide("Without Helm's hooks")[0];
    site.run(&format!("{install}\n{ROLLED_OUT}"));
    site.join_host().await;
    site.back_up();
    let apply = install.lines().last().expect("a command");

    site.run(&format!("{SCALE} fab-outrider-storage --replicas=5"));
    site.has_storage_nodes(5).await;
    site.refused(apply, "storage pods must be drained");
    site.run(&guide("Fewer pods")[1]);
    site.run(apply);
    site.has_storage_nodes(3).await;
    site.restore("drained");

    // Without the policy, pods that the fabric needs come back and are drained.
    site.run(&format!("{SCALE} fab-outrider-storage --replicas=4"));
    site.has_storage_nodes(4).await;
    site.run("kubectl delete validatingadmissionpolicybindings --all");
    site.shows(&format!("{SCALE} fab-outrider-storage --replicas=3"), "scaled").await;
    site.shows("kubectl -n backup logs deployment/fab-outrider-reconciler", "still needs 4").await;
    site.has_storage_nodes(3).await;
    site.restore("drained-again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn earlier_values_a_new_exposure_and_a_second_release_leave_working_addresses() {
    let mut site = Site::new();
    let root = env!("CARGO_MANIFEST_DIR");
    site.run(&format!("git -C {root} show 3a40f23:charts/outrider/values.yaml >earlier.yaml"));
    site.run(
        "helm install fab charts/outrider -n backup --create-namespace --wait -f earlier.yaml",
    );
    site.join_host().await;
    site.back_up();

    let exposure = "coordinator.expose.type=NodePort,coordinator.expose.host=k8s.example.com";
    site.run(&format!("{UPGRADE} --set {exposure},storage.expose.type=HostPort\n{ROLLED_OUT}"));
    let kit = format!("{}\ncat fabric/recovery-kit.txt", guide("Install")[1]);
    site.shows(&format!("({kit}) | grep -o '10.88.0.1[123]:9811' | sort -u | wc -l"), "3").await;
    site.shows("cat admin/operator.toml", "k8s.example.com:30802").await;
    site.shows(OFFLINE_POINTS, "web").await;
    site.back_up();
    site.restore("host-port");

    let small = "coordinator.resources.requests.cpu=10m,storage.resources.requests.cpu=10m";
    site.run(&format!("helm install two charts/outrider -n backup --wait --set {small}"));
    site.shows(&format!("{} | grep -c '3 pods have'", guide("The reconciler")[0].trim()), "4")
        .await;
    site.back_up();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn secrets_of_your_own_make_a_fabric_that_the_reconciler_serves() {
    let site = Site::new();
    site.run(&guide("With Secrets of your own")[0]);
    site.shows(&format!("{} | grep -c '3 pods have'", guide("The reconciler")[0].trim()), "2")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn a_key_rotation_reaches_the_pods_and_the_kit_in_the_secret() {
    let site = Site::install().await;
    site.back_up();
    site.run("outrider key new --kit fabric/recovery-kit.txt --to new-kit.txt");
    site.run(&guide("On Kubernetes")[0]);
    site.run("outrider key rotate --kit new-kit.txt --wait");
    let kit =
        r"kubectl -n backup get secret fab-outrider-fabric -o jsonpath='{.data.recovery-kit\.txt}'";
    site.shows(&format!("{kit} | base64 -d | grep -cE '^ *[0-9]+ key '"), "4").await;
    site.run(&format!("kubectl -n backup delete pod fab-outrider-coordinator-0\n{ROLLED_OUT}"));
    site.back_up();
    site.restore("web-copy");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn certificates_in_secrets_are_renewed_before_a_new_volume_needs_them() {
    let site = Site::install().await;
    let pod = "fab-outrider-storage-0";
    site.run(&format!(
        "outrider fabric issue --dir fabric storage {pod} --valid 1s
        kubectl -n backup create secret generic {pod} --from-file=fabric/storage/{pod} \\
            --dry-run=client -o yaml | kubectl replace -f -"
    ));
    let certificate =
        format!("kubectl -n backup get secret {pod} -o jsonpath='{{.data.cert\\.pem}}'");
    let lasts = format!("{certificate} | base64 -d | openssl x509 -noout -checkend 30000000");
    site.shows(&lasts, "will not expire").await;
    site.run(&format!("POD={pod}\n{}", guide("One volume").join("\n")));
    site.has_storage_nodes(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster; .ci/full runs it"]
async fn receivers_of_alarms_and_the_console_take_their_settings_from_secrets() {
    let dir = tempfile::tempdir().expect("a folder");
    let receiver = std::net::TcpListener::bind((LAN, 0)).expect("a port");
    let webhook = format!("chat-webhook=http://{}/hook\n", receiver.local_addr().expect("bound"));
    let (sender, request) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let (mut stream, _) = receiver.accept().expect("a connection");
        let line = BufReader::new(&stream).lines().next();
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").expect("answered");
        sender.send(line)
    });
    let own = rcgen::generate_simple_self_signed(["backup.example.com".to_owned()]).expect("made");
    let [certificate, key] = ["tls.crt", "tls.key"].map(|name| dir.path().join(name));
    std::fs::write(&certificate, own.cert.pem()).expect("written");
    std::fs::write(&key, own.signing_key.serialize_pem()).expect("written");
    kubectl(&["create", "namespace", "backup"]);
    let secrets = [&webhook, "mail-password=secret", "openid-secret=secret"];
    let secrets = secrets.map(|secret| format!("--from-literal={secret}"));
    kubectl(&[
        "create",
        "secret",
        "generic",
        "outrider-settings",
        &secrets[0],
        &secrets[1],
        &secrets[2],
    ]);
    kubectl(&[
        "create",
        "secret",
        "tls",
        "outrider-console-tls",
        "--cert",
        text(&certificate),
        "--key",
        text(&key),
    ]);

    // Nothing listens there; the example's names are never asked for.
    let local = "coordinator.config.alerts.mail.server=127.0.0.1:1,\
                 coordinator.config.console.openid.issuer=https://127.0.0.1:1";
    let install = "helm install fab charts/outrider -n backup --wait";
    Site::new().run(&format!("{install} -f charts/outrider/ci/alerts-values.yaml --set {local}"));
    let config = "/etc/outrider/config/fab-outrider-coordinator-0.toml";
    let mut exec = Command::new("kubectl");
    exec.args(["exec", "--namespace=backup", "fab-outrider-coordinator-0", "--", "outrider"]);
    let tested = exec.args(["coordinator", "test-alerts", "--config", config]).output();
    let printed = String::from_utf8_lossy(&tested.as_ref().expect("kubectl runs").stdout);
    assert!(printed.contains(": sent") && printed.contains("NOT SENT"), "{tested:?}");
    let line = request.recv_timeout(DEADLINE).expect("the webhook is called");
    assert_eq!(line.expect("a line").expect("text"), "POST /hook HTTP/1.1");

    let pod = kubectl(&["get", "pod", "fab-outrider-coordinator-0", "-o=jsonpath={.status.podIP}"]);
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--cacert", text(&certificate), "--resolve"]);
    output(
        curl.arg(format!("backup.example.com:9880:{pod}")).arg("https://backup.example.com:9880/"),
    );
}

fn kubectl(args: &[&str]) -> String {
    output(Command::new("kubectl").args(["--namespace", "backup"]).args(args))
}
