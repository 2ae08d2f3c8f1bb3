//! What benchmarks need of the coordinator. `outrider bench coordinator` measures what a state of a
//! given size costs: the state is generated, because a year of commits would take a year. `outrider
//! bench year` removes recovery points and collects garbage as the leader does. In both, the
//! same code decides that serves real states.

mod pages;

use std::time::{Duration, Instant};

use jiff::tz::TimeZone;
use outrider_control::gc::interval;
use outrider_control::schedule::{JobPlanner, LeaderFacts, ScheduleDecision};
use outrider_control::settings::{JobLimits, RetentionConfig};
use outrider_proto::ids::{
    ChunkId, GroupId, JobId, PlacementEpoch, PointId, VmGuid, VmIncarnation, VmKey, VmRole,
};
use outrider_proto::time::DAY_MS;
use outrider_settings::retention::RetentionRule;
use outrider_state::facts::{BackupKind, Consistency, DiskInfo, RunStats};
use outrider_state::groups::change::GroupChange;
use outrider_state::groups::runs::RollCall;
use outrider_state::groups::{BackupPolicy, Group};
use outrider_state::inventory::vms::{Vm, VmTraits};
use outrider_state::points::Point;
use outrider_state::points::ancestry::{Ancestry, LinePosition};
use outrider_state::retention::policy::{RetentionCandidate, RetentionVerdict, judge};
use outrider_state::{Change, Command, State};

pub use self::pages::PageCosts;
use crate::leader::backup;

/// A generated state.
pub struct MadeUp(State);

/// Durations and sizes that grow with the state.
#[derive(Debug, Clone, Copy)]
pub struct Costs {
    /// Size of a snapshot, bytes.
    pub snapshot_bytes: u64,
    /// Time to encode the snapshot.
    pub encode: Duration,
    /// Time to clone the state for the snapshot. No change is applied meanwhile.
    pub copy: Duration,
    /// Time to decide what is due, which the leader does after each change.
    pub decide: Duration,
    /// The slowest of the decisions that start all groups, which are due at once.
    pub decide_due: Duration,
    /// The same while a job of each VM waits.
    pub decide_queued: Duration,
}

impl MadeUp {
    /// Generates a state with VMs on hosts, in daily groups of a thousand. Each VM has two disks and
    /// `points` recovery points.
    #[must_use]
    pub fn new(vms: u32, hosts: u32, points: u32) -> Self {
        let mut state = State::default();
        outrider_raft::raise_to_floor(&mut state);
        for n in 0..vms {
            let key =
                VmKey { realm: "cluster".into(), guid: VmGuid::random(), role: VmRole::Primary };
            let host = format!("host-{:04}", n % hosts.max(1));
            let disks: Vec<DiskInfo> = (0..2).map(|disk| made_up_disk(n, disk)).collect();
            for _ in 0..points {
                let id = PointId::random();
                state.points.insert(id, made_up_point(id, &key, n, &host, &disks));
            }
            let vm = Vm {
                name: format!("vm-{n:06}"),
                state: "running".into(),
                generation: 2,
                config_version: "9.0".into(),
                disks,
                clustered: true,
                host: Some(host),
                placement: PlacementEpoch(1),
                incarnation: VmIncarnation(1),
                held_back: String::new(),
                held_back_remedy: String::new(),
                is_clone: false,
                clones: std::collections::BTreeSet::new(),
                duplicate: false,
                gone_since_ms: None,
                first_seen_ms: 1,
                paused: None,
                relocated_to: None,
                restored_from: None,
                returned_ms: None,
                moved_back_ms: None,
                started_ms: None,
                kept_group: None,
                superseded: Vec::new(),
                traits: VmTraits::default(),
            };
            state.vms.insert(key, vm);
        }
        for n in 0..vms.div_ceil(1000) {
            let policy = BackupPolicy { every_ms: DAY_MS, ..BackupPolicy::default() };
            let group = Group {
                patterns: vec![format!("vm-{n:03}*")],
                next_run_ms: Some(DAY_MS),
                ..Group::new(format!("group-{n}"), policy, 0)
            };
            let create = GroupChange::Create {
                id: GroupId::random(),
                group: Box::new(group),
                take: false,
                keys: None,
            };
            state.apply(Command { at_ms: 0, change: Change::Group(Box::new(create)) });
        }
        Self(state)
    }

    /// Measures the costs. The snapshot's bytes are counted but not stored.
    #[must_use]
    pub fn costs(&self) -> Costs {
        let began = Instant::now();
        let mut copy = std::hint::black_box(self.0.clone());
        let copied = began.elapsed();
        let began = Instant::now();
        let mut counted = ByteCounter(0);
        copy.write_json(&mut counted).expect("the state has text keys, and counting never fails");
        let encode = began.elapsed();
        let mut planner = JobPlanner::default();
        let mut tick = |state: &State, now_ms| {
            let began = Instant::now();
            let decisions =
                planner.tick(state, &LeaderFacts::default(), &JobLimits::default(), now_ms);
            (began.elapsed(), decisions, planner.has_runs_left())
        };
        let (decide, ..) = tick(&copy, 1);
        let mut decide_due = Duration::ZERO;
        loop {
            let (took, decisions, more) = tick(&copy, DAY_MS);
            decide_due = decide_due.max(took);
            for change in decisions.into_iter().filter_map(run_of) {
                copy.apply(Command { at_ms: DAY_MS, change });
            }
            if !more {
                break;
            }
        }
        let (decide_queued, ..) = tick(&copy, DAY_MS);
        Costs { snapshot_bytes: counted.0, encode, copy: copied, decide, decide_due, decide_queued }
    }
}

/// The change that starts a group's run.
fn run_of(decision: ScheduleDecision) -> Option<Change> {
    let ScheduleDecision::RunGroup { group, kind, vms, left_out, next_run_ms, .. } = decision
    else {
        return None;
    };
    let jobs = vms.into_iter().map(|vm| backup(vm, Some(group), kind, "scheduled")).collect();
    let id = JobId::random();
    let roll_call = Some(RollCall { id, requested_by: None, left_out });
    Some(Change::RunGroup { group, jobs, skipped: 0, next_run_ms, roll_call })
}

/// Whether each point of a VM expires. The points are given by their times, Unix milliseconds,
/// oldest first.
#[must_use]
pub fn expired(taken_ms: &[u64], rule: RetentionRule) -> Vec<bool> {
    let id = PointId::from_bytes([0; 16]);
    let candidate = |&taken_ms| RetentionCandidate {
        id,
        taken_ms,
        misdated: false,
        good: true,
        partial: false,
        full: false,
        protected: None,
    };
    let points: Vec<RetentionCandidate> = taken_ms.iter().map(candidate).collect();
    let verdicts = judge(&points, Some(rule), false, &TimeZone::UTC);
    verdicts.into_iter().map(|verdict| verdict == RetentionVerdict::Expire).collect()
}

/// Time between two GC runs while only retention removes points. The last one `waited`
/// and found `garbage` bytes in a store of `stored` bytes.
#[must_use]
pub fn collection_interval(waited: Duration, garbage: u64, stored: u64) -> Duration {
    interval(waited, garbage, stored).max(RetentionConfig::default().collect_every)
}

struct ByteCounter(u64);

impl std::io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn made_up_point(id: PointId, vm: &VmKey, n: u32, host: &str, disks: &[DiskInfo]) -> Point {
    let path = vec![LinePosition { line: PointId::random(), index: 100 }];
    let ancestry = Ancestry { parent: Some(PointId::random()), path };
    Point {
        id,
        vm: vm.clone(),
        vm_name: format!("vm-{n:06}"),
        job: JobId::random(),
        incarnation: VmIncarnation(1),
        manifest: ChunkId([7; 32]),
        taken_ms: 1_700_000_000_000,
        committed_ms: 1_700_000_000_000,
        consistency: Consistency::Application,
        kind: BackupKind::Incremental,
        stats: RunStats { read_bytes: 1 << 30, sent_bytes: 1 << 28, ..RunStats::default() },
        reasons: vec!["the guest's writers took part".into()].into(),
        omitted: Vec::new(),
        content: Default::default(),
        excluded_disks: Vec::new(),
        checkpoint: VmGuid::random().to_string(),
        tracking_unproven: false,
        disks: disks.into(),
        hosts: vec![host.to_owned()].into(),
        parent: Some(PointId::random()),
        ancestry: Some(ancestry.into()),
        number: 0,
        log: None,
        taken_of: None,
        way_back: None,
        group: None,
        domain: None,
    }
}

fn made_up_disk(vm: u32, disk: u32) -> DiskInfo {
    DiskInfo {
        id: format!("{vm:08x}-0000-4000-8000-{disk:012x}"),
        size_bytes: 64 << 30,
        slot: format!("scsi 0:{disk}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_made_up_state_is_one_that_a_member_could_have() {
        let made_up = MadeUp::new(10, 3, 4);
        let stored = serde_json::to_vec(&made_up.0).expect("JSON");
        let back: State = serde_json::from_slice(&stored).expect("reads back");
        assert_eq!((back.vms.len(), back.points.len()), (10, 40));
        assert_eq!(made_up.costs().snapshot_bytes, stored.len() as u64);
    }
}
