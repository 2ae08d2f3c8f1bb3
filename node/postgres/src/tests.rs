mod replicas;

use std::ops::Range;
use std::sync::Arc;

use outrider_proto::ids::PointId;

use super::*;

const SEGMENT: u64 = 16 << 20;

/// Archives as agent and leader do. Each segment takes 10 ms.
#[derive(Default)]
struct Scene {
    points: Vec<(PointId, Arc<LogEntry>, bool)>,
    now_ms: u64,
}

/// The last segment that a server has written.
type Server = SegmentRun;

fn initdb(system: u64) -> Server {
    let (start, segments) = (WalPosition { timeline: 1, lsn: 0 }, vec![(1, (1, 1))]);
    Server { system, start, segment_bytes: SEGMENT, segments, ..Server::default() }
}

impl Scene {
    fn archive(&self) -> WalArchive {
        WalArchive::new(self.points.clone())
    }

    fn add(&mut self, entry: LogEntry) -> PointId {
        let id = PointId::random();
        self.points.push((id, entry.into(), true));
        let archive = self.archive();
        self.points.retain(|it| !archive.superseded().contains_key(&it.0));
        id
    }

    fn next(&mut self, last: &Server) -> Server {
        self.now_ms += 10;
        Server {
            start: WalPosition { lsn: last.end(), ..last.start },
            segments: vec![(self.now_ms, (self.now_ms as u32, 7))],
            follows: last.segments[0].1,
            first_ms: self.now_ms,
            until_ms: self.now_ms,
            commits: Some((self.now_ms - 1, self.now_ms - 1)),
            is_beside: last.is_beside,
            ..initdb(last.system)
        }
    }

    fn write(&mut self, server: &Server, count: usize) -> Server {
        (0..count).fold(server.clone(), |last, _| {
            let new = self.next(&last);
            let mut run = new.clone();
            if let Admission::Extends(points) = self.archive().admit(&new) {
                for id in points.iter().rev() {
                    let open = self.points.iter().find(|it| it.0 == *id).expect("listed");
                    run = open.1.run().and_then(|it| it.extended(&run)).expect("it fits");
                }
            }
            self.add(LogEntry::Run(run));
            new
        })
    }

    fn promote(&mut self, server: &Server, timeline: u32, before_ms: u64) -> Server {
        let mut new = self.next(server);
        new.history = vec![WalPosition { lsn: new.start.lsn + 160, ..new.start }];
        new.promotion = Some(Promotion { before_ms, at_ms: self.now_ms - 2 });
        new.start.timeline = timeline;
        self.add(LogEntry::Run(new.clone()));
        new
    }

    fn restart(&mut self, server: &Server, commits: bool) -> Server {
        let mut new = self.next(server);
        new.commits.take_if(|_| !commits);
        new.pauses = vec![(0, new.commits.map_or(u64::MAX, |it| it.0))];
        self.add(LogEntry::Run(new.clone()));
        new
    }

    fn choices(&self, to_ms: Option<u64>, timeline: Option<&str>) -> Vec<String> {
        let all = self.archive().plan_from(None, to_ms, timeline).expect_err("a refusal");
        all.into_iter().map(|it| it.timeline).collect()
    }

    /// Its label is its time.
    fn base(&mut self, server: &Server) -> Server {
        let last = self.write(server, 1);
        self.add(LogEntry::Base(BaseBackup {
            system: last.system,
            start: last.start,
            label: self.now_ms,
            anchor: Some((last.start.lsn, last.segments[0].0)),
            consistent_ms: self.now_ms,
            replayed: None,
            has_replayed_wal: false,
        }));
        last
    }

    fn windows(&self) -> Vec<(u64, u64)> {
        self.archive().windows("").iter().map(|it| (it.from_unix_ms, it.until_unix_ms)).collect()
    }

    fn written_ms(&self, point: PointId, lsn: u64) -> u64 {
        let entry = &self.points.iter().find(|it| it.0 == point).expect("listed").1;
        entry.run().and_then(|run| run.segment(lsn)).expect("a segment").0
    }

    /// When each segment was written that a recovery reads.
    fn replayed(&self, to_ms: Option<u64>) -> Vec<u64> {
        let lsns = |range: Range<u64>| range.step_by(SEGMENT as usize);
        let log = self.archive().plan_from(None, to_ms, None).expect("a plan").log;
        let all = log.iter().flat_map(|it| lsns(it.start.lsn..it.end).map(|lsn| (it.point, lsn)));
        all.map(|(point, lsn)| self.written_ms(point, lsn)).collect()
    }

    fn fetch(&self, timeline: u32, segment: u32, label: u64) -> Result<Option<u64>, WalGap> {
        Ok(match self.archive().fetch(WalFile::Segment(timeline, 0, segment), label)? {
            FetchAnswer::Point(point) => Some(self.written_ms(point, u64::from(segment) * SEGMENT)),
            _ => None,
        })
    }

    fn fault(&self) -> Option<ArchiveFault> {
        self.archive().fault(self.now_ms)
    }
}

/// A base backup at 10 ms, and a segment at 20 ms.
fn scene() -> (Scene, Server) {
    let mut s = Scene::default();
    let server = s.base(&initdb(1));
    let server = s.write(&server, 1);
    (s, server)
}

#[test]
fn a_year_of_one_segment_a_minute_takes_fewer_than_10_000_points() {
    let (mut s, first) = scene();
    s.write(&first, 24 * 60 - 2);
    assert!(s.points.len() * 365 < 10_000, "{}", s.points.len());
    assert_eq!((s.windows(), s.replayed(None).len()), (vec![(10, 14_400)], 1439));
    assert!(matches!(s.archive().admit(&first), Admission::Archived(_)));
}

#[test]
fn an_operator_chooses_for_the_time_in_which_two_servers_ran() {
    let (mut s, early) = scene();
    let production = s.write(&early, 1);
    let copy = s.promote(&early, 2, 0);
    let production = s.write(&production, 1);
    s.write(&copy, 3);
    assert_eq!(s.windows(), [(10, 37)]);
    assert_eq!([None, Some(45)].map(|it| s.choices(it, None)), [["1", "2"]; 2]);
    assert_eq!(s.choices(Some(75), None), ["2"]);
    assert_eq!(s.archive().fetch(WalFile::History(2), 10), Ok(FetchAnswer::End));
    assert_eq!(s.archive().plan_from(None, None, Some("2")).map(|plan| plan.to_ms), Ok(80));
    let production = s.write(&production, 1);
    assert_eq!(s.windows(), [(10, 37), (81, 90)]);
    assert_eq!(s.replayed(Some(90)), [20, 30, 50, 90]);
    assert_eq!(s.choices(None, None), ["1", "2"], "the copy may still run");
    assert!(matches!(s.fault(), Some(ArchiveFault::Fork { followed: 1, .. })));
    let production = s.base(&production);
    s.write(&production, 1);
    assert_eq!((s.fault(), s.replayed(None)), (None, vec![110]));
}

#[test]
fn after_a_rollback_each_moment_recovers_what_the_server_had_then() {
    let (mut s, snapshot) = scene();
    s.write(&snapshot, 3);
    let server = s.write(&snapshot, 2);
    assert_eq!(s.windows(), [(10, 50), (60, 70)]);
    assert_eq!((s.replayed(Some(45)), s.replayed(None)), (vec![20, 30, 40, 50], vec![20, 60, 70]));
    assert_eq!(s.archive().plan_from(None, Some(55), None), Err(vec![]));
    assert_eq!((s.fetch(1, 4, 10), s.fetch(1, 5, 10)), (Ok(Some(70)), Ok(None)));
    assert!(s.fault().is_some_and(|fault| fault.is_fork()));
    s.write(&server, 2);
    assert_eq!(s.replayed(None), [20, 60, 70, 80, 90], "it passes the end of the other branch");
}

#[test]
fn going_back_to_the_old_server_leaves_the_moments_of_its_replacement() {
    let (mut s, old) = scene();
    let new = s.promote(&old, 2, 0);
    let new = s.base(&new);
    s.write(&new, 1);
    s.write(&new, 2);
    let old = s.restart(&old, true);
    assert_eq!(s.choices(None, None), ["1", "2-00001e", "2-00003c"]);
    s.base(&old);
    assert_eq!((s.windows(), s.replayed(Some(45))), (vec![(10, 20), (28, 50), (79, 90)], vec![50]));
    assert_eq!(s.choices(Some(65), None), ["1", "2-00003c"]);
    assert_eq!(s.choices(None, Some("2")).len(), 2);
    let end = |timeline| s.archive().plan_from(None, None, timeline).map(|it| it.to_ms);
    assert_eq!([None, Some("2-00003c")].map(end), [Ok(90), Ok(70)]);
}

#[test]
fn a_former_primary_that_boots_counts_only_if_it_commits() {
    let (mut s, old) = scene();
    let new = s.promote(&old, 2, 0);
    let old = s.restart(&old, false);
    s.write(&new, 1);
    assert_eq!((s.windows(), s.replayed(None)), (vec![(10, 20), (28, 50)], vec![20, 30, 50]));
    s.restart(&old, true);
    assert_eq!([None, Some(45)].map(|it| s.choices(it, None)), [["1", "2"]; 2]);
    for (_, entry, is_usable) in &mut s.points {
        *is_usable = entry.run().is_none_or(|run| run.start.timeline == 1);
    }
    assert_eq!(s.choices(Some(45), None), ["1"], "damage does not hide the other server");
}

#[test]
fn a_server_beside_production_takes_its_place_only_by_a_base_backup() {
    let (mut s, old) = scene();
    let new = Server { is_beside: true, commits: None, ..s.next(&old) };
    s.add(LogEntry::Run(new.clone()));
    assert_eq!((s.windows(), s.replayed(None)), (vec![(10, 20)], vec![20]));
    assert!(s.fault().is_some_and(|fault| fault.is_fork()));
    s.write(&old, 1);
    let new = s.write(&new, 1);
    assert_eq!(s.choices(None, None).len(), 2);
    s.base(&new);
    assert_eq!((s.windows(), s.replayed(Some(35))), (vec![(10, 40), (49, 60)], vec![20, 40]));
}

#[test]
fn the_intact_segments_of_a_damaged_run_stay_in_the_window() {
    let (mut s, server) = scene();
    let server = s.write(&server, 48);
    let server = s.base(&server);
    s.write(&server, 49);
    let (point, whole, _) = s.points.pop().expect("a run");
    for index in 0..MAX_RUN_SEGMENTS {
        let part = whole.run().and_then(|it| it.part(index)).expect("a segment");
        s.points.push((point, LogEntry::Run(part).into(), index != 30));
    }
    assert_eq!((s.windows(), s.fault()), (vec![(10, 300), (510, 1000)], None));
}

#[test]
fn a_rescued_segment_gives_way_only_to_one_that_has_its_commits() {
    for (kept_ms, windows) in [(29, vec![(10, 40)]), (25, vec![(10, 30), (40, 40)])] {
        let (mut s, server) = scene();
        let rescued = Server { segments: vec![(30, (30, 0))], ..s.next(&server) };
        assert_eq!(s.archive().admit(&rescued), Admission::Extends(Vec::new()));
        s.add(LogEntry::Run(rescued));
        let restarted = Server { pauses: vec![(kept_ms, 39)], ..s.next(&server) };
        s.add(LogEntry::Run(restarted));
        assert_eq!((s.fault().is_none(), s.windows()), (kept_ms == 29, windows));
    }
}

#[test]
fn a_former_primary_that_archives_old_commits_beside_the_new_one_does_not_contest_it() {
    let (mut s, old) = scene();
    let new = s.promote(&old, 2, 0);
    let new = s.base(&new);
    s.write(&new, 1);
    let late = Server { is_beside: true, commits: Some((21, 21)), ..s.next(&old) };
    s.add(LogEntry::Run(late));
    assert_eq!(s.replayed(None), [50]);
}

#[test]
fn the_end_is_recovered_from_a_base_backup_that_is_newer_than_the_log() {
    let mut s = Scene::default();
    let start = s.write(&initdb(1), 1).start;
    s.add(LogEntry::Base(BaseBackup { start, consistent_ms: 30, ..BaseBackup::default() }));
    let plan = s.archive().plan_from(None, None, None).expect("a plan");
    assert!(plan.is_log_behind && plan.warning.is_some());
    assert_eq!((plan.to_ms, s.windows()), (10, vec![]));
}

#[test]
fn the_base_backup_of_a_former_primary_counts_only_when_that_commits() {
    let (mut s, old) = scene();
    let new = s.promote(&old, 2, 0);
    s.write(&new, 1);
    let old = s.restart(&old, false);
    let old = Server { commits: None, ..s.next(&old) };
    let (start, anchor) = (old.start, Some((old.start.lsn, 60)));
    let base = BaseBackup {
        system: 1,
        start,
        label: 60,
        anchor,
        consistent_ms: 60,
        replayed: None,
        has_replayed_wal: false,
    };
    for entry in [LogEntry::Base(base), LogEntry::Run(old.clone())] {
        s.add(entry);
        assert_eq!(
            (s.fault(), s.replayed(None)),
            (Some(ArchiveFault::StaleBase), vec![20, 30, 40])
        );
        assert_eq!(s.windows(), [(10, 20), (28, 40)]);
    }
    s.write(&old, 1);
    assert_eq!((s.fault(), s.replayed(None)), (None, vec![70]));
}

#[test]
fn only_a_failover_interrupts_the_window() {
    for (before_ms, windows) in [(u64::MAX, vec![(10, 30)]), (23, vec![(10, 23), (28, 30)])] {
        let (mut s, primary) = scene();
        s.promote(&primary, 3, before_ms);
        assert_eq!((s.windows(), s.fault(), s.replayed(Some(22))), (windows, None, vec![20, 30]));
        for timeline in [2, 3] {
            let history = s.archive().fetch(WalFile::History(timeline), 10);
            assert_eq!(history, Ok(FetchAnswer::Text("1\t0/30000A0\n".into())));
        }
        assert_eq!((s.fetch(3, 2, 10), s.fetch(1, 3, 10)), (Ok(None), Ok(None)));
    }
}

#[test]
fn a_moment_before_a_failover_gets_the_commits_that_only_the_next_timeline_has() {
    let (mut s, primary) = scene();
    s.promote(&primary, 2, 19);

    assert_eq!(s.windows(), [(10, 20), (28, 30)]);
    assert_eq!(s.replayed(Some(20)), [20, 30]);
    assert_eq!(s.replayed(Some(18)), [20, 30], "both commits may be in this millisecond");
    assert_eq!(s.replayed(Some(17)), [20]);
}

#[test]
fn a_failover_interrupts_the_window_also_if_a_replica_archives_the_promotion() {
    let (mut s, primary) = scene();
    let promoted = s.promote(&primary, 2, 23);
    s.points.pop();
    let received = Server { first_ms: 23, until_ms: 23, commits: None, ..promoted };
    s.add(LogEntry::Run(received.clone()));
    s.write(&received, 1);

    assert_eq!(s.windows(), [(10, 23), (28, 40)]);
}

#[test]
fn a_segment_that_is_repeated_after_a_rollback_does_not_join_the_two_branches() {
    let (mut s, snapshot) = scene();
    let original = s.write(&snapshot, 2);
    let rolled_back = s.write(&snapshot, 1);
    let repeated = Server { segments: original.segments.clone(), ..s.next(&rolled_back) };
    assert!(matches!(s.archive().admit(&repeated), Admission::Extends(_)));

    s.add(LogEntry::Run(repeated.clone()));
    s.write(&repeated, 1);
    assert_eq!(s.windows(), [(10, 40), (50, 70)]);
    assert_eq!(s.replayed(Some(70)), [20, 50, 40, 70]);
    for sent_again in [original, repeated] {
        assert!(matches!(s.archive().admit(&sent_again), Admission::Archived(_)));
    }
}

#[test]
fn each_cluster_recovers_with_its_own_log() {
    let (mut s, _) = scene();
    let other = s.write(&initdb(2), 3);
    assert_eq!(s.fault(), Some(ArchiveFault::OtherCluster { found: 2, expected: 1 }));
    let other = s.base(&other);
    s.write(&other, 1);
    assert_eq!((s.windows(), s.fault()), (vec![(10, 20), (60, 70)], None));
    assert_eq!([2, 3].map(|it| s.fetch(1, it, 10)), [Ok(Some(20)), Ok(None)]);
}

#[test]
fn a_missing_or_damaged_segment_is_a_gap_until_it_is_archived() {
    for is_damaged in [false, true] {
        let (mut s, server) = scene();
        let lost = s.next(&server);
        match is_damaged {
            true => s.points.push((PointId::random(), LogEntry::Run(lost.clone()).into(), false)),
            false => drop(s.write(&lost, 1)),
        }
        let gap = WalGap { file: "000000010000000000000003".into() };
        assert_eq!((s.fetch(1, 3, 10), s.windows()), (Err(gap.clone()), vec![(10, 20)]));
        assert_eq!(s.fault(), Some(ArchiveFault::Gap(gap)));
        s.add(LogEntry::Run(lost));
        assert_eq!((s.windows(), s.fault()), (vec![(10, s.now_ms)], None));
    }
}

#[test]
fn a_base_backup_is_not_continued_by_another_segment_of_the_same_name() {
    let (mut s, snapshot) = scene();
    let log = s.points.clone();
    s.base(&snapshot);
    s.points.splice(..s.points.len() - 1, log);
    assert_eq!((s.fault(), s.replayed(None)), (None, vec![]));
    assert_eq!(s.archive().fault(3_600_000), Some(ArchiveFault::NotContinued));
    s.write(&snapshot, 2);
    assert_eq!((s.fetch(1, 4, 30), s.fault()), (Ok(None), Some(ArchiveFault::NotContinued)));
}

#[test]
fn a_base_backup_of_a_timeline_that_is_not_archived_is_soon_a_fault() {
    let (mut s, server) = scene();
    let start = WalPosition { timeline: 2, lsn: server.end() };
    s.add(LogEntry::Base(BaseBackup { start, consistent_ms: 30, ..BaseBackup::default() }));
    assert_eq!((s.fault(), s.archive().fault(61_000)), (None, Some(ArchiveFault::NotContinued)));
}

#[test]
fn times_that_the_log_passes_twice_are_in_no_window_until_a_base_backup() {
    let (mut s, server) = scene();
    s.now_ms = 7_200_000;
    let server = s.write(&server, 1);
    s.now_ms = 30;
    let server = s.write(&server, 2);
    assert_eq!((s.windows(), s.fault()), (vec![(10, 38)], Some(ArchiveFault::ClockSetBack)));
    assert_eq!((s.choices(Some(45), None).len(), s.replayed(None).len()), (0, 4));
    let server = s.base(&server);
    s.write(&server, 1);
    assert_eq!((s.windows(), s.fault()), (vec![(10, 38), (60, 70)], None));
}

#[test]
fn files_without_entries_are_one_log_with_later_ones() {
    let mut s = Scene { now_ms: 30, ..Scene::default() };
    let start = WalPosition { timeline: 1, lsn: SEGMENT + 40 };
    s.add(LogEntry::Base(BaseBackup { start, consistent_ms: 5, ..BaseBackup::default() }));
    let switch = Some(WalPosition { timeline: 1, lsn: 2 * SEGMENT + 160 });
    let names = ["000000010000000000000001", "00000002.history", "000000020000000000000002"];
    for (name, at_ms) in names.into_iter().zip([10, 20, 30]) {
        s.add(LogEntry::of_plain_file((name, SEGMENT, ""), switch, at_ms).expect("an entry"));
    }
    s.write(&Server { start: WalPosition { timeline: 2, lsn: 2 * SEGMENT }, ..initdb(1) }, 1);
    assert_eq!((s.replayed(None), s.fault()), (vec![0, 0, 40], None));
    assert_eq!(s.archive().log_of(|_| true).len(), 4);
}

#[test]
fn a_log_of_an_unknown_format_is_fetched_but_is_a_fault_and_in_no_window() {
    let (mut s, _) = scene();
    let mut upgraded = initdb(2);
    for _ in 0..2 {
        let segments = vec![(s.now_ms + 10, (9, 0))];
        upgraded = Server { segments, until_ms: 0, commits: None, ..s.next(&upgraded) };
        s.add(LogEntry::Run(upgraded.clone()));
    }
    assert_eq!((s.fault(), s.windows()), (Some(ArchiveFault::UnknownFormat), vec![(10, 20)]));

    let start = WalPosition { timeline: 1, lsn: SEGMENT };
    s.add(LogEntry::Base(BaseBackup {
        system: 2,
        start,
        label: 50,
        anchor: None,
        replayed: None,
        has_replayed_wal: false,
        consistent_ms: 50,
    }));
    assert_eq!((s.fault(), s.windows()), (Some(ArchiveFault::UnknownFormat), vec![(10, 20)]));
    assert_eq!([1, 2].map(|segment| s.fetch(1, segment, 50)), [Ok(Some(30)), Ok(Some(40))]);
}

#[test]
fn other_files_are_refused() {
    for name in [
        "",
        "00000001",
        "0000000100000000000000fe",
        "0000000100000000000000FE.gz",
        "0000000ä.history",
        "../00000002.history",
    ] {
        assert!(name.parse::<WalFile>().is_err(), "{name}");
    }
    assert_eq!("0000000100000000000000FE.00000028.backup".parse(), Ok(WalFile::Other));
    assert!(WalPosition::of_file("0000000100000000000000FE", &[0; 64], SEGMENT).is_err());
    assert!(WalPosition::of_file("00000002.history", b"", 0).is_err());
    assert_eq!(LogEntry::from_json(&LogEntry::Run(SegmentRun::default()).to_json()), None);
}

#[test]
fn a_segment_that_breaks_off_is_a_gap_once_its_timeline_goes_on() {
    for is_opaque in [false, true] {
        let (mut s, server) = scene();
        let intact = s.next(&server);
        let broken = if is_opaque {
            Server { segments: vec![(31, (30, 0))], until_ms: 0, commits: None, ..intact.clone() }
        } else {
            Server { segments: vec![(31, (30, entry::INVALID_RECORD))], ..intact.clone() }
        };
        s.add(LogEntry::Run(broken));
        assert_eq!(s.fetch(1, 3, 10), Ok(Some(31)));

        s.write(&intact, 1);
        let gap = WalGap { file: "000000010000000000000003".into() };
        assert_eq!(s.fetch(1, 3, 10), Err(gap.clone()));
        assert_eq!(s.fault(), Some(ArchiveFault::Gap(gap)));
        assert_eq!(s.windows(), [(10, if is_opaque { 20 } else { 30 })]);

        assert_eq!(s.archive().admit(&intact), Admission::Extends(Vec::new()));
        s.add(LogEntry::Run(intact));

        // The ids of their points decide which of the two segments is placed first.
        for id_byte in [0, u8::MAX] {
            s.points.last_mut().expect("just added").0 = PointId::from_bytes([id_byte; 16]);
            assert_eq!(s.replayed(Some(40)), [20, 30, 40]);
        }
    }
}

#[test]
fn the_gap_before_a_copy_that_archives_late_is_on_its_own_timeline() {
    let (mut s, old) = scene();
    let copy = s.promote(&old, 2, 0);
    s.points.pop();
    s.write(&copy, 1);

    let gap = WalGap { file: "000000020000000000000003".into() };
    assert_eq!(s.fault(), Some(ArchiveFault::Gap(gap)));
}

#[test]
fn an_unconfirmed_failover_contests_the_end_with_the_commits_that_it_has_inherited() {
    let (mut s, old) = scene();
    let promoted = s.promote(&old, 2, 23);
    s.points.pop();
    s.add(LogEntry::Run(Server { is_beside: true, commits: None, ..promoted }));

    assert_eq!(s.choices(None, None), ["1", "2"]);
}

#[test]
fn a_single_moment_between_two_rollbacks_is_not_a_window() {
    let (mut s, snapshot) = scene();
    for count in [2, 1, 2] {
        s.write(&snapshot, count);
    }
    assert_eq!(s.windows(), [(10, 40), (60, 70)]);
}

#[test]
fn restarts_without_a_commit_are_listed_as_one_pause() {
    let (mut s, old) = scene();
    let new = s.promote(&old, 2, 0);
    let old = s.restart(&old, false);
    s.write(&new, 1);
    s.restart(&old, true);

    let branches = s.archive().plan_from(None, None, None).expect_err("a refusal");
    assert_eq!(branches[0].pauses_unix_ms, [(20, 59)]);
}
