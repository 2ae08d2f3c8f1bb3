//! The boot check of a restore on real VMs. The report names what was observed. A VM without such
//! evidence is never reported as booted.
#![cfg(target_os = "linux")]

use outrider_api::BackupKind;
use outrider_qemulab::{Format, Installation, NewVm, Shape};
use outrider_tests::fabric::MIB;
use outrider_tests::qemu::QemuFabric;
use outrider_tests::{Plan, eventually};

fn small(name: &str, agent: bool) -> NewVm {
    NewVm {
        name: name.to_owned(),
        host: "alpha".to_owned(),
        disks: vec![(24 * MIB + 512, Format::Qcow2)],
        shape: Shape::Blockdev,
        agent,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_vm_is_called_booted_for_what_was_seen_and_one_that_does_not_boot_fails_the_check_only()
 {
    let Some(installation) = Installation::for_test() else { return };
    let mut fabric = QemuFabric::start(Plan::default(), &installation, "").await;
    fabric.vm_with(small("web", true)).await;
    let has_agent =
        fabric.cluster.vm("web").expect("it runs").guest.ready().await.expect("up").agent;
    let point = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    // Each point has its own copy of the root file system. With this one, the kernel panics.
    std::fs::write(fabric.dir().join("initramfs"), b"no archive").expect("written");
    let broken = fabric.operator.backed_up("web", BackupKind::Incremental).await.point_id;
    let restore = |point: &str, name: &str, more: &[&str]| {
        let all =
            ["restore", "--point", point, "--to-host", "beta", "--name", name, "--wait", "--json"];
        fabric.operator.cli(&[&all[..], more].concat())
    };

    // This one also runs from its recovery point before its disks are there.
    let at_once = ["--instant", "--boot-check", "2m", "--boot-text", "guest: ready"];
    let text = restore(&point, "by-text", &at_once);
    assert_eq!(text.code, Some(0), "{text:?}");
    let reported = text.json()["jobs"][0]["reason"].to_string();
    assert!(reported.contains("has booted") && reported.contains("guest: ready"), "{reported}");
    if has_agent {
        let agent = restore(&point, "by-agent", &["--boot-check"]);
        assert_eq!(agent.code, Some(0), "{agent:?}");
        let reported = agent.json()["jobs"][0]["reason"].to_string();
        assert!(
            reported.contains("has booted") && reported.contains("guest agent answers"),
            "{reported}"
        );
    } else {
        outrider_prerequisites::missing("qemu-ga for the guest");
    }

    let bad = restore(&broken, "broken", &["--boot-check", "1m"]);
    assert_eq!(bad.code, Some(1), "{bad:?}");
    let job = &bad.json()["jobs"][0];
    assert_eq!(job["error_code"], "OUT-N-0025", "{job}");
    assert_eq!(job["state"], "completed, not booted", "the restore itself is fine: {job}");
    assert_eq!(job["data_safe"], true, "{job}");
    let why = job["reason"].as_str().expect("a reason");
    for part in
        ["VM \"broken\"", "not seen to boot", "no login prompt", "guest agent", "Kernel panic"]
    {
        assert!(why.contains(part), "{part}: {why}");
    }
    println!("{why}");
    let sockets = &fabric.cluster.places("beta").expect("a host").sockets;
    assert!(sockets.join("broken.json").exists(), "the VM stays, to be looked at");
    // The text output reports it, too.
    let plain = fabric.operator.cli(&[
        "restore",
        "--point",
        &broken,
        "--to-host",
        "beta",
        "--name",
        "broken-too",
        "--wait",
        "--boot-check",
        "1s",
    ]);
    assert_eq!(plain.code, Some(1), "{plain:?}");
    assert!(plain.stderr.contains("completed, not booted"), "{plain:?}");
    assert!(plain.stderr.contains("OUT-N-0025"), "{plain:?}");
    let wrong = fabric.operator.cli(&["restore", "--point", &point, "--boot-text", "x"]);
    assert_eq!(wrong.code, Some(2), "--boot-text needs --boot-check: {wrong:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_test_restore_by_the_groups_rule_leaves_no_process_and_no_file() {
    let Some(installation) = Installation::for_test() else { return };
    let mut fabric = QemuFabric::start(Plan::default(), &installation, "").await;
    fabric.vm_with(small("web", true)).await;
    let has_agent =
        fabric.cluster.vm("web").expect("it runs").guest.ready().await.expect("up").agent;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    let sockets = fabric.cluster.places("beta").expect("a host").sockets.clone();
    let files = |folder: &std::path::Path| {
        let entries = std::fs::read_dir(folder).expect("a folder").flatten();
        let mut names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
        names.sort();
        names
    };
    let (restored, before) = (fabric.cluster.shared().join("restored"), files(&sockets));
    // Without a guest agent, nothing shows that this guest has booted.
    let how = if has_agent { "boot" } else { "disks" };
    let args =
        ["--test-restore-every", "30d", "--test-restore-host", "beta", "--test-restore-check", how];
    let created =
        fabric.operator.cli(&[&["group", "create", "nightly", "--match", "*"], &args[..]].concat());
    assert_eq!(created.code, Some(0), "{created:?}");
    let proof = eventually("the VM has passed a test restore", async || {
        let vm = fabric.operator.vm("web").await.map_err(|e| e.to_string())?;
        vm.proof.ok_or_else(|| "not yet".to_owned())
    })
    .await;
    assert_eq!(proof.result, "proven", "{proof:?}");
    let job = fabric.operator.ended(&proof.job_id).await;
    assert!(job.host_clean, "{job:?}");
    assert_eq!(files(&sockets), before, "no socket, log or definition stays");
    assert_eq!(files(&restored), Vec::<std::ffi::OsString>::new(), "no disk stays");
}
