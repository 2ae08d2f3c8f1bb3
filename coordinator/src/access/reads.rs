//! Decides which reads of recovery points get an audit entry: one for each command.
//!
//! A client says what its command is going to read, and the first read makes an entry with that.
//! Later reads make none while the entry tells the truth about them. A point of a workload that it
//! does not name, or more points than it counts, get another entry. So does the first read under a
//! new leader.

use std::collections::{BTreeMap, BTreeSet};

use outrider_api::{MAX_ANNOUNCED_VMS, ReadAction, ReadPurpose};
use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::time::{DAY_MS, HOUR_MS};
use outrider_raft::ProposeError;
use outrider_state::State;
use outrider_state::points::Point;

use super::actor;
use super::wording::names;
use crate::leader::Leader;

/// How long an entry covers the reads of a command, the pages of a request, and incidental reads.
const COMMAND_MS: u64 = DAY_MS;
const PAGES_MS: u64 = 10 * 60 * 1000;
const INCIDENTAL_MS: u64 = HOUR_MS;
/// A command that is forgotten only gets another entry.
const MAX_COMMANDS: usize = 1000;
const MAX_COMMAND_ID_CHARS: usize = 100;

/// The commands that have an entry.
#[derive(Debug, Default)]
pub(crate) struct AuditedReads(BTreeMap<CommandKey, CoveredReads>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CommandKey {
    reader: Reader,
    id: String,
    action: ReadAction,
    subject: String,
    /// Without an id, the requests for two workloads are two commands.
    vm: Option<VmKey>,
}

/// A name and an address.
type Reader = (String, String);

#[derive(Debug, Clone, Default)]
struct CoveredReads {
    at_ms: u64,
    workloads: BTreeSet<VmKey>,
    opened: BTreeSet<PointId>,
    /// The number of points that the entries have counted. Runs of WAL files are not among them.
    point_count: usize,
}

/// An entry to be made, and what is covered once it is stored.
#[derive(Debug)]
struct ReadEntry {
    object: String,
    key: CommandKey,
    covered: CoveredReads,
}

/// Makes sure that the audit log has an entry for the current actor's read of a point.
pub(crate) async fn record(
    leader: &Leader,
    point: &Point,
    claimed: Option<&ReadPurpose>,
) -> Result<(), ProposeError> {
    let Some(reader) = actor::name_and_address() else { return Ok(()) };
    actor::notice_entry();

    // Held until the entry is stored, so that no parallel read relies on one that fails.
    let mut reads = leader.audited_reads.lock().await;
    let now_ms = leader.now().unix_ms;
    let replica = leader.member().replica();
    let entry = replica.read(|state| reads.entry_for(state, reader, point, claimed, now_ms));
    let Some(entry) = entry else { return Ok(()) };

    if let Some(change) = actor::noted_read(entry.key.action.words(), &entry.object) {
        leader.propose(change).await?;
    }
    reads.remember(entry);
    Ok(())
}

impl AuditedReads {
    /// `None` if an earlier entry covers the read.
    fn entry_for(
        &mut self,
        state: &State,
        reader: Reader,
        point: &Point,
        claimed: Option<&ReadPurpose>,
        now_ms: u64,
    ) -> Option<ReadEntry> {
        self.0.retain(|key, covered| now_ms.abs_diff(covered.at_ms) < key.lifetime_ms());

        // A recovery of a database starts a process for each of its thousands of WAL files.
        let is_incidental =
            claimed.map_or(point.vm.is_log(), |purpose| purpose.action == ReadAction::Incidental);
        if is_incidental && self.has_recent_entry(&reader, point, now_ms) {
            return None;
        }

        // Without a purpose, a read gets an entry of its own.
        let claimed = claimed.filter(|_| !is_incidental);
        let unknown = ReadPurpose::default();
        let purpose = claimed.unwrap_or(&unknown);
        let key = CommandKey::of(reader, purpose, point);

        let earlier = self.0.get_mut(&key).filter(|_| claimed.is_some());
        let mut covered = CoveredReads { at_ms: now_ms, ..CoveredReads::default() };
        if let Some(earlier) = earlier {
            if earlier.admit(point) {
                return None;
            }
            covered = earlier.clone();
        }

        // Only the first entry repeats what the client has announced.
        let announced = if covered.workloads.is_empty() { purpose } else { &unknown };
        let announced_vms = announced.vms.lines().take(MAX_ANNOUNCED_VMS);
        let mut vms = BTreeSet::from_iter(announced_vms.filter_map(|vm| vm.parse::<VmKey>().ok()));
        vms.retain(|vm| state.points.of(vm).next().is_some());
        vms.insert(point.vm.clone());

        covered.workloads.extend(vms.iter().map(workload_of));
        covered.point_count = covered.point_count.saturating_add(announced.point_count.max(1));
        covered.admit(point);

        let object = describe(state, &vms, &key.subject, point, announced.point_count);
        Some(ReadEntry { object, key, covered })
    }

    fn has_recent_entry(&self, reader: &Reader, point: &Point, now_ms: u64) -> bool {
        let workload = workload_of(&point.vm);

        self.0.iter().any(|(key, covered)| {
            key.reader == *reader
                && covered.workloads.contains(&workload)
                && now_ms.abs_diff(covered.at_ms) < INCIDENTAL_MS
        })
    }

    fn remember(&mut self, entry: ReadEntry) {
        if self.0.len() >= MAX_COMMANDS {
            let oldest = self.0.iter().min_by_key(|(_, covered)| covered.at_ms);
            if let Some(key) = oldest.map(|(key, _)| key.clone()) {
                self.0.remove(&key);
            }
        }
        self.0.insert(entry.key, entry.covered);
    }
}

impl CommandKey {
    fn of(reader: Reader, purpose: &ReadPurpose, point: &Point) -> Self {
        let id: String = purpose.command.chars().take(MAX_COMMAND_ID_CHARS).collect();
        let vm = id.is_empty().then(|| workload_of(&point.vm));
        // The client may have sent a subject of any length.
        let ReadPurpose { action, subject, .. } =
            ReadPurpose::new(purpose.action, &purpose.subject);

        Self { reader, id, action, subject, vm }
    }

    fn lifetime_ms(&self) -> u64 {
        match self.action {
            _ if !self.id.is_empty() => COMMAND_MS,
            ReadAction::Read => INCIDENTAL_MS,
            _ => PAGES_MS,
        }
    }
}

impl CoveredReads {
    /// Counts a read, unless the entries do not cover it.
    fn admit(&mut self, point: &Point) -> bool {
        if !self.workloads.contains(&workload_of(&point.vm)) {
            return false;
        }
        if !point.vm.is_log() && self.opened.len() < self.point_count {
            self.opened.insert(point.id);
        }
        point.vm.is_log() || self.opened.contains(&point.id)
    }
}

/// A database stands for its WAL archive, too.
fn workload_of(vm: &VmKey) -> VmKey {
    vm.base_backups().unwrap_or_else(|| vm.clone())
}

/// `app, db: tool.exe (40 recovery points)`
fn describe(
    state: &State,
    vms: &BTreeSet<VmKey>,
    subject: &str,
    first_point: &Point,
    point_count: usize,
) -> String {
    let vm_names = BTreeSet::from_iter(vms.iter().map(|vm| names::vm(state, vm)));
    let vm_names = Vec::from_iter(vm_names).join(", ");
    let colon = if subject.is_empty() { "" } else { ": " };

    let points = match point_count {
        2.. => format!("{point_count} recovery points"),
        _ if first_point.vm.is_log() => "WAL archive".to_owned(),
        _ => format!("1 recovery point, {}", first_point.id),
    };
    format!("{vm_names}{colon}{subject} ({points})")
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::{World, backed_up};

    use super::*;

    /// Two VMs with a point each, which the tests vary.
    struct Scene {
        world: World,
        points: [Point; 2],
        reads: AuditedReads,
    }

    impl Scene {
        fn new() -> Self {
            let mut world = World::new();
            let points = [1, 2].map(|number| {
                let (vm, _) = backed_up(&mut world, number, "hv1");
                world.state.latest(&vm).expect("a point").clone()
            });
            Self { world, points, reads: AuditedReads::default() }
        }

        fn new_point(&self, vm: usize) -> Point {
            Point { id: PointId::random(), ..self.points[vm].clone() }
        }

        /// The object of the entry that the read makes.
        fn read(
            &mut self,
            by: &str,
            point: &Point,
            purpose: Option<&ReadPurpose>,
        ) -> Option<String> {
            let reader = (by.to_owned(), String::new());
            let World { state, now, .. } = &self.world;

            let entry = self.reads.entry_for(state, reader, point, purpose, *now)?;
            let object = entry.object.clone();
            self.reads.remember(entry);
            Some(object)
        }
    }

    fn search(command: &str, point_count: usize) -> ReadPurpose {
        let purpose = ReadPurpose::new(ReadAction::SearchFiles, "tool.exe");
        ReadPurpose { command: command.to_owned(), point_count, ..purpose }
    }

    #[test]
    fn a_command_makes_one_entry_and_its_repetition_another() {
        let mut scene = Scene::new();
        let vms = format!("{}\nnonsense\n{}", scene.points[0].vm, scene.points[1].vm);
        let points = Vec::from_iter((0..40).map(|number| scene.new_point(number % 2)));

        for command in ["first", "second"] {
            let purpose = ReadPurpose { vms: vms.clone(), ..search(command, 40) };
            let twice = points.iter().chain(&points);
            let entries = twice.filter_map(|point| scene.read("ann", point, Some(&purpose)));
            assert_eq!(Vec::from_iter(entries), ["vm1, vm2: tool.exe (40 recovery points)"]);
        }
    }

    #[test]
    fn no_claim_hides_another_vm_more_points_another_reader_or_a_much_later_read() {
        let mut scene = Scene::new();
        let purpose = search("one", 2);
        let [first, second, third] = [0; 3].map(|vm| scene.new_point(vm));
        let foreign = scene.new_point(1);
        let single = |point: &Point| {
            Some(format!("{}: tool.exe (1 recovery point, {})", point.vm_name, point.id))
        };

        assert!(scene.read("ann", &first, Some(&purpose)).is_some());
        assert_eq!(scene.read("ann", &foreign, Some(&purpose)), single(&foreign));
        assert_eq!(scene.read("ann", &second, Some(&purpose)), None);
        assert_eq!(scene.read("ann", &third, Some(&purpose)), single(&third));
        assert!(scene.read("bob", &first, Some(&purpose)).is_some());

        scene.world.now += COMMAND_MS;
        assert!(scene.read("ann", &first, Some(&purpose)).is_some());
        for _ in 0..2 {
            assert!(scene.read("ann", &first, None).is_some(), "a read without a purpose");
        }
    }

    #[test]
    fn the_wal_files_of_a_recovery_are_covered_only_by_an_entry_of_their_reader() {
        let mut scene = Scene::new();
        let log = scene.points[0].vm.wal_archive();
        let database = log.base_backups().expect("a database");
        let base_backup = Point { vm: database, ..scene.new_point(0) };
        let run = || Point { id: PointId::random(), vm: log.clone(), ..base_backup.clone() };

        assert!(scene.read("ann", &base_backup, None).is_some());
        assert_eq!(scene.read("ann", &run(), None), None);
        assert!(scene.read("bob", &run(), None).is_some_and(|object| object.contains("WAL")));
        assert_eq!(scene.read("bob", &run(), None), None);
    }
}
