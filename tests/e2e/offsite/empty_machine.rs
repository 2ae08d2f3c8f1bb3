//! A bucket and the recovery kit are enough, after an intruder has used every credential of the fabric.

use std::process::{Command, Stdio};

use outrider_api::BackupKind;
use outrider_harness::object_store::{ObjectServer, ServerKind};
use outrider_tests::command::{done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::operator::{Outcome, run};
use outrider_tests::{Fabric, Plan, binary};

use crate::backup::page_files::{guest_disk, have_tools, make};

const VM: &str = "web";

#[track_caller]
fn outrider(command: &str, more: &[&[&str]], code: i32) -> Outcome {
    let outcome = run(&[command.split(' ').collect(), more.concat()].concat(), &[]);
    assert_eq!(outcome.code, Some(code), "{outcome:?}");
    outcome
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_comes_back_from_the_bucket_and_the_kit_after_the_fabric_and_all_objects_were_deleted()
{
    let Some(minio) = outrider_prerequisites::cached(ServerKind::Minio.cached_path()) else {
        return;
    };
    if !have_tools() || !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let server = ObjectServer::start(ServerKind::Minio, &minio).expect("MinIO starts");
    let (url, key) = (server.url(), server.credentials_file());
    let dir = tempfile::tempdir().expect("a temporary folder");
    let path = |name: &str| dir.path().join(name);

    let mut fabric = Fabric::start(Plan::default()).await;
    std::fs::copy(fabric.recovery_kit().await, path("kit")).expect("the kit is printed");
    make(&fabric, VM, guest_disk(dir.path(), false)).await;
    done(&fabric, &["group", "create", "nightly", "--vm", VM]);
    done(
        &fabric,
        &["target", "add", "cloud", &url, "--credentials", text(&key), "--immutable-for", "1d"],
    );
    done(&fabric, &["target", "policy", "add", "daily", "--group", "nightly", "--to", "cloud"]);
    let copy = ["target", "copy", "cloud", "--wait", "--timeout", "3m"];
    let clean = fabric.operator.backed_up(VM, BackupKind::Full).await;
    done(&fabric, &copy);
    let checkpoint = clean.checkpoint_id.parse().expect("a GUID");
    let truth = fabric.lab.truth_path(VM, checkpoint, 0).await.expect("the lab knows the disk");
    let truth = std::fs::read(truth.expect("it is kept")).expect("the disk at the checkpoint");

    // The intruder encrypts the guest, lets the fabric copy that, and destroys all in reach.
    let intrusion = jiff::Timestamp::now().to_string();
    fabric.write(VM, 8 * MIB, 1).await;
    let encrypted = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    done(&fabric, &copy);
    let home = fabric.dir().to_owned();
    drop(fabric);
    assert!(!home.exists());
    assert!(server.destroy_objects("").expect("the server answers") >= 4);

    let kit = path("kit");
    let from = ["--from", &url, "--kit", text(&kit), "--credentials", text(&key)];
    let before = ["--as-of", &intrusion];
    let listed = outrider("point list --json", &[&from], 0);
    assert!(listed.stderr.contains("hidden or overwritten"), "{listed:?}");
    assert_eq!(listed.json()["points"][1]["point_id"], encrypted.point_id.as_str());
    assert!(outrider("point list", &[&from], 0).stdout.contains("immutable until"));
    let exported = outrider(
        "export --json --format raw --vm web --to",
        &[&[text(&path("disks"))], &from, &before],
        0,
    );
    assert_eq!(exported.json()["point_id"], clean.point_id.as_str());
    assert!(
        exported.stderr.contains("takes about") && exported.stderr.contains("this took"),
        "{exported:?}"
    );
    let disk =
        std::fs::read(exported.json()["files"][0].as_str().expect("a file")).expect("the disk");
    assert!(disk == truth, "the restored disk differs");
    let restored =
        outrider("restore --json --vm web --to", &[&[text(&path("vm"))], &from, &before], 0);
    assert_eq!(restored.json()["point_id"], clean.point_id.as_str());
    let fstab = "/swap.img none swap sw 0 0\n";
    assert_eq!(outrider("files get --vm web /etc/fstab", &[&from, &before], 0).stdout, fstab);

    // By way of a tape, into a folder.
    let (tape, folder) = (path("tape"), path("folder"));
    let written = outrider("tape write --json --to", &[&[text(&tape)], &from, &before], 0).json();
    assert_eq!(written["point_ids"], serde_json::json!([clean.point_id]));
    outrider("tape write --to", &[&[text(&tape)], &from], 3);
    let read = ["--from", text(&tape), "--to", text(&folder), "--kit", text(&kit)];
    assert_eq!(outrider("tape read --json", &[&read], 0).json(), written);
    let local = ["--from", text(&folder), "--kit", text(&kit)];
    assert_eq!(outrider("files get --vm web /etc/fstab", &[&local], 0).stdout, fstab);

    // The same through a pipe.
    let mut writer = Command::new(binary::outrider());
    writer.args(["tape", "write"]).args(local).stdout(Stdio::piped());
    let mut writer = writer.spawn().expect("the program runs");
    let mut reader = Command::new(binary::outrider());
    reader.args(["tape", "read", "--json", "--kit", text(&kit), "--to"]).arg(path("piped"));
    let piped = reader.stdin(writer.stdout.take().expect("a pipe")).output().expect("it runs");
    assert!(writer.wait().expect("it ends").success(), "{piped:?}");
    assert_eq!(serde_json::from_slice(&piped.stdout).ok(), Some(written), "{piped:?}");

    let keyless = outrider("point list", &[&from[..4]], 1);
    assert!(keyless.stderr.contains("--credentials"), "{keyless:?}");
    let early = outrider("point list --as-of 2020-01-01", &[&from], 3);
    assert!(early.stderr.contains("holds no recovery points"), "{early:?}");
}
