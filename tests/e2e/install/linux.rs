//! Installs an agent on a Linux machine. The target is an image below another root folder,
//! so that tests do not change the machine that they run on. The Windows tests run under Wine.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use outrider_api::BackupKind;
use outrider_process::identity::Identity;
use outrider_proto::role::Role;
use outrider_tests::fabric::MIB;
use outrider_tests::install::InstallLine;
use outrider_tests::operator::{Outcome, run};
use outrider_tests::process::Process;
use outrider_tests::{Fabric, Plan, eventually};

const PROGRAM: &str = "usr/local/lib/outrider-node/outrider";
const CONFIG: &str = "etc/outrider/node.toml";
const STATE: &str = "var/lib/outrider-node";
const UNIT: &str = "etc/systemd/system/outrider-node.service";
const LINK: &str = "etc/systemd/system/multi-user.target.wants/outrider-node.service";

fn outrider(root: &Path, args: &[&str]) -> Outcome {
    let root = root.to_str().expect("Unicode");
    run(&[&["node"], args, &["--root", root, "--json"]].concat(), &[])
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap_or_else(|e| panic!("{}: {e}", path.display())).permissions().mode()
        & 0o777
}

/// All files and folders below a folder.
fn files(root: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("readable") {
            let path = entry.expect("an entry").path();
            if path.is_dir() && !path.is_symlink() { folders.push(path) } else { found.push(path) }
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_line_installs_a_host_that_takes_backups_and_uninstalling_leaves_nothing() {
    let plan = Plan { unmanned: vec!["gamma".to_owned()], ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    let root = fabric.dir().join("image");
    fs::create_dir(&root).expect("made");

    // Without a token there is no identity, and no service is installed that could not start.
    let outcome = outrider(&root, &["install", "--name", "gamma"]);
    assert_eq!(outcome.code, Some(1), "{outcome:?}");
    assert!(outcome.stderr.contains("--join"), "{outcome:?}");
    assert_eq!(fs::read_dir(&root).expect("readable").count(), 0, "nothing was changed");
    // The same holds for a token that the coordinators refuse.
    let spent = InstallLine::of(&mut fabric, "gamma").await.quiet();
    let listed = fabric.operator.cli(&["fabric", "token", "list", "--json"]).json();
    for token in listed["tokens"].as_array().expect("tokens") {
        let id = token["id"].as_str().expect("an id");
        let revoked = fabric.operator.cli(&["fabric", "token", "revoke", id]);
        assert_eq!(revoked.code, Some(0), "{revoked:?}");
    }
    let outcome = outrider(&root, &spent.arguments());
    assert_eq!(outcome.code, Some(3), "{outcome:?}");
    assert_eq!(files(&root), Vec::<PathBuf>::new(), "nothing was changed");

    let line = InstallLine::of(&mut fabric, "gamma").await.quiet();
    let outcome = outrider(&root, &line.arguments());
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert!(outcome.stderr.is_empty(), "quiet is quiet: {outcome:?}");
    assert_eq!(mode(&root.join(PROGRAM)), 0o755);
    assert_eq!(mode(&root.join(STATE)), 0o700);
    assert_eq!(mode(&root.join(CONFIG)), 0o600);
    assert_eq!(mode(&root.join(STATE).join("identity/key.pem")), 0o600);
    let unit = fs::read_to_string(root.join(UNIT)).expect("a unit");
    assert!(unit.contains("ExecStart=\"/usr/local/lib/outrider-node/outrider\" node"), "{unit}");
    assert!(fs::read_link(root.join(LINK)).expect("enabled").ends_with("outrider-node.service"));
    let identity = Identity::load(&root.join(STATE).join("identity")).expect("an identity");
    assert_eq!((identity.peer().role, identity.peer().name.as_str()), (Role::Node, "gamma"));

    // A repeated installation changes nothing, and needs no token.
    let outcome = outrider(&root, &line.again());
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert_eq!(outcome.json()["changed"].as_array().map(Vec::len), Some(0), "{outcome:?}");
    assert_eq!(outcome.json()["name"], "gamma");

    // The agent runs from the image: the same files, under their paths on this machine.
    let text = fs::read_to_string(root.join(CONFIG)).expect("a configuration");
    let here = root.join(STATE);
    let text = text.replace("/var/lib/outrider-node", here.to_str().expect("Unicode"));
    let mut agent = Process::start("node", "gamma", fabric.dir(), &text);
    agent.ready().await;
    fabric.plan.hosts.push("gamma".to_owned());
    fabric.settled().await;
    fabric.vm("one", "gamma", 8 * MIB).await;
    fabric.operator.backed_up("one", BackupKind::Full).await;
    eventually("the agent says that it is connected", async || {
        let outcome = outrider(&root, &["status"]);
        let json = outcome.json();
        if json["connected"] == true && outcome.code == Some(0) {
            Ok(())
        } else {
            Err(json.to_string())
        }
    })
    .await;
    agent.stop().await;
    let outcome = outrider(&root, &["status"]);
    assert_eq!(outcome.code, Some(1), "an agent that has ended is not connected: {outcome:?}");

    // An upgrade keeps the identity and the operator's configuration.
    let key = fs::read(root.join(STATE).join("identity/key.pem")).expect("a key");
    fs::write(root.join(PROGRAM), b"an older release").expect("written");
    let edited = fs::read_to_string(root.join(CONFIG)).expect("there") + "\n# mine\n";
    fs::write(root.join(CONFIG), &edited).expect("written");
    let outcome = outrider(&root, &line.again());
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert_ne!(fs::read(root.join(PROGRAM)).expect("there"), b"an older release");
    assert_eq!(fs::read_to_string(root.join(CONFIG)).expect("there"), edited);
    assert_eq!(fs::read(root.join(STATE).join("identity/key.pem")).expect("there"), key);

    let outcome = outrider(&root, &["uninstall", "--keep-identity"]);
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    let mut left: Vec<_> =
        files(&root).iter().map(|p| p.file_name().map(ToOwned::to_owned)).collect();
    left.sort();
    let kept = ["ca.pem", "cert.pem", "coordinators.json", "key.pem", "node.toml", "sign.pk8"];
    assert_eq!(left, kept.map(|name| Some(name.into())), "only what was to be kept");
    let outcome = outrider(&root, &line.again());
    assert_eq!(outcome.json()["name"], "gamma", "{outcome:?}");

    // Only the record of a standby and an edited configuration outlast a removal.
    let standbys = root.join(STATE).join("state/standbys");
    fs::create_dir_all(&standbys).expect("made");
    fs::write(standbys.join("web.json"), "{}").expect("written");
    let outcome = outrider(&root, &["uninstall"]);
    assert!(outcome.json()["left"].to_string().contains("standby VMs"), "{outcome:?}");
    let old_config = root.join(CONFIG).with_added_extension("old");
    assert_eq!(fs::read_to_string(&old_config).expect("kept"), edited);
    fs::remove_file(old_config).expect("removed");
    assert_eq!(files(&root), [standbys.join("web.json")]);

    fs::remove_dir_all(&standbys).expect("removed");
    let outcome = outrider(&root, &["uninstall"]);
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert_eq!(files(&root), Vec::<PathBuf>::new());
    let outcome = outrider(&root, &["status"]);
    assert_eq!(outcome.code, Some(3), "{outcome:?}");
}
