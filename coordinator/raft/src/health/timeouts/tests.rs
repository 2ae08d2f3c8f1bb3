//! Plays seeded flush times through the meters, the reports and the rules.

use std::time::Instant;

use outrider_proto::time::SECOND;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::health::diagnosis::outlier;
use crate::health::{CHECKS_BEFORE_HANDOVER, FlushHistory, HealthReport, millis};
use crate::latency::LatencyMeter;
use crate::peers::MemberFacts;

/// Draws the time of a flush.
type Disk = fn(&mut StdRng) -> Duration;

const HEALTHY: Disk = |_| Duration::from_millis(3);
/// Log-normal: 400 ms in the median, and one in twenty above 2 s.
const OVERLOADED: Disk = |random| {
    let normal = (0..12).map(|_| random.random::<f64>()).sum::<f64>() - 6.0;
    Duration::from_secs_f64((0.4 * normal.exp()).min(8.0))
};
const RARE_STALLS: Disk =
    |random| if random.random_ratio(1, 100) { 5 * SECOND } else { Duration::from_millis(5) };

fn view(id: u64, meter: &LatencyMeter, now: Instant) -> PeerView {
    let health = HealthReport {
        flush_ms: millis(meter.latency(now)),
        flushes: FlushHistory::of(meter, now),
        ..HealthReport::default()
    };
    PeerView {
        id,
        member: true,
        votes: true,
        reachable: true,
        heard: Some(Duration::ZERO),
        facts: Some(MemberFacts { takes_part: true, health: Some(health), ..Default::default() }),
        ..PeerView::default()
    }
}

/// The second in which the first member loses its leadership, within five minutes.
fn deposed_at(disks: &[Disk], seed: u64) -> Option<u32> {
    let mut random = StdRng::seed_from_u64(seed);
    let start = Instant::now();
    let mut meters = vec![(LatencyMeter::default(), start); disks.len()];
    let mut impaired_checks = 0_u32;

    (1..300).find(|second| {
        let now = start + SECOND * *second;
        for ((meter, next_event), disk) in meters.iter_mut().zip(disks) {
            while *next_event <= now {
                if meter.is_running() {
                    meter.end(*next_event);
                    *next_event += SECOND / 2;
                } else {
                    meter.begin(*next_event);
                    *next_event += disk(&mut random);
                }
            }
        }

        let views: Vec<_> =
            (0..).zip(&meters).map(|(id, (meter, _))| view(id, meter, now)).collect();
        impaired_checks = match outlier(&views, 0) {
            Some(_) => impaired_checks + 1,
            None => impaired_checks.saturating_sub(1),
        };
        impaired_checks >= CHECKS_BEFORE_HANDOVER
            || meters[0].0.running_for(now) >= QuorumDisks::of(&views).stall_limit()
    })
}

/// A leader may by chance stall three times before a quorum of the others has stalled once.
#[test]
fn uneven_disks_that_all_members_share_rarely_cost_the_leadership() {
    for (name, disk) in [("overloaded", OVERLOADED), ("rare stalls", RARE_STALLS)] {
        for members in [3, 5] {
            let disks = vec![disk; members];
            let seeds: Vec<u64> =
                (0..100).filter(|seed| deposed_at(&disks, *seed).is_some()).collect();
            assert!(seeds.len() <= 8, "{name}, {members} members: seeds {seeds:?}");
        }
    }
}

#[test]
fn a_leader_whose_disk_alone_is_slow_or_hung_is_replaced_in_time() {
    const HUNG: Disk = |_| 3600 * SECOND;
    let cases: [(&str, Disk, Disk, u32); 6] = [
        ("hung", HUNG, HEALTHY, 7),
        ("hung among slow ones", HUNG, OVERLOADED, 20),
        ("slow", |_| SECOND / 3, HEALTHY, 7),
        ("crawling", |_| 5 * SECOND, HEALTHY, 20),
        ("overloaded", OVERLOADED, HEALTHY, 20),
        ("stalling", |random| SECOND * 5 * random.random_range(0..2_u32), HEALTHY, 30),
    ];
    for (name, own_disk, other_disk, limit) in cases {
        for seed in 0..20 {
            let mut disks = vec![other_disk; if seed % 2 == 0 { 3 } else { 5 }];
            disks[0] = own_disk;
            let second = deposed_at(&disks, seed);
            assert!(second.is_some_and(|at| at <= limit), "{name}, seed {seed}: {second:?}");
        }
    }
}

#[test]
fn a_past_stall_extends_only_the_waits_for_members_that_answer() {
    let start = Instant::now();
    let mut meter = LatencyMeter::default();
    for began in [0, 5, 5, 5] {
        meter.begin(start + SECOND * began);
        meter.end(start + SECOND * 5);
    }
    let mut views: Vec<_> = (0..3).map(|id| view(id, &meter, start + SECOND * 60)).collect();

    let disks = QuorumDisks::of(&views);
    assert_eq!(disks.typical_allowance(), Duration::ZERO);
    assert_eq!(disks.leader_allowance(SECOND, SECOND), 21 * SECOND);

    for other in &mut views[1..] {
        other.reachable = false;
    }
    assert_eq!(QuorumDisks::of(&views).leader_allowance(5 * SECOND, SECOND), Duration::ZERO);
}

#[test]
fn the_pause_doubles_after_each_failed_election_until_it_covers_the_slowest_flushes() {
    let slow = QuorumDisks { typical: SECOND / 2, slowest: Some(3 * SECOND) };
    let pauses = [1, 2, 3, 4, u32::MAX].map(|count| slow.election_pause(Duration::ZERO, count, 0));
    assert_eq!(pauses.map(|pause| pause.as_secs()), [2, 4, 8, 12, 12]);
    assert_eq!(slow.election_pause(Duration::ZERO, 1, 25), SECOND * 5 / 2);

    let flush = Duration::from_millis(3);
    for slowest in [Some(flush), None] {
        let healthy = QuorumDisks { typical: flush, slowest };
        assert_eq!(healthy.election_pause(flush, 1000, 0), 4 * flush);
    }
}
