//! Restores single files without restoring a disk: `outrider files` against a real fabric, with and
//! without its coordinators.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use outrider_api::BackupKind;
use outrider_proto::role::Role;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::command::text;
use outrider_tests::https::Client;
use outrider_tests::operator::{Outcome, run};
use outrider_tests::{Fabric, Plan};

use crate::backup::page_files::{guest_disk, have_tools, make, noise};
use crate::console::http::{console, logged_in, user};

fn good(outcome: Outcome) -> Outcome {
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    outcome
}

/// The same files over the HTTP API, which the console uses.
async fn from_the_console(fabric: &Fabric, address: SocketAddr, point: &str, fstab: &str) {
    let password = user(fabric, "ann", "restore-operator").await;
    let ann = Client::new(address, &fabric.identity(Role::Operator, "op"));
    let ann = logged_in(&ann, "ann", &password);
    #[cfg(target_os = "linux")]
    if outrider_tests::browser::is_there() {
        assert_eq!(
            crate::console::browser::find_fstab(address, "ann", &password, "web").await,
            fstab
        );
    }
    let get = |path: &str| ann.ask("GET", &format!("/api/v1/files{path}"), None);
    let volumes = get("?vm=web").json();
    assert_eq!(
        (&volumes["point_id"], &volumes["volumes"][1]["content"]),
        (&point.into(), &"ext4".into())
    );
    let at = format!("point={point}&disk=1&volume");
    let etc = get(&format!("?{at}=2&path=/etc")).json();
    assert_eq!((&etc["total"], &etc["entries"][0]["name"]), (&1.into(), &"fstab".into()), "{etc}");
    let found = get(&format!("/search?point={point}&name=*.BIN")).json();
    assert_eq!((&found["found"][0]["path"], &found["whole"]), (&"/data.bin".into(), &true.into()));

    let file = get(&format!("/download?{at}=2&path=/etc/fstab"));
    assert_eq!(file.text.split_once("\r\n\r\n").map(|(_, body)| body), Some(fstab), "{file:?}");
    let folder = get(&format!("/download?{at}=2&path=/etc"));
    let name = folder.header("content-disposition").expect("a name");
    assert!(name.starts_with("attachment; filename=\"etc.zip\""), "{name}");
    assert!(folder.text.contains("\r\n\r\nPK") && folder.text.contains("etc/fstab"), "{folder:?}");

    for (path, word) in [
        (format!("/download?{at}=1&path=/pagefile.sys"), "leaves out of backups"),
        (format!("/download?{at}=2&path=/absent"), "absent"),
        (format!("?{at}=2&path=/etc/fstab"), "not a directory"),
        (format!("?{at}=3&path=/"), "Linux swap"),
        ("?vm=nobody".to_owned(), "nobody"),
        ("?point=../../etc".to_owned(), "no recovery point"),
        ("/search?vm=web&name=".to_owned(), "name"),
        ("/download?vm=web".to_owned(), "path"),
        ("".to_owned(), "point"),
    ] {
        let refused = get(&path);
        let sentence = refused.json()["error"]["message"].as_str().unwrap_or_default().to_owned();
        assert!(
            (400..500).contains(&refused.status) && sentence.contains(word),
            "{path}: {refused:?}"
        );
    }
    let mut bob = ann.clone();
    bob.headers.clear();
    let bob = logged_in(&bob, "bob", &user(fabric, "bob", "operator").await);
    assert_eq!(
        bob.ask("GET", "/api/v1/files?vm=web", None).status,
        403,
        "files are for those who restore"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_come_back_byte_for_byte_from_ntfs_and_ext4() {
    if !have_tools() || !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut fabric = Fabric::start(Plan::default()).await;
    let kit = fabric.recovery_kit().await;
    // Volume 1: NTFS with a page file and data.bin. Volume 2: ext4 with /etc/fstab, /other and a
    // swap file. Volume 3: swap.
    make(&fabric, "web", guest_disk(dir.path(), false)).await;
    let policy = PolicyChanges {
        skip_page_files: Some(true),
        require_all_disks: Some(true),
        ..Default::default()
    };
    fabric.operator.group("g", &["web"], policy).await;
    let point = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    let address = console(&mut fabric, 0).await;
    let files = |args: &[&str]| {
        tokio::task::block_in_place(|| fabric.operator.cli(&[&["files"], args].concat()))
    };

    let volumes = good(files(&["list", "--json", "--vm", "web"])).json();
    assert_eq!(volumes["point_id"], point.as_str());
    let contents: Vec<&str> = volumes["volumes"]
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(|v| v["content"].as_str())
        .collect();
    assert_eq!(contents, ["NTFS", "ext4", "Linux swap"]);
    let listed = good(files(&["list", "--point", &point, "--volume", "1", "/"]));
    assert!(listed.stdout.contains("data.bin") && listed.stdout.contains("3000000"), "{listed:?}");
    let found = good(files(&["find", "--json", "--vm", "web", "*.BIN"])).json();
    assert_eq!(
        (&found["found"][0]["path"], found["found"].as_array().map(Vec::len)),
        (&"/data.bin".into(), Some(1))
    );

    // A deleted file is in no later point.
    let searches: [&[&str]; 3] =
        [&["find", "gone.txt"], &["get", "/etc/gone.txt"], &["get", "C:\\gone.txt"]];
    for search in searches {
        let missed = files(&[search, &["--vm", "web"]].concat());
        assert!(missed.stderr.contains("--all-points"), "{missed:?}");
    }

    let folder = files(&["versions", "/etc", "--vm", "web"]);
    assert_eq!(folder.code, Some(1), "{folder:?}");
    assert!(folder.stderr.contains("outrider files list --point POINT /etc"), "{folder:?}");

    // The root is that of the volume with /etc/fstab. Other paths can be on any volume.
    let root = good(files(&["list", "--vm", "web", "/"]));
    assert!(root.stdout.contains("swap.img") && !root.stdout.contains("data.bin"), "{root:?}");
    let fstab = good(files(&["get", "--vm", "web", "/etc/fstab"]));
    assert_eq!(fstab.stdout, "/swap.img none swap sw 0 0\n");

    let get_before = |time| files(&["get", "--vm", "web", "--before", time, "/etc/fstab"]);
    assert_eq!(good(get_before("2200-01-01")).stdout, fstab.stdout);
    let too_early = get_before("2001-01-01");
    assert!(too_early.stderr.contains("later than the time given"), "{too_early:?}");

    let out = dir.path().join("out");
    std::fs::create_dir(&out).expect("a folder");
    let got =
        good(files(&["get", "--json", "--point", &point, "C:\\DATA.BIN", "--to", text(&out)]))
            .json();
    assert_eq!(got["size_bytes"], 3_000_000);
    assert!(std::fs::read(out.join("data.bin")).expect("there") == noise(2, 3_000_000));
    let paged = files(&["get", "--vm", "web", "pagefile.sys", "--to", text(&out)]);
    assert_eq!(paged.code, Some(1), "{paged:?}");
    assert!(paged.stderr.contains("leaves out of backups"), "{paged:?}");
    assert!(!out.join("pagefile.sys").exists());

    from_the_console(&fabric, address, &point, &fstab.stdout).await;

    let to = dir.path().join("restored");
    let restore = ["restore", "--json", "--vm", "web", "/etc", "/other", "--to", text(&to)];
    let restored = good(files(&restore)).json();
    assert_eq!(
        (&restored["files"], &restored["directories"]),
        (&2.into(), &1.into()),
        "{restored}"
    );
    assert!(std::fs::read(to.join("other")).expect("there") == noise(4, 1 << 20));
    let again = good(files(&restore)).json();
    assert_eq!((&again["files"], &again["unchanged"]), (&0.into(), &2.into()), "{again}");
    std::fs::write(to.join("other"), b"newer").expect("written");
    let kept = files(&restore);
    assert_eq!((kept.code, kept.json()["problem_count"].as_u64()), (Some(1), Some(1)), "{kept:?}");
    assert_eq!(std::fs::read(to.join("other")).expect("there"), b"newer");

    let tar = dir.path().join("etc.tar");
    good(files(&["restore", "--vm", "web", "/etc", "--tar", text(&tar)]));
    let unpacked =
        Command::new("tar").args(["-xOf", text(&tar), "etc/fstab"]).output().expect("tar");
    assert_eq!(unpacked.stdout, fstab.stdout.as_bytes());

    for (args, code, word) in [
        (&["list", "--vm", "nobody", "/"][..], 3, "nobody"),
        (&["get", "--vm", "web", "/etc"], 1, "files restore"),
        (&["get", "--vm", "web", "/absent"], 1, "on none of the volumes"),
        (&["list", "--vm", "web", "--volume", "9", "/"], 2, "volume 2 of disk 1"),
        (&["list", "--vm", "web", "--volume", "3", "/"], 1, "Linux swap"),
    ] {
        let refused = files(args);
        assert_eq!(refused.code, Some(code), "{refused:?}");
        assert!(refused.stderr.contains(word), "{refused:?}");
    }

    // All coordinators are lost.
    for coordinator in &mut fabric.coordinators {
        coordinator.kill();
    }
    let offline = ["files", "get", "--offline", "--kit", text(&kit), "--vm", "web", "/etc/fstab"];
    let offline = good(tokio::task::block_in_place(|| run(&offline, &[])));
    assert_eq!(offline.stdout, fstab.stdout);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reading_a_file_waits_for_a_storage_node_that_reboots() {
    if !have_tools() {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut fabric = Fabric::start(Plan::default()).await;
    make(&fabric, "web", guest_disk(dir.path(), false)).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;

    // Like a real node, it returns at its address.
    let node = &mut fabric.storage[0];
    let listen = format!("listen = \"{}\"", node.ready().await.addresses["chunks"]);
    let config = std::fs::read_to_string(node.log().with_extension("toml")).expect("its file");
    node.kill();

    let mut command = Command::new(outrider_tests::binary::outrider())
        .args(["files", "get", "--vm", "web", "/etc/fstab"])
        .envs(fabric.operator.environment())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts");
    let mut messages = BufReader::new(command.stderr.take().expect("piped")).lines();
    let has_waited = messages.any(|line| line.expect("text").starts_with("waiting: "));

    fabric.storage[0].restart_with(&config.replace("listen = \"127.0.0.1:0\"", &listen));
    let output = command.wait_with_output().expect("it ends");
    assert!(has_waited && output.status.success(), "{output:?}");
    assert_eq!(output.stdout, b"/swap.img none swap sw 0 0\n");
}
