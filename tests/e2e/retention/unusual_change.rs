//! A guest rewrites its disk with incompressible data or deletes its files, and the last clean point stays.

use outrider_api::BackupKind;
use outrider_disk::{ByteRange, RangeSet};
use outrider_lab::GuestWrite;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::corruption::corrupt_disk_chunks;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

use crate::backup::page_files::{as_vhdx, have_tools, make, run};
use crate::restore::shortest::offered_points;

/// Overwrites the start of a VM's first disk with noise.
pub(crate) async fn encrypt(fabric: &Fabric, vm: &str, bytes: u64) {
    let write = GuestWrite { incompressible: true, ..GuestWrite::at(vm, 0, 0, bytes, 99) };
    fabric.lab.guest_write(write).await.expect("written");
}

async fn wait_for_points(fabric: &Fabric, expected: &[&String]) {
    eventually("retention has run", async || {
        let points = fabric.operator.points("erp").await;
        let ids: Vec<&String> = points.iter().map(|point| &point.point_id).collect();
        if ids == expected { Ok(()) } else { Err(format!("{ids:?}")) }
    })
    .await;
}

/// A name means neither point.
fn assert_restores_name_the_clean_point(fabric: &Fabric, clean: &str, newest: &str) {
    let plan = ["restore", "--group", "all", "--name", "*-copy", "--dry-run", "--json"];
    let by_name = cli(fabric, &plan).json()["plan"]["restores"][0]["obstacles"].to_string();
    assert!(by_name.contains(clean) && by_name.contains(newest), "{by_name}");

    let before_change = cli(fabric, &[&plan[..], &["--before-change"]].concat()).json();
    assert_eq!(before_change["plan"]["restores"][0]["point"]["point_id"], clean);

    let folder = fabric.dir().join("newest");
    let exported = cli(fabric, &["export", "--vm", "erp", "--to", text(&folder)]);
    assert_eq!(offered_points(&exported), [clean, newest]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_clean_point_outlives_retention_and_a_recovery_until_it_is_cleared() {
    let coordinator_settings = "retention = { collect_every = \"1s\" }\n".to_owned();
    let plan = Plan { hosts: vec!["alpha".into()], coordinator_settings, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    let kit = fabric.recovery_kit().await;
    fabric.vm("erp", "alpha", 40 * MIB).await;
    done(&fabric, &["group", "create", "all", "--every", "0s", "--vm", "erp"]);
    done(&fabric, &["group", "retention", "set", "all", "--keep-last", "3"]);
    let first = fabric.operator.backed_up("erp", BackupKind::Full).await;

    // As much ordinary data is not unusual.
    fabric.lab.guest_write(GuestWrite::at("erp", 0, 0, 20 * MIB, 2)).await.expect("written");
    let clean = fabric.operator.backed_up("erp", BackupKind::Incremental).await;
    assert_eq!(fabric.operator.vm("erp").await.expect("known").unusual_change, None);

    encrypt(&fabric, "erp", 20 * MIB).await;
    let mut later = Vec::new();
    for _ in 0..4 {
        later.push(fabric.operator.backed_up("erp", BackupKind::Incremental).await.point_id);
    }
    let kept = [&first.point_id, &clean.point_id, &later[1], &later[2], &later[3]];
    wait_for_points(&fabric, &kept).await;
    assert!(fabric.alarm("unusual-change").await.what.contains(&clean.point_id));
    assert_restores_name_the_clean_point(&fabric, &clean.point_id, &later[3]);
    done(&fabric, &["point", "release", &clean.point_id]);
    refused(&fabric, &["point", "delete", &clean.point_id], "outrider vm clear-change");

    fabric.lose_coordinator(0);
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.start_coordinator(0).await;
    fabric.settled().await;
    done(&fabric, &["fabric", "confirm-recovery"]);
    assert_eq!(done(&fabric, &["vm", "clear-change", "erp", "--dry-run"])["expiring"], 2);
    let change = fabric.operator.vm("erp").await.expect("known").unusual_change;
    assert_eq!(change.expect("not cleared").held_point_id, clean.point_id);

    refused(&fabric, &["vm", "clear-change", "erp"], "--expected");
    done(&fabric, &["vm", "clear-change", "erp", "--expected"]);
    assert_eq!(fabric.operator.vm("erp").await.expect("known").unusual_change, None);
    assert!(done(&fabric, &["audit"]).to_string().contains("unusual change"));
    wait_for_points(&fabric, &kept[2..]).await;
    done(&fabric, &["point", "undelete", &clean.point_id]);
    fabric.assert_exports_exactly(&clean).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_download_is_no_alarm_and_encrypted_files_are_one_and_show_as_a_new_version() {
    if !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let (root, image) = (fabric.dir().join("root"), fabric.dir().join("ext4"));
    std::fs::create_dir(&root).expect("a folder");
    for (name, byte) in [("download", b'd'), ("ledger", b'l')] {
        std::fs::write(root.join(name), vec![byte; 20 << 20]).expect("written");
    }
    run("mke2fs", &["-q", "-t", "ext4", "-b", "4096", "-d", text(&root), text(&image), "64M"]);
    let mut bytes = std::fs::read(image).expect("just made");
    let [download, ledger] = b"dl".map(|byte| -> RangeSet {
        let blocks = (0..).zip(bytes.chunks(4096)).filter(|(_, block)| *block == [byte; 4096]);
        blocks.map(|(number, _)| ByteRange::new(number * 4096, 4096)).collect()
    });
    // The download has only reserved its space so far.
    for range in &download {
        bytes[range.start as usize..range.end() as usize].fill(0);
    }
    make(&fabric, "erp", as_vhdx(fabric.dir(), &bytes)).await;
    done(&fabric, &["group", "create", "all", "--vm", "erp"]);
    fabric.operator.backed_up("erp", BackupKind::Full).await;

    let fill_with_noise = async |fabric: &Fabric, ranges: &RangeSet| {
        for range in ranges {
            let write = GuestWrite::at("erp", 0, range.start, range.len, range.start);
            fabric
                .lab
                .guest_write(GuestWrite { incompressible: true, ..write })
                .await
                .expect("written");
        }
        let job = fabric.operator.backup("erp", BackupKind::Incremental).await;
        fabric.operator.done(&job.job_id).await.point_id
    };
    let verdict = async |fabric: &Fabric| {
        eventually("the backup is assessed", async || {
            let vm = fabric.operator.vm("erp").await.expect("known");
            vm.unassessed_point_id.is_empty().then_some(vm.unusual_change).ok_or("pending".into())
        })
        .await
    };
    let clean = fill_with_noise(&fabric, &download).await;
    // An outage, which mostly hits the comparison, changes no verdict.
    fabric.storage[0].stop().await;
    eventually("a comparison has ended", async || {
        let log = std::fs::read_to_string(fabric.coordinators[0].log()).expect("a log");
        log.contains("compared the files").then_some(()).ok_or("not yet".into())
    })
    .await;
    fabric.storage[0].restart();
    fabric.settled().await;
    assert_eq!(verdict(&fabric).await, None);
    fill_with_noise(&fabric, &ledger).await;
    let change = verdict(&fabric).await;
    assert_eq!(change.expect("an alarm").held_point_id, clean);

    let versions = done(&fabric, &["files", "versions", "/ledger", "--vm", "erp"]);
    let original = blake3::hash(&vec![b'l'; 20 << 20]).to_string();
    let is_original = [0, 1, 2].map(|at| versions["points"][at]["file"]["fingerprint"] == original);
    assert_eq!(is_original, [false, true, true], "{versions}");
    refused(&fabric, &["files", "versions", "/other", "--vm", "erp"], "is in none of");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renamed_share_is_no_alarm_and_a_deleted_one_holds_the_point_before() {
    if !have_tools() {
        return;
    }
    let fabric = Fabric::start(Plan { hosts: vec!["alpha".into()], ..Plan::default() }).await;
    let root = fabric.dir().join("root");
    std::fs::create_dir_all(root.join("finance")).expect("a folder");
    for number in 0..50 {
        std::fs::write(root.join(format!("finance/{number}.txt")), "ledger").expect("written");
    }
    let image = fabric.dir().join("ext4");
    run("mke2fs", &["-q", "-t", "ext4", "-b", "4096", "-d", text(&root), text(&image), "16M"]);
    make(&fabric, "erp", as_vhdx(fabric.dir(), &std::fs::read(&image).expect("just made"))).await;
    done(&fabric, &["group", "create", "all", "--every", "0s", "--vm", "erp"]);
    fabric.operator.backed_up("erp", BackupKind::Full).await;

    let back_up_after = async |commands: String| {
        let script = fabric.dir().join("commands");
        std::fs::write(&script, commands).expect("written");
        run("debugfs", &["-w", "-f", text(&script), text(&image)]);
        fabric.lab.guest_copy("erp", &image, vec![(0, 16 * MIB)]).await.expect("written");
        let job = fabric.operator.backup("erp", BackupKind::Incremental).await;
        fabric.operator.done(&job.job_id).await.point_id
    };
    let clean = back_up_after("ln finance accounts\nunlink finance\n".into()).await;
    let deletions = Vec::from_iter((0..40).map(|number| format!("rm accounts/{number}.txt\n")));
    let emptied = back_up_after(deletions.concat()).await;

    let what = fabric.alarm("unusual-change").await.what;
    assert!(what.contains("40 of 50 were deleted") && what.contains(&clean), "{what}");
    let change = fabric.operator.vm("erp").await.expect("known").unusual_change;
    assert_eq!(change.and_then(|change| change.deletion).expect("a deletion").deleted_files, 40);
    assert_restores_name_the_clean_point(&fabric, &clean, &emptied);

    done(&fabric, &["vm", "clear-change", "erp", "--expected"]);
    assert_eq!(fabric.operator.vm("erp").await.expect("known").unusual_change, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_comparison_that_cannot_read_is_shown_and_keeps_all_points_until_it_is_accepted() {
    let coordinator_settings = "retention = { collect_every = \"1s\" }\n".to_owned();
    let plan = Plan { hosts: vec!["alpha".into()], coordinator_settings, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm("erp", "alpha", 40 * MIB).await;
    done(&fabric, &["group", "create", "all", "--every", "0s", "--vm", "erp"]);
    done(&fabric, &["group", "retention", "set", "all", "--keep-last", "3"]);
    // The partition table is in a chunk that is large enough to be corrupted.
    encrypt(&fabric, "erp", MIB).await;
    let clean = fabric.operator.backed_up("erp", BackupKind::Full).await.point_id;
    let back_up = async |fabric: &Fabric| {
        let job = fabric.operator.backup("erp", BackupKind::Incremental).await;
        fabric.operator.done(&job.job_id).await.point_id
    };

    // By its figures this backup is harmless, so only its files could raise an alarm.
    assert!(corrupt_disk_chunks(&fabric.storage_dir(0)) > 0);
    fabric.lab.guest_write(GuestWrite::at("erp", 0, 0, 40 * MIB, 2)).await.expect("written");
    let mut points = vec![clean, back_up(&fabric).await];
    let has_failed = async |fabric: &Fabric| {
        eventually("the comparison has failed", async || {
            let vm = fabric.operator.vm("erp").await.map_err(|error| error.to_string())?;
            if vm.assessment_failure.is_empty() { Err(format!("{vm:?}")) } else { Ok(vm) }
        })
        .await
    };
    assert_eq!(has_failed(&fabric).await.unassessed_point_id, points[1]);

    fabric.coordinators[0].kill();
    fabric.start_coordinator(0).await;
    fabric.settled().await;
    for _ in 0..3 {
        points.push(back_up(&fabric).await);
    }
    assert_eq!(has_failed(&fabric).await.unassessed_point_id, points[1]);
    let listed = fabric.operator.points("erp").await;
    let unassessed = Vec::from_iter(listed.iter().map(|point| point.unassessed));
    assert_eq!(unassessed, [false, true, true, true, true]);
    assert!(cli(&fabric, &["vm", "list"]).stdout.contains("check for unusual change failed"));
    assert!(cli(&fabric, &["point", "list"]).stdout.contains("not yet checked"));

    // Without either of the compared points, the check would end silently.
    for point in &points[..2] {
        refused(&fabric, &["point", "delete", point], "to find the last clean point");
    }
    let alarms = cli(&fabric, &["alarm", "list"]).stdout;
    assert!(!alarms.contains("point delete"), "{alarms}");

    assert_eq!(done(&fabric, &["vm", "clear-change", "erp", "--dry-run"])["expiring"], 2);
    assert!(cli(&fabric, &["vm", "clear-change", "erp"]).stdout.starts_with("accepted"));
    wait_for_points(&fabric, &Vec::from_iter(&points[2..])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_in_an_old_point_does_not_hide_a_later_attack() {
    let fabric = Fabric::start(Plan { hosts: vec!["alpha".into()], ..Plan::default() }).await;
    fabric.vm("erp", "alpha", 40 * MIB).await;
    encrypt(&fabric, "erp", MIB).await;
    fabric.operator.backed_up("erp", BackupKind::Full).await;
    assert!(corrupt_disk_chunks(&fabric.storage_dir(0)) > 0);
    fabric.lab.guest_write(GuestWrite::at("erp", 0, 0, 40 * MIB, 2)).await.expect("written");
    let blocked = fabric.operator.backed_up("erp", BackupKind::Incremental).await.point_id;

    // Other noise than before, which would repair the first point.
    let attack = GuestWrite { incompressible: true, ..GuestWrite::at("erp", 0, 0, 30 * MIB, 3) };
    fabric.lab.guest_write(attack).await.expect("written");
    fabric.operator.backed_up("erp", BackupKind::Incremental).await;

    assert!(fabric.alarm("unusual-change").await.what.contains(&blocked));
    assert_eq!(fabric.operator.vm("erp").await.expect("known").unassessed_point_id, blocked);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_that_lists_no_notes_does_not_pass_off_a_changed_point_as_clean() {
    let mut fabric = Fabric::start(Plan { hosts: vec!["alpha".into()], ..Plan::default() }).await;
    let kit = fabric.recovery_kit().await;
    let nas = fabric.dir().join("nas");
    fabric.vm("erp", "alpha", 24 * MIB).await;
    done(&fabric, &["group", "create", "all", "--every", "0s", "--vm", "erp"]);
    done(&fabric, &["target", "add", "nas", text(&nas)]);
    done(&fabric, &["target", "policy", "add", "p", "--group", "all", "--to", "nas"]);
    let clean = fabric.operator.backed_up("erp", BackupKind::Full).await.point_id;
    encrypt(&fabric, "erp", 20 * MIB).await;
    let changed = fabric.operator.backed_up("erp", BackupKind::Incremental).await.point_id;
    done(&fabric, &["target", "copy", "nas", "--wait"]);

    let export = |fabric: &Fabric| {
        let to = tempfile::tempdir_in(fabric.dir()).expect("a folder");
        let from = ["--from", text(&nas), "--kit", text(&kit)];
        cli(fabric, &[&["export", "--vm", "erp", "--to", text(to.path())], &from[..]].concat())
    };
    assert_eq!(offered_points(&export(&fabric)), [&clean, &changed]);

    let folder = fabric.dir().join("usb");
    done(&fabric, &["point", "copy", "--vm", "erp", "--to", text(&folder)]);
    let listed = cli(&fabric, &["point", "list", "--from", text(&folder), "--kit", text(&kit)]);
    assert!(listed.stdout.contains("follows an unusual change"), "{listed:?}");

    done(&fabric, &["vm", "clear-change", "erp", "--expected"]);
    eventually("a note settles the newest point", async || {
        let outcome = export(&fabric);
        let is_taken = outcome.stderr.contains(&format!("using recovery point {changed}"));
        (outcome.code == Some(0) && is_taken).then_some(()).ok_or(format!("{outcome:?}"))
    })
    .await;

    fabric.storage[0].kill();
    let repository = std::fs::read_dir(&nas).expect("a folder").flatten().next().expect("one");
    std::fs::remove_dir_all(repository.path().join("notes")).expect("removed");
    let outcome = export(&fabric);
    let advice = format!("--point {clean}");
    assert!(outcome.code != Some(0) && outcome.stderr.contains(&advice), "{outcome:?}");
}

async fn encrypt_blocks(fabric: &Fabric, offsets: impl IntoIterator<Item = u64>) {
    for offset in offsets {
        let write =
            GuestWrite { incompressible: true, ..GuestWrite::at("erp", 0, offset, 4096, offset) };
        fabric.lab.guest_write(write).await.expect("written");
    }
}

/// An ext4 image with one file of 20 MiB that repeats `byte`, and the offsets of that file's blocks.
fn ext4_with_ledger(fabric: &Fabric, byte: u8) -> (Vec<u8>, Vec<u64>) {
    let root = fabric.dir().join("root");
    let image = fabric.dir().join("ext4");
    std::fs::create_dir(&root).expect("a folder");
    std::fs::write(root.join("ledger"), vec![byte; 20 << 20]).expect("written");
    run("mke2fs", &["-q", "-t", "ext4", "-b", "4096", "-d", text(&root), text(&image), "64M"]);

    let bytes = std::fs::read(image).expect("just made");
    let blocks = (0_u64..).zip(bytes.chunks(4096)).filter(|(_, block)| *block == [byte; 4096]);
    let offsets = blocks.map(|(number, _)| number * 4096).collect();
    (bytes, offsets)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_system_that_has_become_unreadable_is_an_alarm() {
    if !have_tools() {
        return;
    }
    let fabric = Fabric::start(Plan::default()).await;
    let (bytes, blocks) = ext4_with_ledger(&fabric, b'l');
    make(&fabric, "erp", as_vhdx(fabric.dir(), &bytes)).await;
    done(&fabric, &["group", "create", "all", "--vm", "erp"]);
    let clean = fabric.operator.backed_up("erp", BackupKind::Full).await;

    encrypt_blocks(&fabric, blocks.into_iter().step_by(32).chain([0])).await;
    fabric.operator.backed_up("erp", BackupKind::Incremental).await;

    assert!(fabric.alarm("unusual-change").await.what.contains(&clean.point_id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_point_stands_in_for_one_without_readable_files() {
    if !have_tools() {
        return;
    }
    let fabric = Fabric::start(Plan::default()).await;
    let (bytes, blocks) = ext4_with_ledger(&fabric, b'l');
    make(&fabric, "erp", as_vhdx(fabric.dir(), &bytes)).await;
    done(&fabric, &["group", "create", "all", "--vm", "erp"]);
    let readable = fabric.lab.user_checkpoint("erp", "readable").await.expect("made");
    fabric.operator.backed_up("erp", BackupKind::Full).await;
    encrypt_blocks(&fabric, [0]).await;
    fabric.operator.backed_up("erp", BackupKind::Incremental).await;

    fabric.lab.apply_checkpoint("erp", readable).await.expect("applied");
    encrypt_blocks(&fabric, blocks.into_iter().step_by(32)).await;
    fabric.operator.backed_up("erp", BackupKind::Full).await;

    fabric.alarm("unusual-change").await;
}
