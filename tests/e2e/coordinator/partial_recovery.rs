//! Recovery when state backups, root records or coordinators are damaged or out of date.

use std::path::{Path, PathBuf};

use outrider_api::BackupKind;
use outrider_format::segment::SegmentKind;
use outrider_proto::state_backup::HEAD_PREFIX;
use outrider_tests::coordinator_loss::copy_folder;
use outrider_tests::corruption;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::Operator;
use outrider_tests::{Fabric, Plan, eventually};

const VM: &str = "erp";

fn plan(coordinators: usize, copies_every: &str) -> Plan {
    Plan {
        coordinators,
        coordinator_settings: format!("[state_backups]\nevery = \"{copies_every}\"\n"),
        ..Plan::default()
    }
}

/// Waits for a copy of the state that is newer than this time.
pub(crate) async fn copied_since(fabric: &Fabric, unix_ms: u64) {
    eventually("a newer copy of the state lies on the storage nodes", async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        let copy = status.state_copy.map_or(0, |copy| copy.unix_ms);
        if copy > unix_ms { Ok(()) } else { Err(format!("{copy}, not after {unix_ms}")) }
    })
    .await;
}

/// Flips a byte in the newest file of a state backup whose name has this prefix.
pub(super) fn ruin_newest(storage: &Path, prefix: &[u8]) {
    let prefix = prefix.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    let entries = std::fs::read_dir(storage.join("state-copies")).expect("copies");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    // The names are keys in hexadecimal. The greatest one belongs to the newest copy.
    let part = |path: &PathBuf| {
        path.file_name()
            .and_then(|name| name.to_str())
            .is_some_and(|name| name.starts_with(&prefix) && name.ends_with(".record"))
    };
    let newest = paths.filter(part).max().expect("a part");
    let mut bytes = std::fs::read(&newest).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x40;
    std::fs::write(&newest, bytes).expect("written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_serves_for_a_damaged_one_and_a_point_that_lacks_chunks_is_left_out() {
    let mut fabric = Fabric::start(plan(1, "1s")).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    copied_since(&fabric, full.committed_unix_ms).await;

    // From now on no copy of the state is made, so only its root record describes the next point.
    let config = fabric.dir().join("coordinator-c1.toml");
    let text = std::fs::read_to_string(&config).expect("read");
    std::fs::write(&config, text.replace("every = \"1s\"", "every = \"1h\"")).expect("written");
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    fabric.settled().await;
    let storage = fabric.storage_dir(0);
    let data = || {
        let all = corruption::segments(&storage).into_iter();
        all.filter(|(_, header)| header.kind == SegmentKind::Data).map(|(path, _)| path)
    };
    let before: Vec<(PathBuf, u64)> = data()
        .map(|path| {
            let len = std::fs::metadata(&path).expect("a file").len();
            (path, len)
        })
        .collect();
    fabric.write(VM, 4 * MIB, 5).await;
    let last = fabric.operator.backed_up(VM, BackupKind::Incremental).await;

    // The storage node loses the chunks of the last point, and the newest copy of the state.
    fabric.lose_coordinator(0);
    fabric.storage[0].kill();
    for path in data() {
        let known = before.iter().find(|(known, _)| *known == path);
        match known {
            Some((_, len)) => {
                let file = std::fs::File::options().write(true).open(&path).expect("writable");
                file.set_len(*len).expect("cut");
            }
            None => std::fs::remove_file(&path).expect("removed"),
        }
    }
    ruin_newest(&storage, b"p");
    fabric.storage[0].restart();
    let kit = fabric.recovery_kit().await;
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    let said = recovered.json();
    assert_eq!(said["points"].as_u64(), Some(1), "{said}");
    let remarks: Vec<&str> =
        said["remarks"].as_array().expect("remarks").iter().filter_map(|r| r.as_str()).collect();
    let remarked = |what: &str| remarks.iter().any(|remark| remark.contains(what));
    assert!(remarked("is damaged, an older one is taken"), "{remarks:#?}");
    let left_out = format!("root record {} is not taken for a recovery point", last.point_id);
    assert!(remarked(&left_out), "{remarks:#?}");

    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    fabric.settled().await;
    let alarm = fabric.alarm("point-unlisted").await;
    assert!(alarm.what.contains(&last.point_id) && alarm.what.contains(VM), "{alarm:?}");

    // The point is found, although the state does not list it.
    let (kit, to) = (kit.display().to_string(), fabric.dir().join("rest").display().to_string());
    let export = ["export", "--offline", "--kit", &kit, "--point", &last.point_id, "--to", &to];
    let salvaged = fabric.operator.cli(&[&export[..], &["--zero-lost"]].concat());
    assert!(salvaged.stderr.contains("written as zeros"), "{salvaged:?}");
    fabric.assert_restores_exactly(&full, "beta").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_names_a_newer_state_backup_whose_head_cannot_be_read() {
    let mut fabric = Fabric::start(plan(1, "1s")).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    copied_since(&fabric, point.committed_unix_ms).await;

    fabric.lose_coordinator(0);
    fabric.storage[0].kill();
    ruin_newest(&fabric.storage_dir(0), HEAD_PREFIX);
    fabric.storage[0].restart();

    let kit = fabric.recovery_kit().await;
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    let remarks = recovered.json()["remarks"].to_string();
    assert!(remarks.contains("the newer state backup of"), "{remarks}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn points_that_a_coordinator_has_forgotten_come_back_while_it_runs() {
    let mut fabric = Fabric::start(plan(1, "1h")).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    // The coordinator's data is replaced with a copy from before the last backup.
    let (data, copy) = (fabric.coordinator_dir(0), fabric.dir().join("copy"));
    fabric.coordinators[0].kill();
    copy_folder(&data, &copy);
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    fabric.settled().await;
    fabric.write(VM, 4 * MIB, 5).await;
    let last = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.lose_coordinator(0);
    std::fs::rename(&copy, &data).expect("renamed");
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    fabric.settled().await;
    eventually("the last point is listed again", async || {
        let points = fabric.operator.points(VM).await;
        let listed = points.iter().any(|point| point.point_id == last.point_id);
        if listed { Ok(()) } else { Err(format!("{} points", points.len())) }
    })
    .await;
    for point in [&full, &last] {
        fabric.assert_restores_exactly(point, "beta").await;
    }
    fabric.write(VM, 2 * MIB, 6).await;
    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.assert_restores_exactly(&next, "alpha").await;
}

/// Waits until all hosts and the storage node are attached to this operator's coordinator.
async fn followed(operator: &Operator) {
    eventually("hosts and storage node follow the recovered coordinator", async || {
        let status = operator.status().await.map_err(|e| e.to_string())?;
        let hosts = operator.hosts().await.map_err(|e| e.to_string())?;
        let attached = hosts.iter().filter(|host| host.state == "up").count();
        let online = status.storage.iter().filter(|s| s.online);
        if attached == 2 && online.count() == 1 { Ok(()) } else { Err(format!("{hosts:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coordinators_of_before_a_recovery_are_refused_and_join_it_as_new_members() {
    let mut fabric = Fabric::start(plan(3, "1h")).await;
    let kit = fabric.recovery_kit().await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    for coordinator in &mut fabric.coordinators {
        coordinator.kill();
    }
    fabric.lose_coordinator(0);
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    let identity = fabric.identity(outrider_proto::role::Role::Operator, "op");
    let operator = Operator::new(fabric.addresses[..1].to_vec(), identity);
    followed(&operator).await;

    // The two others form a quorum again and elect a leader, while the recovered one is down.
    fabric.coordinators[0].kill();
    for place in [1, 2] {
        fabric.coordinators[place].restart();
        fabric.coordinators[place].ready().await;
    }
    eventually("storage node and agents refuse them", async || {
        let refusals = [
            (fabric.storage[0].logged(), "the coordinators refuse this storage node"),
            (fabric.agents[0].logged(), "ignoring a coordinator"),
            (fabric.agents[1].logged(), "ignoring a coordinator"),
        ];
        let missing = refusals.iter().position(|(log, refusal)| {
            !log.contains(refusal) || !log.contains("outrider coordinator add")
        });
        missing.map_or(Ok(()), |place| Err(format!("number {place} has refused nobody")))
    })
    .await;

    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    followed(&operator).await;
    for place in [1, 2] {
        fabric.lose_coordinator(place);
    }
    for place in [1, 2] {
        fabric.coordinators[place].restart();
        fabric.coordinators[place].ready().await;
        let (id, address) = ((place + 1).to_string(), &fabric.addresses[place]);
        let added = operator.cli(&["coordinator", "add", &id, address]);
        assert_eq!(added.code, Some(0), "{added:?}");
    }
    // Both vote again: one of them and the first coordinator form a quorum.
    fabric.coordinators[2].kill();
    fabric.settled().await;
    fabric.assert_restores_exactly(&full, "beta").await;
    fabric.write(VM, 2 * MIB, 6).await;
    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.assert_restores_exactly(&next, "alpha").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_outranks_one_whose_clock_was_ahead_and_that_left_no_state_backup() {
    let mut fabric = Fabric::start(plan(1, "1h")).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.lose_coordinator(0);

    // All that is left of a recovery in the year 2100.
    fabric.storage[0].kill();
    std::fs::write(fabric.storage_dir(0).join("generation"), "4102444800\n").expect("written");
    fabric.storage[0].restart();
    let kit = fabric.recovery_kit().await;
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.start_coordinator(0).await;
    followed(&fabric.operator).await;
    fabric.assert_restores_exactly(&full, "beta").await;
}
