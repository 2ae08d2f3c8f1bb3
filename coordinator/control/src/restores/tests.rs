mod backups;
mod claims;
mod groups;
mod hosts;
mod identity;
mod repetition;
mod rollback;
mod space;
mod way_back;

use outrider_proto::ids::{CleanupTaskId, PointId};
use outrider_proto::model::{Capabilities, HostFeature};
use outrider_proto::rpc;
use outrider_state::facts::DiskInfo;
use outrider_state::jobs::{AttemptReport, Continuation, RestoreKind, RestoreOptions, Work};
use outrider_state::points::test_restores::TestRestore;
use outrider_state::testing::{World, sighting};
use outrider_state::{Change, Outcome};

use super::*;
use crate::ids::IdSource;

const GIB: u64 = 1 << 30;
/// Volumes of this size keep 2 GiB free.
const CAPACITY: u64 = 200 * GIB;

struct RandomIds;

impl IdSource for RandomIds {
    fn job(&self) -> JobId {
        JobId::random()
    }

    fn point(&self) -> PointId {
        PointId::random()
    }

    fn cleanup_task(&self) -> CleanupTaskId {
        CleanupTaskId::random()
    }

    fn start_trace(&self, _: JobId, _: &VmKey, _: &Work) -> String {
        String::new()
    }
}

/// A cluster of two hosts that answer, with the volumes V1 and V2.
struct Site {
    world: World,
    live: LeaderFacts,
    facts: HostFacts,
    /// Each request also names so many VMs that have no recovery point.
    unresolved_vms: usize,
}

fn room(path: &str, free_gib: u64) -> rpc::Room {
    rpc::Room {
        path: path.into(),
        free_bytes: free_gib * GIB,
        capacity_bytes: CAPACITY,
        ..rpc::Room::default()
    }
}

fn in_place() -> RestoreSpec {
    let options = RestoreOptions { overwrite: true, ..RestoreOptions::default() };
    RestoreSpec { options, ..RestoreSpec::plain() }
}

fn copy_named(name: &str) -> RestoreSpec {
    RestoreSpec { name: Some(name.into()), ..RestoreSpec::plain() }
}

fn volumes_of(vm: &PlannedVm) -> Vec<&str> {
    let places = &vm.restore.as_ref().expect("it is restored").options.disk_places;
    places.iter().map(|place| place.volume.as_str()).collect()
}

impl Site {
    fn new(free_gib: [u64; 2]) -> Self {
        let mut world = World::new();

        for host in world.state.hosts.values_mut() {
            host.capabilities = Some(Capabilities {
                lists_stopped_vms: true,
                shared_storage: true,
                restores: vec!["hyperv".into()],
                stable_disk_ids: false,
                features: HostFeature::ALL.map(|feature| feature.as_str().into()).into(),
            });
        }

        let hosts = ["hv1", "hv2"].map(str::to_owned);
        let volumes = vec![room("V1", free_gib[0]), room("V2", free_gib[1])];
        let answer = rpc::RoomAnswer { volumes, ..rpc::RoomAnswer::default() };
        let attached = hosts.clone().map(|host| (host, 1)).into();
        let rooms = hosts.map(|host| (host, answer.clone())).into();

        Self {
            world,
            live: LeaderFacts { attached, ..LeaderFacts::default() },
            facts: HostFacts { rooms, ..HostFacts::default() },
            unresolved_vms: 0,
        }
    }

    /// A running VM on hv1 with a full disk of 10 GiB on each of these volumes, and its point.
    fn vm(&mut self, number: u8, volumes: &[&str]) -> (VmKey, PointId) {
        let vm = self.world.vm(number, "hv1");

        let answer = self.facts.rooms.get_mut("hv1").expect("it answers");
        for (slot, volume) in volumes.iter().enumerate() {
            answer.disks.push(rpc::DiskLocation {
                vm: vm.guid.to_string(),
                disk_id: format!("disk {slot}"),
                slot: slot.to_string(),
                volume: answer.volumes.iter().find(|room| room.path == *volume).cloned(),
            });
        }

        let point = self.back_up(&vm, volumes.len());
        (vm, point)
    }

    fn back_up(&mut self, vm: &VmKey, disk_count: usize) -> PointId {
        let (job, epoch) = self.world.leased(vm, "hv1");
        let mut proposal = self.world.proposal(job, epoch);
        let disks = (0..disk_count).map(|slot| DiskInfo {
            id: format!("disk {slot}"),
            size_bytes: 10 * GIB,
            slot: slot.to_string(),
        });
        proposal.disks = disks.collect();
        proposal.stats.changed_bytes = disk_count as u64 * 10 * GIB;

        let outcome = self.world.apply(Change::Commit(Box::new(proposal)));
        let Outcome::Committed(point) = outcome else { panic!("{outcome:?}") };
        self.world.finish(job, epoch, true, None);
        self.world.apply(Change::SourcesClosed { job, epoch });
        point
    }

    fn plan_all(&self, points: &[PointId], spec: &RestoreSpec) -> RestorePlan {
        let state = &self.world.state;
        let intents = Vec::from_iter(points.iter().map(|point| {
            let point = state.points.get(point).expect("a point");
            RestoreIntent::new(state, &self.live, point, spec.clone())
        }));

        let scope = &BTreeSet::new();
        let now_ms = self.world.now;
        plan(
            PlanInputs { state, live: &self.live, facts: &self.facts, scope, now_ms },
            &intents,
            self.unresolved_vms,
        )
    }

    fn plan(&self, point: PointId, spec: &RestoreSpec) -> PlannedVm {
        self.plan_all(&[point], spec).vms.remove(0)
    }

    /// Answers the plan's question about sizes: each disk takes so much.
    fn measure(&mut self, vm: &PlannedVm, gib: u64) {
        let restore = vm.restore.as_ref().expect("it has a job");
        let mut disks = crate::wire::disk_places(restore, Some(&vm.intent.point));
        for disk in &mut disks {
            disk.needed_bytes = gib * GIB;
        }

        let facts = PointFacts { disks, ..PointFacts::default() };
        self.facts.points.insert((vm.intent.point.id, vm.intent.name.clone()), facts);
    }

    fn start(&mut self, vm: &PlannedVm, run: Option<JobId>) -> JobId {
        let job = vm.job(run, &RandomIds).expect("it has a job");
        let id = job.id;

        assert_eq!(self.world.apply(Change::CreateJob(Box::new(job))), Outcome::Jobs(vec![id]));
        id
    }

    fn complete(&mut self, vm: &PlannedVm, run: Option<JobId>, restored_vm: &VmKey) -> JobId {
        let job = self.start(vm, run);
        self.end(job, &vm.host, restored_vm, "");
        job
    }

    /// Runs a job that leaves its VM.
    fn end(&mut self, job: JobId, host: &str, restored_vm: &VmKey, error_code: &str) {
        let Outcome::Leased(epoch) = self.world.lease(job, host) else { panic!("not leased") };

        let report = Box::new(AttemptReport {
            data_safe: true,
            host_clean: true,
            error_code: error_code.to_owned(),
            restored_vm: Some(restored_vm.clone()),
            ..AttemptReport::default()
        });
        self.world.apply(Change::Finish { job, epoch, report, retry_at_ms: None });

        if let Some(vm) = self.world.state.vms.get_mut(restored_vm) {
            vm.state = "off".into();
        }
    }
}

fn risk_options(vm: &PlannedVm) -> Vec<&str> {
    vm.findings.risks.iter().map(|risk| risk.option).collect()
}

/// Each way in which a request can name a VM.
const SELECTIONS: [Selection; 4] =
    [Selection::Only, Selection::ListedWithPoint, Selection::Listed, Selection::GroupMember];

#[test]
fn in_place_a_renamed_vm_keeps_its_present_name_and_each_disk_its_volume() {
    let mut site = Site::new([50, 150]);
    let (vm, point) = site.vm(1, &["V1", "V2", "V1"]);
    site.world.apply(Change::VmSeen(Box::new(sighting(&vm, "renamed"))));

    let planned = site.plan(point, &in_place());

    assert_eq!((planned.step, planned.intent.name.as_str()), (Step::Restore, "renamed"));
    assert_eq!(planned.intent.purpose, RestorePurpose::Replace(vm.clone()));
    assert_eq!(volumes_of(&planned), ["V1", "V2", "V1"]);

    // The job shows what the plan has shown.
    let shown = outline(&site.world.state, planned.restore.as_ref().expect("planned"));
    let job = site.start(&planned, None);
    let Work::Restore(stored) = &site.world.state.jobs.get(job).expect("created").work else {
        panic!("not a restore");
    };
    assert_eq!(outline(&site.world.state, stored), shown);
    assert_eq!(shown.expect("an outline").continues, vm.to_string());
}

#[test]
fn a_host_with_two_vms_of_one_name_is_told_which_to_replace() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let namesake = site.world.vm(2, "hv1");
    site.world.apply(Change::VmSeen(Box::new(sighting(&namesake, "vm1"))));

    let restore = site.plan(point, &in_place()).restore.expect("planned");

    assert_eq!(restore.options.replace, vm.guid.to_string());
}

#[test]
fn only_a_replaced_lost_or_unreachable_vm_is_continued() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let workload = Continuation::Workload(site.world.state.workload_id(&vm));
    let continues = |site: &Site, spec: &RestoreSpec| {
        site.plan(point, spec).restore.expect("planned").options.continues
    };
    let elsewhere = RestoreSpec { hosts: vec!["hv2".into()], ..RestoreSpec::plain() };
    let mut drill = elsewhere.clone();
    drill.options.disconnect = true;

    assert_eq!(continues(&site, &elsewhere), Continuation::Nothing);
    assert_eq!(continues(&site, &RestoreSpec::plain()), Continuation::Undecided);

    site.live.attached.remove("hv1");
    assert_eq!(continues(&site, &elsewhere), workload);
    assert_eq!(continues(&site, &drill), Continuation::Nothing);
    assert_eq!(site.plan(point, &in_place()).host, "hv1", "its agent may only be restarting");

    site.world.apply(Change::VmGone { vm });
    assert_eq!(continues(&site, &RestoreSpec::plain()), workload);
    assert_eq!(continues(&site, &copy_named("other")), Continuation::Nothing);
}

#[test]
fn a_lost_vm_goes_to_the_owner_of_its_remaining_role() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    site.world.apply(Change::VmGone { vm: vm.clone() });
    site.world.state.hosts.get_mut("hv2").expect("known").cluster_node = Some("NODE-B".into());

    let planned = site.plan(point, &RestoreSpec::plain());
    assert_eq!(planned.host, "hv1");
    let questions = room_questions(&site.world.state, &site.live, &[planned.intent]);
    assert_eq!(questions["hv2"].lost_vms, [vm.guid.to_string()]);

    let role = rpc::RemainingRole { vm: vm.guid.to_string(), owner: "node-b".into() };
    site.facts.rooms.get_mut("hv1").expect("it answers").roles.push(role);
    assert_eq!(site.plan(point, &RestoreSpec::plain()).host, "hv2");
}

#[test]
fn the_host_is_told_the_guid_of_the_vm_to_replace_unless_that_gets_another_name() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let replace =
        |spec: &RestoreSpec| site.plan(point, spec).restore.expect("planned").options.replace;

    let mut spec = in_place();
    assert_eq!(replace(&spec), vm.guid.to_string());
    spec.options.keep_guid = true;
    assert_eq!(replace(&spec), vm.guid.to_string());
    spec.name = Some("other".into());
    assert_eq!(replace(&spec), "");
}

#[test]
fn a_restore_follows_its_vm_after_that_was_renamed() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let job = site.start(&site.plan(point, &in_place()), None);

    site.world.apply(Change::VmSeen(Box::new(sighting(&vm, "renamed"))));

    let state = &site.world.state;
    assert_eq!(state.vm_to_replace(state.jobs.get(job).expect("created")), Some(vm));
}

#[test]
fn a_copy_on_another_node_of_the_cluster_needs_its_own_name() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    site.world.state.hosts.get_mut("hv2").expect("known").cluster_node = Some("hv2".into());
    site.world.state.vms.get_mut(&vm).expect("known").clustered = true;
    let on_sibling = |spec| RestoreSpec { hosts: vec!["hv2".into()], ..spec };

    for spec in [RestoreSpec::plain(), in_place()] {
        let findings = site.plan(point, &on_sibling(spec)).findings;
        assert!(findings.obstacles.concat().contains("without --to-host"), "{findings:?}");
        assert!(findings.risks.is_empty(), "{findings:?}");
    }
    assert_eq!(site.plan(point, &on_sibling(copy_named("drill"))).step, Step::Restore);
}

#[test]
fn a_copy_that_keeps_the_guid_in_another_cluster_is_called_a_duplicate() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    site.world.state.hosts.get_mut("hv2").expect("known").realm = "west".into();
    let mut spec = RestoreSpec { hosts: vec!["hv2".into()], ..RestoreSpec::plain() };
    spec.options.keep_guid = true;

    assert!(site.plan(point, &spec).findings.warnings.concat().contains("duplicate"));
}

#[test]
fn replacing_the_copy_from_a_drill_recovers_a_vm_whose_host_is_unreachable() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let copy = site.world.vm(2, "hv2");
    site.world.apply(Change::VmSeen(Box::new(sighting(&copy, "vm1"))));
    let mut spec = RestoreSpec { replace: Some(copy), ..RestoreSpec::plain() };
    spec.options.power_on = true;

    let restore = site.plan(point, &spec).restore.expect("planned");
    assert_eq!(restore.options.continues, Continuation::Nothing);

    site.live.attached.remove("hv1");
    let planned = site.plan(point, &spec);
    let warnings = planned.findings.warnings.concat();
    assert!(
        warnings.contains("does not answer") && !warnings.contains("disconnected"),
        "{warnings}"
    );
    let workload = Continuation::Workload(site.world.state.workload_id(&vm));
    assert_eq!(planned.restore.expect("planned").options.continues, workload);
}

#[test]
fn a_vm_on_a_silent_host_is_advised_to_go_to_another_one() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    site.live.attached.remove("hv1");

    let obstacles = site.plan(point, &RestoreSpec::plain()).findings.obstacles.concat();
    assert!(obstacles.contains("--to-host") && !obstacles.contains("--overwrite"), "{obstacles}");
}

#[test]
fn a_replacement_under_the_name_of_a_vm_on_another_host_gets_a_warning() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    site.world.vm(2, "hv2");
    let mut spec = RestoreSpec { name: Some("vm2".into()), ..in_place() };
    spec.options.keep_guid = true;

    let warnings = site.plan(point, &spec).findings.warnings.concat();
    assert!(warnings.contains("Host hv2 has a VM named"), "{warnings}");
}

#[test]
fn a_silent_host_gets_neither_its_own_vm_nor_a_copy() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    site.live.attached.remove("hv1");

    let recovery = site.plan(point, &RestoreSpec::plain());
    assert!(recovery.restore.is_none() && recovery.findings.refusal.is_some(), "{recovery:?}");

    let copy = site.plan(point, &copy_named("copy"));
    assert_eq!((copy.step, copy.host.as_str()), (Step::Restore, "hv2"));
}
