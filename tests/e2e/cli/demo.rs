//! `outrider demo` runs the product's main functions on one machine. It is the first thing that new
//! users see.

use std::path::{Path, PathBuf};
use std::process::Command;

use outrider_disk::compare::first_difference;
use outrider_disk::open_disk;
use outrider_disk::vhdx::{CreateOptions, VhdxWriter};

const MIB: u64 = 1 << 20;

/// A dynamic disk with some content. Its size and block size differ from those that the demo itself
/// would choose.
fn disk(folder: &Path, name: &str, size: u64, block_size: u32, seed: u8) -> PathBuf {
    let path = folder.join(name);
    let mut options = CreateOptions::dynamic(size);
    options.block_size = block_size;
    let mut writer = VhdxWriter::create(&path, &options).expect("a new disk");
    let mut piece = vec![0u8; 300 << 10];
    for (n, offset) in (0..size - piece.len() as u64).step_by(3 << 20).enumerate() {
        let tag = u8::try_from(n % 251).expect("below 251");
        piece.iter_mut().zip(0u64..).for_each(|(byte, at)| {
            *byte = if at % 7 < 3 { seed } else { (at / 5) as u8 ^ tag };
        });
        writer.write_at(offset - offset % 512, &piece).expect("written");
    }
    writer.close().expect("closed");
    path
}

#[test]
fn the_demo_runs_all_steps_on_given_disks_and_restores_them_unchanged() {
    let folder = tempfile::tempdir().expect("a folder");
    let out = folder.path().join("restored");
    let disks = [
        disk(folder.path(), "web server.vhdx", 40 * MIB + 512, 1 << 20, 1),
        disk(folder.path(), "데이터.vhdx", 25 * MIB + 1536, 256 << 20, 2),
    ];
    let mut demo = Command::new(outrider_tests::binary::outrider());
    demo.args(["demo", "--json", "--seed", "7", "--restore-to"]).arg(&out);
    for disk in &disks {
        demo.arg("--disk").arg(disk);
    }
    let output = demo.env("TMPDIR", folder.path()).output().expect("the demo runs");
    let reported = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{reported}\n{}", String::from_utf8_lossy(&output.stdout));

    // Another program's profile is not known here.
    if std::env::var_os("OUTRIDER_BIN").is_none() {
        assert_eq!(reported.contains("not optimised"), cfg!(debug_assertions), "{reported}");
    }

    let result: serde_json::Value =
        serde_json::from_slice(&output.stdout).expect("one JSON object on standard output");
    assert_eq!(result["ok"], true, "{result}");
    crate::compatibility::interfaces::assert_keeps_its_keys("demo", &result);
    let steps = result["steps"].as_array().expect("steps");
    for name in [
        "first-backup",
        "incremental",
        "migrate-mid-backup",
        "leader-killed",
        "storage-killed",
        "restore",
        "hosts-clean",
    ] {
        let step = steps.iter().find(|s| s["name"] == name);
        assert!(step.is_some_and(|s| s["ok"] == true), "{name}: {result}");
    }
    assert_eq!(result["vms"].as_array().map(Vec::len), Some(disks.len()), "{result}");

    for given in &disks {
        let stem = given.file_stem().and_then(|s| s.to_str()).expect("a name");
        let first = open_disk(out.join(format!("{stem}-first.vhdx"))).expect("it was restored");
        let given = open_disk(given).expect("it is still there");
        assert_eq!(first_difference(&*given, &*first).expect("comparable"), None, "{stem}");
        open_disk(out.join(format!("{stem}-last.vhdx"))).expect("the last point, too");
    }
    let left: Vec<_> = std::fs::read_dir(folder.path())
        .expect("readable")
        .map(|e| e.expect("an entry").file_name())
        .filter(|n| n.to_string_lossy().starts_with("outrider-demo"))
        .collect();
    assert!(left.is_empty(), "the demo left its folder: {left:?}");
}

#[cfg(target_os = "linux")]
#[test]
fn the_demo_on_real_vms_runs_all_steps_or_reports_what_to_install() {
    let installed = outrider_qemulab::Installation::for_test().is_some();
    let folder = tempfile::tempdir().expect("a folder");
    let mut demo = Command::new(outrider_tests::binary::outrider());
    demo.args(["demo", "--hypervisor", "qemu", "--json", "--dir"]).arg(folder.path());
    if !installed {
        let output = demo.output().expect("the demo runs");
        let reported = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(3), "{reported}");
        assert!(reported.contains("install"), "{reported}");
        return;
    }
    let output = demo.output().expect("the demo runs");
    let reported = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{reported}\n{}", String::from_utf8_lossy(&output.stdout));
    let result: serde_json::Value =
        serde_json::from_slice(&output.stdout).expect("one JSON object");
    let steps = result["steps"].as_array().expect("steps");
    let names: Vec<_> = steps.iter().filter_map(|s| s["name"].as_str()).collect();
    let story = "setup first-backup incremental migrate-mid-backup leader-killed host-killed restore hosts-clean";
    assert_eq!(names.join(" "), story, "{result}");
    assert!(std::fs::read_dir(folder.path()).expect("a folder").next().is_none(), "all is gone");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_live_demo_migrates_vms_beside_its_console_until_it_is_stopped() {
    let (folder, output) =
        (tempfile::tempdir().expect("a folder"), tempfile::NamedTempFile::new().expect("a file"));
    let mut demo = tokio::process::Command::new(outrider_tests::binary::outrider());
    demo.args(["demo", "--live", "--vms", "4", "--days", "1", "--dir"]).arg(folder.path());
    let mut demo = demo
        .stdout(output.reopen().expect("a file"))
        .kill_on_drop(true)
        .spawn()
        .expect("it starts");
    for part in [
        "The first backup",
        "the backups of",
        "PostgreSQL",
        "log in as demo with the password",
        "files-01 migrated from hv-1 to hv-2; its backup: completed",
    ] {
        // Each stage is many jobs.
        outrider_tests::wait::within(4 * outrider_tests::wait::DEADLINE, part, async || {
            let printed = std::fs::read_to_string(output.path()).expect("text");
            if printed.contains(part) { Ok(()) } else { Err(printed) }
        })
        .await;
    }
    let has_postgres = Path::new("/usr/lib/postgresql").exists();
    let list = |kind: &str| {
        let script = format!(". ./*/env; \"$0\" vm list --json --kind {kind}");
        let mut shell = Command::new("bash");
        shell.args(["-c", &script]).arg(outrider_tests::binary::outrider());
        let listed = shell.current_dir(&folder).output().expect("a shell").stdout;
        let listed: serde_json::Value = serde_json::from_slice(&listed).expect("JSON");
        let all = listed["vms"].as_array().expect("a list");
        all.iter().filter(|it| it["condition"] == "protected").count()
    };
    outrider_tests::eventually("each kind is protected, one VM with its guest", async || {
        let counts = ["vm", "machine", "stream", "database"].map(list);
        let is_complete = counts[..3] == [4, 2, 1] && counts[3] >= usize::from(has_postgres);
        is_complete.then_some(()).ok_or(format!("{counts:?}"))
    })
    .await;
    let pid = demo
        .id()
        .and_then(|pid| rustix::process::Pid::from_raw(pid.cast_signed()))
        .expect("it runs");
    rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("it runs");
    assert!(demo.wait().await.expect("it ends").success());
    assert!(std::fs::read_dir(folder.path()).expect("a folder").next().is_none(), "all is gone");
}

#[cfg(target_os = "linux")]
#[test]
fn without_qemu_the_demo_reports_what_to_install_and_conflicting_options_are_refused() {
    let empty = tempfile::tempdir().expect("a folder");
    let demo = |more: &[&str]| {
        let mut demo = Command::new(outrider_tests::binary::outrider());
        demo.args(["demo", "--hypervisor", "qemu"]).args(more).env("PATH", empty.path());
        let output = demo.output().expect("the demo runs");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, reported) = demo(&[]);
    assert_eq!(code, Some(3), "{reported}");
    let line =
        reported.lines().find(|l| l.contains("QEMU is missing")).expect("it says what is missing");
    assert!(line.contains("apt-get install qemu-system-x86 qemu-utils"), "{reported}");
    for (option, why) in
        [("--keep", "its VMs end with it"), ("--restore-to=x", "`outrider export`")]
    {
        let (code, reported) = demo(&[option]);
        assert_eq!(code, Some(2), "{reported}");
        assert!(
            reported.contains("does not go with --hypervisor qemu") && reported.contains(why),
            "{reported}"
        );
    }
    assert!(std::fs::read_dir(empty.path()).expect("a folder").next().is_none(), "nothing is made");
}
