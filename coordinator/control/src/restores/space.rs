//! Places the disks of restores on volumes, and keeps count of the space that they need.
//!
//! The rules are those of [`outrider_proto::restore_space`], which the agent applies too. This
//! module adds what only the leader knows: the other jobs of all hosts that share a volume.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use outrider_api as api;
use outrider_proto::restore_space::{
    Destination, SpaceShortage, VolumeSpace, claims_of, place_disks,
};
use outrider_proto::rpc;
use outrider_proto::windows_names::WindowsPath;
use outrider_state::State;
use outrider_state::facts::{BackupKind, DiskInfo};
use outrider_state::jobs::{DiskPlace, Job, Restore, RestorePurpose, Work};
use outrider_state::points::Point;

use super::facts::former_folders;
use super::intent::RestoreIntent;
use super::{PlanInputs, PlanRefusal, PlannedVm, PointFacts, PointQuestion, disk_bytes};
use crate::instances::answers;
use crate::schedule::LeaderFacts;
use crate::wire;

/// More than the headers and tables of an image take, and its last block.
const IMAGE_OVERHEAD_BYTES: u64 = 1 << 30;

const WAYS_OUT_IN_PLACE: &str = "the old disks stay until the new ones are complete; `outrider \
                                 rollback` needs space only for what has changed; otherwise free \
                                 space there, name a new folder on another volume with --to, or \
                                 delete the VM with its disks and restore it as a lost one";
const WAYS_OUT: &str = "free space there, name a new folder on another volume with --to, or \
                        choose another host with --to-host";

/// A volume, with the restores that this plan puts on it.
#[derive(Debug)]
struct Volume {
    /// The host that has it, or the cluster whose hosts share it.
    owner: String,
    /// Its claims are those of unfinished jobs and of this plan.
    space: VolumeSpace,
    planned_bytes: u64,
    planned_vms: u32,
}

/// The volumes of all hosts that have answered.
#[derive(Debug)]
pub(super) struct Volumes<'a> {
    inputs: PlanInputs<'a>,
    volumes: Vec<Volume>,
    /// The restores that each host has or gets.
    restore_counts: BTreeMap<String, u64>,
}

/// What is known about the space for some disks.
enum Placement {
    /// The host has not said how much is free, or where the disks are.
    Unknown,
    NoVolume,
    Placed(Vec<rpc::DiskPlace>),
}

impl<'a> Volumes<'a> {
    pub(super) fn new(inputs: PlanInputs<'a>) -> Self {
        let PlanInputs { state, live, facts, .. } = inputs;
        let mut volumes = Self { inputs, volumes: Vec::new(), restore_counts: BTreeMap::new() };

        for (host, answer) in &facts.rooms {
            let shared = state.hosts.get(host).filter(|host| host.capabilities().shared_storage);
            let cluster = shared.map_or(host, |host| &host.realm);
            for room in &answer.volumes {
                volumes.add(host, cluster, room);
            }

            // Any other folder is on a disk of the host itself, unless it is on a file server.
            let rooms_of_disks = answer.disks.iter().filter_map(|disk| disk.volume.as_ref());
            for room in answer.folders.iter().chain(rooms_of_disks) {
                let owner = if room.path.starts_with(r"\\") { cluster } else { host };
                volumes.add(host, owner, room);
            }
        }

        for job in state.jobs.restores() {
            if let Work::Restore(restore) = &job.work {
                *volumes.restore_counts.entry(restore.host.clone()).or_default() += 1;
                volumes.claim(&restore.host, &claims_of_job(live, job));
            }
        }
        for (job, lease) in state.jobs.running() {
            if !matches!(job.work, Work::Restore(_)) {
                volumes.claim(&lease.host, &claims_of_job(live, job));
            }
        }
        volumes
    }

    fn add(&mut self, host: &str, owner: &str, room: &rpc::Room) {
        if !room.error.is_empty() {
            return;
        }
        let space = VolumeSpace::of_room(room);

        if let Some(index) = self.index_of(host, &space.path) {
            let known = &mut self.volumes[index].space;
            known.free_bytes = known.free_bytes.min(space.free_bytes);
            known.capacity_bytes = known.capacity_bytes.max(space.capacity_bytes);
        } else {
            let owner = owner.to_owned();
            self.volumes.push(Volume { owner, space, planned_bytes: 0, planned_vms: 0 });
        }
    }

    fn index_of(&self, host: &str, path: &str) -> Option<usize> {
        let realm = self.inputs.state.hosts.get(host).map(|host| host.realm.as_str());

        self.volumes.iter().position(|volume| {
            (volume.owner == host || Some(volume.owner.as_str()) == realm) && volume.space.is(path)
        })
    }

    fn space_of(&self, host: &str, path: &str) -> Option<&VolumeSpace> {
        self.index_of(host, path).map(|index| &self.volumes[index].space)
    }

    fn claim(&mut self, host: &str, claims: &[rpc::SpaceClaim]) {
        for claim in claims {
            if let Some(index) = self.index_of(host, &claim.volume) {
                self.volumes[index].space.add_claims(std::slice::from_ref(claim));
            }
        }
    }

    /// Orders the hosts for a restore: whether it may fit, then the available space for each of the
    /// host's restores.
    pub(super) fn rank(&self, intent: &RestoreIntent, host: &str) -> (bool, u64, Reverse<u64>) {
        let restores = self.restore_counts.get(host).copied().unwrap_or_default();

        let (may_fit, available_bytes) = match self.placement(intent, host) {
            Placement::Unknown => (true, 0),
            Placement::NoVolume => (false, 0),
            Placement::Placed(disks) => {
                let volume = disks.first().and_then(|disk| self.space_of(host, &disk.volume));
                (self.check(host, &disks).is_ok(), volume.map_or(0, VolumeSpace::available_bytes))
            }
        };
        (may_fit, rounded(available_bytes) / (restores + 1), Reverse(restores))
    }

    /// Records the place of each disk in `restore`, and what speaks against it in `vm`.
    pub(super) fn place(&self, intent: &RestoreIntent, restore: &mut Restore, vm: &mut PlannedVm) {
        let PlanInputs { state, live, facts, .. } = self.inputs;
        let host = restore.host.clone();
        let findings = &mut vm.findings;

        let disks = match self.placement(intent, &host) {
            Placement::Placed(disks) => disks,
            Placement::NoVolume => {
                let obstacle = format!("host {host} has no shared volume: name a folder with --to");
                findings.obstacles.push(obstacle);
                return;
            }
            Placement::Unknown => {
                vm.needed_bytes = estimated_bytes(state, &intent.point);
                if answers(state, live, &host) {
                    findings.remarks.push(format!("the free space of host {host} is not known"));
                }
                return;
            }
        };

        vm.needed_bytes = disks.iter().map(|disk| disk.needed_bytes).fold(0, u64::saturating_add);
        if restore.options.with_checkpoints
            || returns_to_several_volumes(state, intent)
            || !self.fits_at_full_size(&host, &disks)
        {
            vm.question = Some(PointQuestion::Sizes);
        }

        if let Err(shortage) = self.check(&host, &disks) {
            let is_measured = facts.of_point(intent).is_some_and(|point| !point.disks.is_empty());
            let is_in_place = matches!(intent.purpose, RestorePurpose::Replace(_));
            let ways_out = if is_in_place { WAYS_OUT_IN_PLACE } else { WAYS_OUT };

            // An estimate can be far too high, and the agent protects the volume itself.
            if is_measured {
                findings.refuse(PlanRefusal::NoSpace { host: host.clone(), shortage, ways_out });
            } else {
                let warning = format!("The disks may not fit. By an estimate, {shortage}.");
                findings.warnings.push(warning);
            }
        }

        record_places(restore, &disks);
    }

    /// Counts a restore that will start, so that later ones see what it leaves.
    pub(super) fn take(&mut self, restore: &Restore) {
        *self.restore_counts.entry(restore.host.clone()).or_default() += 1;

        for claim in claims_of(&wire::disk_places(restore, None)) {
            let Some(index) = self.index_of(&restore.host, &claim.volume) else { continue };
            let volume = &mut self.volumes[index];

            volume.planned_bytes = volume.planned_bytes.saturating_add(claim.bytes);
            volume.planned_vms += 1;
            volume.space.add_claims(&[claim]);
        }
    }

    pub(super) fn planned(&self) -> Vec<api::PlannedVolume> {
        let used = self.volumes.iter().filter(|volume| volume.planned_vms > 0);

        used.map(|volume| api::PlannedVolume {
            host: volume.owner.clone(),
            path: volume.space.path.clone(),
            free_bytes: volume.space.free_bytes,
            needed_bytes: volume.planned_bytes,
            vms: volume.planned_vms,
        })
        .collect()
    }

    fn placement(&self, intent: &RestoreIntent, host: &str) -> Placement {
        let PlanInputs { state, facts, .. } = self.inputs;
        let Some(answer) = facts.rooms.get(host) else { return Placement::Unknown };

        let listed = answer.volumes.iter().filter_map(|room| self.space_of(host, &room.path));
        let mut listed = Vec::from_iter(listed.cloned());

        // A lost VM returns to a folder outside these volumes, too, if the host has that folder.
        let former_folders = former_folders(state, intent).iter();
        let own_volumes =
            former_folders.filter(|folder| self.volume_of_folder(host, folder) == Some(folder));
        for space in own_volumes.filter_map(|folder| self.space_of(host, folder)) {
            if !listed.contains(space) {
                listed.push(space.clone());
            }
        }

        let point_facts = facts.of_point(intent);
        let kept_disks = point_facts.map_or(&[][..], |point| &point.kept_disks[..]);
        for kept in kept_disks {
            for volume in listed.iter_mut().filter(|volume| volume.is(&kept.volume)) {
                volume.free_bytes = volume.free_bytes.saturating_add(kept.needed_bytes);
            }
        }
        let present_disks = self.present_disks(intent, &listed);

        let folder = intent.spec.folder.as_str();
        let destination = match &intent.purpose {
            _ if !folder.is_empty() => match self.volume_of_folder(host, folder) {
                Some(volume) => Destination::Folder { folder, volume },
                None => return Placement::Unknown,
            },
            RestorePurpose::Replace(_) => Destination::InPlace(&present_disks),
            RestorePurpose::Recover | RestorePurpose::Copy => {
                let first_volume = present_disks.first().and_then(|disk| disk.volume.as_ref());
                let kept_volume = kept_disks.first().map(|kept| kept.volume.as_str());
                let preferred_volume = kept_volume.or(first_volume.map(|room| room.path.as_str()));
                Destination::NewVm { preferred_volume }
            }
            RestorePurpose::Test => Destination::NewVm { preferred_volume: None },
        };

        let mut disks = sized_disks(state, &intent.point, point_facts);
        if place_disks(&mut disks, destination, &listed).is_err() {
            return Placement::NoVolume;
        }

        if let Some(point) = point_facts
            && kept_disks.is_empty()
            && returns_to_several_volumes(state, intent)
        {
            disks = on_former_volumes(&disks, &point.disks, &listed).unwrap_or(disks);
        }

        // An estimate must not tear a VM apart.
        let is_measured = point_facts.is_some_and(|point| !point.disks.is_empty());
        let is_new_vm = matches!(intent.purpose, RestorePurpose::Recover | RestorePurpose::Copy);
        if is_new_vm && folder.is_empty() && is_measured && !fit(&disks, &listed) {
            disks = spread(&disks, listed).unwrap_or(disks);
        }

        for disk in &mut disks {
            let volume = WindowsPath::new(&disk.volume);
            let kept =
                kept_disks.iter().find(|kept| kept.slot == disk.slot && volume.is(&kept.volume));
            let kept_bytes = kept.map_or(0, |kept| kept.needed_bytes);
            disk.needed_bytes = disk.needed_bytes.saturating_sub(kept_bytes);
        }
        Placement::Placed(disks)
    }

    /// Where the disks of the replaced VM or of the original lie. If no host has said that, one
    /// entry stands for all of them: a listed volume on which the inventory has seen a disk.
    fn present_disks(
        &self,
        intent: &RestoreIntent,
        listed: &[VolumeSpace],
    ) -> Vec<rpc::DiskLocation> {
        let PlanInputs { state, facts, .. } = self.inputs;
        let key = intent.existing_vm();

        let reported = facts.present_disks(state, key);
        if !reported.is_empty() {
            return reported;
        }

        let mut folders = state.vms.get(key).into_iter().flat_map(|vm| &vm.traits.folders);
        let volume = folders.find_map(|folder| {
            let folder = WindowsPath::new(folder);
            listed.iter().find(|volume| folder.is_within(&WindowsPath::new(&volume.path)))
        });
        Vec::from_iter(volume.map(|volume| rpc::DiskLocation {
            volume: Some(rpc::Room { path: volume.path.clone(), ..rpc::Room::default() }),
            ..rpc::DiskLocation::default()
        }))
    }

    fn volume_of_folder(&self, host: &str, folder: &str) -> Option<&str> {
        let answer = self.inputs.facts.rooms.get(host)?;
        let room = answer.folders.iter().find(|room| room.path == folder)?;

        self.space_of(host, &room.volume).map(|space| space.path.as_str())
    }

    fn check(&self, host: &str, disks: &[rpc::DiskPlace]) -> Result<(), Box<SpaceShortage>> {
        for claim in claims_of(disks) {
            if let Some(space) = self.space_of(host, &claim.volume) {
                space.check(claim.bytes)?;
            }
        }
        Ok(())
    }

    /// If this holds, it does not matter how much data the disks hold.
    fn fits_at_full_size(&self, host: &str, disks: &[rpc::DiskPlace]) -> bool {
        let mut full_disks = disks.to_vec();
        for disk in &mut full_disks {
            disk.needed_bytes = disk.size_bytes.saturating_add(IMAGE_OVERHEAD_BYTES);
        }

        self.check(host, &full_disks).is_ok()
    }
}

fn record_places(restore: &mut Restore, disks: &[rpc::DiskPlace]) {
    let places = disks.iter().map(|disk| DiskPlace {
        disk_id: disk.disk_id.clone(),
        slot: disk.slot.clone(),
        volume: disk.volume.clone(),
        needed_bytes: disk.needed_bytes,
    });
    restore.options.disk_places = places.collect();

    // A test VM has one folder, for which its host prefers this volume.
    if let Some(first) = disks.first().filter(|_| restore.folder.is_empty()) {
        restore.options.volume.clone_from(&first.volume);
    }
}

/// The disks of a point, with the space that a host has measured for them, or else with an estimate.
fn sized_disks(state: &State, point: &Point, facts: Option<&PointFacts>) -> Vec<rpc::DiskPlace> {
    if let Some(facts) = facts.filter(|facts| !facts.disks.is_empty()) {
        return facts.disks.clone();
    }

    // The catalogue does not say which disk holds the data, so each gets a share by its size.
    let content_bytes = u128::from(estimated_bytes(state, point));
    let total_size = u128::from(disk_bytes(point)).max(1);
    let estimate = |disk: &DiskInfo| {
        let share = content_bytes * u128::from(disk.size_bytes) / total_size;
        rpc::DiskPlace {
            disk_id: disk.id.clone(),
            slot: disk.slot.clone(),
            size_bytes: disk.size_bytes,
            needed_bytes: u64::try_from(share).unwrap_or(u64::MAX),
            ..rpc::DiskPlace::default()
        }
    };
    point.disks.iter().map(estimate).collect()
}

/// The most data that the disks of a point hold: what the last full backup before it has found, and
/// all that has changed since.
pub(super) fn estimated_bytes(state: &State, point: &Point) -> u64 {
    let history = state.history(&point.vm);
    let backwards = history.iter().rev().skip_while(|other| other.id != point.id);

    let mut bytes = 0_u64;
    for earlier in backwards.filter(|earlier| earlier.incarnation == point.incarnation) {
        bytes = bytes.saturating_add(earlier.stats.changed_bytes);
        if earlier.kind != BackupKind::Incremental && earlier.stats.changed_bytes > 0 {
            return bytes.min(disk_bytes(point));
        }
    }
    disk_bytes(point)
}

/// Only the recovery point tells which disk of such a lost VM lay on which volume.
fn returns_to_several_volumes(state: &State, intent: &RestoreIntent) -> bool {
    intent.purpose == RestorePurpose::Recover
        && intent.spec.folder.is_empty()
        && state.vms.get(&intent.instance).is_some_and(|vm| vm.traits.volumes.len() > 1)
}

/// Moves each disk whose former volume still exists there. `None` if the disks do not fit then.
fn on_former_volumes(
    disks: &[rpc::DiskPlace],
    former_places: &[rpc::DiskPlace],
    listed: &[VolumeSpace],
) -> Option<Vec<rpc::DiskPlace>> {
    let mut disks = disks.to_vec();

    for disk in &mut disks {
        let former = former_places.iter().find(|place| place.slot == disk.slot)?;
        if let Some(volume) = listed.iter().find(|volume| volume.is(&former.volume)) {
            disk.volume.clone_from(&volume.path);
        }
    }
    fit(&disks, listed).then_some(disks)
}

/// What a job has yet to write: as its agent has reported it, or else as it was planned.
fn claims_of_job(live: &LeaderFacts, job: &Job) -> Vec<rpc::SpaceClaim> {
    match (&job.work, live.space_claims.get(&job.id)) {
        (Work::Restore(restore), _) if restore.only_discards() => Vec::new(),
        (_, Some(reported)) => reported.clone(),
        (Work::Restore(restore), None) => claims_of(&wire::disk_places(restore, None)),
        (
            Work::Backup { .. } | Work::Cleanup { .. } | Work::Standby(_) | Work::WayBack(_),
            None,
        ) => Vec::new(),
    }
}

/// The claims of the running jobs that may share a volume with `job`, and were leased before it. The
/// order is total, so of two jobs that do not fit together, only the later one gives up.
pub fn claims_before(state: &State, live: &LeaderFacts, job: &Job) -> Vec<rpc::SpaceClaim> {
    let Some(own_lease) = job.lease() else { return Vec::new() };
    let cluster_of = |name: &str| {
        let host = state.hosts.get(name).filter(|host| host.capabilities().shared_storage);
        host.map(|host| host.realm.as_str())
    };
    let own_cluster = cluster_of(&own_lease.host);

    let mut claims = Vec::new();
    for (other, lease) in state.jobs.running() {
        let shares_volumes = lease.host == own_lease.host
            || own_cluster.is_some() && cluster_of(&lease.host) == own_cluster;
        if shares_volumes && (lease.since_ms, other.id) < (own_lease.since_ms, job.id) {
            claims.extend(claims_of_job(live, other));
        }
    }
    claims
}

/// The result of [`place_single_disk`].
#[derive(Debug, PartialEq, Eq)]
pub enum DiskSpace {
    /// The disk fits, or nothing is known against it. The agent checks again.
    Granted,
    /// It depends on how much data the disk holds. Ask the host with [`PointQuestion::Sizes`].
    NeedsMeasuring,
    Refused(PlanRefusal),
}

/// Checks the space for the restore of one disk into `restore.folder`, and records its place.
pub fn place_single_disk(
    inputs: PlanInputs<'_>,
    restore: &mut Restore,
    disk: &DiskInfo,
    measured: Option<&PointFacts>,
) -> DiskSpace {
    let volumes = Volumes::new(inputs);
    let host = restore.host.clone();
    let Some(volume) = volumes.volume_of_folder(&host, &restore.folder) else {
        return DiskSpace::Granted;
    };

    let mut measured_disks = measured.into_iter().flat_map(|facts| &facts.disks);
    let measured_disk =
        measured_disks.find(|other| other.disk_id == disk.id && other.slot == disk.slot);
    let place = [rpc::DiskPlace {
        disk_id: disk.id.clone(),
        slot: disk.slot.clone(),
        volume: volume.to_owned(),
        size_bytes: disk.size_bytes,
        needed_bytes: measured_disk.map_or(disk.size_bytes, |measured| measured.needed_bytes),
        ..rpc::DiskPlace::default()
    }];

    if measured_disk.is_none() && !volumes.fits_at_full_size(&host, &place) {
        return DiskSpace::NeedsMeasuring;
    }
    if let Err(shortage) = volumes.check(&host, &place) {
        return DiskSpace::Refused(PlanRefusal::NoSpace { host, shortage, ways_out: WAYS_OUT });
    }

    record_places(restore, &place);
    DiskSpace::Granted
}

/// Drops less than 1%, so that a few writes between a plan and its start do not change the host.
fn rounded(bytes: u64) -> u64 {
    const KEPT_BITS: u32 = 8;
    let dropped_bits = (u64::BITS - bytes.leading_zeros()).saturating_sub(KEPT_BITS);

    bytes >> dropped_bits << dropped_bits
}

fn fit(disks: &[rpc::DiskPlace], volumes: &[VolumeSpace]) -> bool {
    claims_of(disks).iter().all(|claim| {
        volumes.iter().any(|volume| volume.is(&claim.volume) && volume.check(claim.bytes).is_ok())
    })
}

/// Puts each disk on the volume with the most available space, the largest first. `None` if one of
/// them does not fit.
fn spread(disks: &[rpc::DiskPlace], mut volumes: Vec<VolumeSpace>) -> Option<Vec<rpc::DiskPlace>> {
    let mut disks = disks.to_vec();
    let mut largest_first = Vec::from_iter(&mut disks);
    largest_first.sort_by_key(|disk| Reverse(disk.needed_bytes));

    for disk in largest_first {
        let volume = volumes.iter_mut().max_by_key(|volume| volume.available_bytes())?;
        volume.check(disk.needed_bytes).ok()?;

        disk.volume.clone_from(&volume.path);
        volume.add_claims(&claims_of(std::slice::from_ref(disk)));
    }
    Some(disks)
}
