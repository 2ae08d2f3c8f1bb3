//! Base backups that are read from a replica.

use super::*;

#[test]
fn the_base_backup_of_a_replica_counts_only_if_production_has_all_that_it_replayed() {
    for (replayed_bytes, is_abandoned) in [(160, false), (161, true)] {
        let (mut scene, old) = scene();
        let first_base = scene.archive().plan_from(None, None, None).expect("a plan").base;
        let new = scene.promote(&old, 2, 0);

        let replayed = Some(WalPosition { timeline: 1, lsn: new.start.lsn + replayed_bytes });
        let base = BaseBackup {
            system: 1,
            start: old.start,
            consistent_ms: 35,
            replayed,
            ..BaseBackup::default()
        };
        assert_eq!(
            scene.archive().check_replica(&base).err(),
            is_abandoned.then_some(ReplicaRefusal::Abandoned)
        );

        let point = scene.add(LogEntry::Base(base));
        scene.write(&new, 1);
        let test = scene.archive().plan_test(point).expect("PostgreSQL tests it");
        assert_eq!(test.warning.is_some(), is_abandoned);
        assert_eq!(scene.fault(), is_abandoned.then_some(ArchiveFault::StaleBase));
        let plan = scene.archive().plan_from(None, None, None).expect("a plan");
        assert_eq!(plan.base == first_base, is_abandoned);

        let kept = WalArchive::window_openers(&[first_base].into(), |removed| {
            WalArchive::new(
                scene.points.iter().filter(|point| !removed.contains(&point.0)).cloned(),
            )
        });
        assert_eq!(kept.contains(&first_base), is_abandoned);
    }
}

#[test]
fn a_replica_that_is_ahead_of_the_log_gives_the_latest_state_but_replaces_no_window() {
    for has_replayed_wal in [false, true] {
        let (mut scene, server) = scene();
        let first_base = scene.archive().plan_from(None, None, None).expect("a plan").base;
        let replayed = Some(WalPosition { timeline: 1, lsn: server.end() + 160 });
        let base = BaseBackup {
            system: 1,
            start: server.start,
            consistent_ms: 25,
            replayed,
            has_replayed_wal,
            ..BaseBackup::default()
        };
        assert_eq!(scene.archive().check_replica(&base), Ok(()));

        let second_base = scene.add(LogEntry::Base(base));
        let plan = scene.archive().plan_from(None, None, None).expect("a plan");
        assert_eq!(plan.base, if has_replayed_wal { second_base } else { first_base });

        let kept = WalArchive::window_openers(&[first_base].into(), |removed| {
            WalArchive::new(
                scene.points.iter().filter(|point| !removed.contains(&point.0)).cloned(),
            )
        });
        assert_eq!(kept, [first_base].into());
    }
}

#[test]
fn unarchived_base_backups_rank_by_their_content_and_end_with_their_timeline() {
    for (replayed_bytes, is_replica_further) in [(160, false), (SEGMENT + 160, true)] {
        let (mut scene, server) = scene();
        let start = WalPosition { timeline: 1, lsn: server.end() + 200 };
        let base = BaseBackup { system: 1, start, ..BaseBackup::default() };

        let anchor = Some((server.end(), 9));
        scene.add(LogEntry::Base(BaseBackup { anchor, consistent_ms: 22, ..base.clone() }));
        let replayed = Some(WalPosition { timeline: 1, lsn: server.end() + replayed_bytes });
        let of_replica = BaseBackup { replayed, has_replayed_wal: true, consistent_ms: 24, ..base };
        let of_replica = scene.add(LogEntry::Base(of_replica));

        let plan = scene.archive().plan_from(None, None, None).expect("a plan");
        assert_eq!(plan.base == of_replica, is_replica_further);
    }

    let (mut scene, server) = scene();
    let start = WalPosition { timeline: 1, lsn: server.end() + 9 * SEGMENT };
    scene.add(LogEntry::Base(BaseBackup { start, consistent_ms: 22, ..BaseBackup::default() }));
    scene.promote(&server, 2, 0);
    assert_eq!(scene.fault(), Some(ArchiveFault::NotContinued));
}

#[test]
fn a_first_base_backup_without_wal_protects_only_when_the_log_has_passed_it() {
    let mut scene = Scene::default();
    let server = scene.write(&initdb(1), 1);
    scene.add(LogEntry::Base(BaseBackup {
        system: 1,
        start: server.start,
        consistent_ms: 15,
        replayed: Some(WalPosition { timeline: 1, lsn: server.end() + 160 }),
        ..BaseBackup::default()
    }));
    assert_eq!(scene.fault(), Some(ArchiveFault::NotContinued));

    scene.write(&server, 1);
    assert_eq!(scene.fault(), None);
}
