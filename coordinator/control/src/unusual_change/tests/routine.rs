//! The comparison in the background, of a guest with one share.

use std::collections::BTreeMap;

use super::*;

const SHARE_FILES: u64 = 1000;

struct FileServer {
    guest: Guest,
    /// How many files the share has in each point.
    files: BTreeMap<PointId, u64>,
}

impl FileServer {
    /// Also returns its last point.
    fn new() -> (Self, PointId) {
        let mut guest = Guest::after_usual_days(10);
        guest.compare_routinely(|_, _| FileChanges::default());
        let last = guest.w.state.latest(&guest.vm).expect("backed up").id;
        (Self { guest, files: [(last, SHARE_FILES)].into() }, last)
    }

    fn back_up(&mut self, files: u64) -> PointId {
        let point = self.guest.back_up(GIB, 0);
        self.files.insert(point, files);
        point
    }

    /// Returns the number of comparisons.
    fn compare(&mut self) -> usize {
        let mut count = 0;
        self.guest.compare_routinely(|earlier, later| {
            count += 1;
            let folder_files = self.files[&earlier];
            let deleted_files = folder_files.saturating_sub(self.files[&later]);
            FileChanges { deleted_files, folder_files, ..Default::default() }
        });
        count
    }
}

#[test]
fn a_deletion_raises_the_alarm_once_and_holds_the_point_before_it() {
    let (mut server, clean) = FileServer::new();
    server.back_up(100);
    assert_eq!(server.guest.w.state.unassessed_point(&server.guest.vm), None);
    server.compare();

    assert_eq!(server.guest.held(), Some(clean));
    let what = alarms(&server.guest.w.state).remove(0).what;
    assert!(what.contains("900 of 1000 were deleted") && !what.contains("encrypt"), "{what}");

    server.guest.clear(true);
    for _ in 0..3 {
        server.back_up(100);
        server.compare();
    }
    assert!(server.guest.held().is_none() && !server.guest.w.state.points.contains_key(&clean));
}

#[test]
fn a_backlog_costs_one_comparison_unless_it_hides_a_deletion() {
    let (mut server, _) = FileServer::new();
    for _ in 0..5 {
        server.back_up(SHARE_FILES);
    }
    assert_eq!(server.compare(), 1);

    let [_, clean, _] = [SHARE_FILES, SHARE_FILES, 0].map(|files| server.back_up(files));
    server.compare();
    assert_eq!(server.guest.held(), Some(clean));
}

#[test]
fn the_last_compared_point_outlives_retention_and_a_long_wait_is_an_alarm() {
    let (mut server, clean) = FileServer::new();
    server.back_up(0);
    let overdue = |guest: &Guest| unfinished_checks(&guest.w.state, guest.w.now).len();
    assert_eq!(overdue(&server.guest), 0);
    for _ in 0..6 {
        server.back_up(0);
    }
    assert_eq!(overdue(&server.guest), 1);

    server.compare();
    assert_eq!((server.guest.held(), overdue(&server.guest)), (Some(clean), 0));
}

#[test]
fn deletions_add_up_only_while_they_go_on() {
    for (days, is_alarm) in [([850, 700, 550, 400], true), ([700, 700, 400, 400], false)] {
        let (mut server, clean) = FileServer::new();
        for files in days {
            server.back_up(files);
            server.compare();
        }
        assert_eq!(server.guest.held(), is_alarm.then_some(clean), "{days:?}");
    }
}

#[test]
fn a_restored_vm_is_compared_with_the_point_that_it_came_from() {
    let (mut server, old) = FileServer::new();
    server.back_up(5 * SHARE_FILES);
    server.compare();
    server.guest.restore(old);

    let restored = server.back_up(SHARE_FILES);
    server.compare();
    assert_eq!(server.guest.held(), None);
    server.back_up(0);
    server.compare();
    assert_eq!(server.guest.held(), Some(restored));
}

#[test]
fn a_later_encryption_does_not_hide_a_deletion_that_was_not_compared_yet() {
    let (mut server, clean) = FileServer::new();
    let emptied = server.back_up(0);
    server.guest.back_up_by_figures(30 * GIB);
    server.compare();

    let state = &server.guest.w.state;
    assert!(state.hold_of(&emptied).is_some());
    assert_eq!(state.change_on_disks(&server.guest.vm).map(|(held, _)| held.id), Some(clean));
}
