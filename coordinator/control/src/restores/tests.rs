use outrider_proto::ids::{CleanupTaskId, PointId};
use outrider_state::facts::DiskInfo;
use outrider_state::jobs::{AttemptReport, Continuation, RestoreKind, RestoreOptions, Work};
use outrider_state::points::test_restores::TestRestore;
use outrider_state::testing::{World, sighting};
use outrider_state::{Change, Outcome, levels};

use super::skips::RESUME_WINDOW_MS;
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
}

fn room(path: &str, free_gib: u64) -> rpc::Room {
    rpc::Room {
        path: path.into(),
        free_bytes: free_gib * GIB,
        capacity_bytes: CAPACITY,
        ..rpc::Room::default()
    }
}

fn in_place() -> RestoreWishes {
    let options = RestoreOptions { overwrite: true, ..RestoreOptions::default() };
    RestoreWishes { options, ..RestoreWishes::plain() }
}

fn copy_named(name: &str) -> RestoreWishes {
    RestoreWishes { name: Some(name.into()), ..RestoreWishes::plain() }
}

fn volumes_of(vm: &PlannedVm) -> Vec<&str> {
    let places = &vm.restore.as_ref().expect("it is restored").options.disk_places;
    places.iter().map(|place| place.volume.as_str()).collect()
}

impl Site {
    fn new(free_gib: [u64; 2]) -> Self {
        let mut world = World::new();
        world.apply(Change::RaiseLevel { level: levels::LEVEL });

        let hosts = ["hv1", "hv2"].map(str::to_owned);
        let volumes = vec![room("V1", free_gib[0]), room("V2", free_gib[1])];
        let answer = rpc::RoomAnswer { volumes, ..rpc::RoomAnswer::default() };
        let attached = hosts.clone().map(|host| (host, 1)).into();
        let rooms = hosts.map(|host| (host, answer.clone())).into();

        Self {
            world,
            live: LeaderFacts { attached, ..LeaderFacts::default() },
            facts: HostFacts { rooms, ..HostFacts::default() },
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

    fn plan_all(&self, points: &[PointId], wishes: &RestoreWishes) -> RestorePlan {
        let state = &self.world.state;
        let intents = Vec::from_iter(points.iter().map(|point| {
            let point = state.points.get(point).expect("a point");
            RestoreIntent::new(state, &self.live, point, wishes.clone())
        }));

        let scope = &BTreeSet::new();
        let now_ms = self.world.now;
        plan(PlanInputs { state, live: &self.live, facts: &self.facts, scope, now_ms }, &intents)
    }

    fn plan(&self, point: PointId, wishes: &RestoreWishes) -> PlannedVm {
        self.plan_all(&[point], wishes).vms.remove(0)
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
        let job = vm.job(&self.world.state, run, &RandomIds).expect("it has a job");
        let id = job.id;

        assert_eq!(self.world.apply(Change::CreateJob(Box::new(job))), Outcome::Jobs(vec![id]));
        id
    }

    fn complete(&mut self, vm: &PlannedVm, run: Option<JobId>, restored_vm: &VmKey) -> JobId {
        let job = self.start(vm, run);
        let Outcome::Leased(epoch) = self.world.lease(job, &vm.host) else { panic!("not leased") };

        let report = Box::new(AttemptReport {
            data_safe: true,
            host_clean: true,
            restored_vm: Some(restored_vm.clone()),
            ..AttemptReport::default()
        });
        self.world.apply(Change::Finish { job, epoch, report, retry_at_ms: None });
        job
    }
}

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
    let continues = |site: &Site, wishes: &RestoreWishes| {
        site.plan(point, wishes).restore.expect("planned").options.continues
    };
    let elsewhere = RestoreWishes { hosts: vec!["hv2".into()], ..RestoreWishes::plain() };
    let mut drill = elsewhere.clone();
    drill.options.disconnect = true;

    assert_eq!(continues(&site, &elsewhere), Continuation::Nothing);
    assert_eq!(continues(&site, &RestoreWishes::plain()), Continuation::Undecided);

    site.live.attached.remove("hv1");
    assert_eq!(continues(&site, &elsewhere), workload);
    assert_eq!(continues(&site, &drill), Continuation::Nothing);
    assert_eq!(site.plan(point, &in_place()).host, "hv1", "its agent may only be restarting");

    site.world.apply(Change::VmGone { vm });
    assert_eq!(continues(&site, &RestoreWishes::plain()), workload);
    assert_eq!(continues(&site, &copy_named("other")), Continuation::Nothing);
}

#[test]
fn a_lost_vm_goes_to_the_owner_of_its_remaining_role() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    site.world.apply(Change::VmGone { vm: vm.clone() });
    site.world.state.hosts.get_mut("hv2").expect("known").cluster_node = Some("NODE-B".into());

    let planned = site.plan(point, &RestoreWishes::plain());
    assert_eq!(planned.host, "hv1");
    let questions = room_questions(&site.world.state, &site.live, &[planned.intent]);
    assert_eq!(questions["hv2"].lost_vms, [vm.guid.to_string()]);

    let role = rpc::RemainingRole { vm: vm.guid.to_string(), owner: "node-b".into() };
    site.facts.rooms.get_mut("hv1").expect("it answers").roles.push(role);
    assert_eq!(site.plan(point, &RestoreWishes::plain()).host, "hv2");
}

#[test]
fn a_restore_is_refused_for_space_only_after_its_disks_were_measured() {
    let mut site = Site::new([8, 100]);
    let (_, point) = site.vm(1, &["V1"]);

    let draft = site.plan(point, &in_place());
    assert_eq!((draft.step, draft.question), (Step::Restore, Some(PointQuestion::Sizes)));

    site.measure(&draft, 6);
    let fitting = site.plan(point, &in_place());
    assert_eq!((fitting.step, fitting.findings.warnings.len()), (Step::Restore, 0));

    site.measure(&draft, 7);
    let refusal = site.plan(point, &in_place()).findings.refusal.expect("it needs the reserve");
    assert!(matches!(refusal, PlanRefusal::NoSpace { .. }), "{refusal}");
    assert!(refusal.to_string().contains("--to"), "{refusal}");
}

#[test]
fn copies_and_tests_go_to_a_volume_with_room_beside_the_restores_of_other_hosts() {
    let mut site = Site::new([15, 14]);
    let (_, point) = site.vm(1, &["V1"]);
    let on_second_host = |name| RestoreWishes { hosts: vec!["hv2".into()], ..copy_named(name) };
    let test =
        RestoreWishes { kind: RestoreKind::Test(TestRestore::default()), ..RestoreWishes::plain() };

    let first = site.plan(point, &copy_named("first"));
    assert_eq!(volumes_of(&first), ["V1"]);
    let first_job = site.start(&first, None);
    assert_eq!(volumes_of(&site.plan(point, &test)), ["V2"]);

    let second = site.plan(point, &on_second_host("second"));
    assert_eq!(volumes_of(&second), ["V2"]);
    let second_job = site.start(&second, None);

    let third = site.plan(point, &on_second_host("third"));
    site.measure(&third, 10);
    assert_eq!(site.plan(point, &on_second_host("third")).step, Step::Blocked);

    // What an agent reports replaces what was planned. Only the later job counts the other.
    site.world.lease(first_job, "hv1");
    site.world.lease(second_job, "hv2");
    let rest = vec![rpc::SpaceClaim { volume: "V1".into(), bytes: GIB }];
    site.live.space_claims.insert(first_job, rest.clone());
    assert_eq!(site.plan(point, &on_second_host("third")).step, Step::Restore);

    let state = &site.world.state;
    let claims = |job| claims_before(state, &site.live, state.jobs.get(job).expect("it runs"));
    assert_eq!((claims(first_job), claims(second_job)), (Vec::new(), rest));
}

#[test]
fn many_vms_are_spread_over_hosts_that_share_their_volumes() {
    let mut site = Site::new([15, 14]);
    let points = [1, 2, 3].map(|number| {
        let (vm, point) = site.vm(number, &["V1"]);
        site.world.apply(Change::VmGone { vm });
        point
    });
    let wishes = RestoreWishes { selection: Selection::GroupMember, ..RestoreWishes::plain() };
    for draft in site.plan_all(&points, &wishes).vms {
        site.measure(&draft, 10);
    }

    let plan = site.plan_all(&points, &wishes);

    let outcomes = Vec::from_iter(plan.vms.iter().map(|vm| (vm.step, vm.host.as_str())));
    assert_eq!(outcomes[..2], [(Step::Restore, "hv1"), (Step::Restore, "hv2")]);
    assert_eq!(outcomes[2].0, Step::Blocked);
    let volumes = plan.volumes.iter().map(|volume| (volume.host.as_str(), volume.needed_bytes));
    assert_eq!(Vec::from_iter(volumes), [("cluster", 10 * GIB); 2]);
}

#[test]
fn a_single_disk_keeps_the_reserve_of_its_volume() {
    let mut site = Site::new([11, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let folder = rpc::Room { path: "V1/disk".into(), volume: "V1".into(), ..room("V1", 11) };
    site.facts.rooms.get_mut("hv1").expect("it answers").folders.push(folder);

    let state = &site.world.state;
    let point = state.points.get(&point).expect("committed");
    let scope = &BTreeSet::new();
    let inputs = PlanInputs { state, live: &site.live, facts: &site.facts, scope, now_ms: 0 };
    let mut restore = Restore::copy(point.id, point.manifest, "hv1".into(), "vm1".into());
    restore.folder = "V1/disk".into();

    let mut space_for = |measured_gib: Option<u64>| {
        let facts = measured_gib.map(|gib| PointFacts {
            disks: vec![rpc::DiskPlace {
                disk_id: "disk 0".into(),
                slot: "0".into(),
                needed_bytes: gib * GIB,
                ..rpc::DiskPlace::default()
            }],
            ..PointFacts::default()
        });
        place_single_disk(inputs, &mut restore, &point.disks[0], facts.as_ref())
    };
    assert_eq!(space_for(None), DiskSpace::NeedsMeasuring);
    assert_eq!(space_for(Some(9)), DiskSpace::Granted);
    assert!(matches!(space_for(Some(10)), DiskSpace::Refused(_)));
}

#[test]
fn a_repeated_replacement_skips_a_vm_only_until_the_request_is_finished() {
    let mut site = Site::new([100, 100]);
    let (first_vm, first_point) = site.vm(1, &["V1"]);
    let (second_vm, second_point) = site.vm(2, &["V1"]);
    let points = [first_point, second_point];
    let mut wishes = RestoreWishes { selection: Selection::GroupMember, ..in_place() };
    wishes.options.keep_guid = true;
    let steps =
        |site: &Site| Vec::from_iter(site.plan_all(&points, &wishes).vms.iter().map(|vm| vm.step));

    let interrupted = site.plan_all(&points, &wishes);
    let first_job = site.complete(&interrupted.vms[0], None, &first_vm);
    assert_eq!(steps(&site), [Step::There(Some(first_job)), Step::Restore]);

    site.world.now += RESUME_WINDOW_MS;
    assert_eq!(steps(&site), [Step::Restore; 2], "it is too late to be the same request");
    site.world.now -= RESUME_WINDOW_MS;

    let resumed = site.plan_all(&points, &wishes);
    site.complete(&resumed.vms[1], resumed.resumed_run, &second_vm);
    assert_eq!(steps(&site), [Step::Restore; 2], "this is a second rollback");
}

#[test]
fn the_copy_of_another_point_never_counts_as_done() {
    let mut site = Site::new([100, 100]);
    let (vm, older_point) = site.vm(1, &["V1"]);
    let newer_point = site.back_up(&vm, 1);
    let wishes = RestoreWishes { selection: Selection::ListedWithPoint, ..copy_named("vm2") };

    let planned = site.plan(newer_point, &wishes);
    let copy = site.world.vm(2, &planned.host);
    let job = site.complete(&planned, None, &copy);

    assert_eq!(site.plan(newer_point, &wishes).step, Step::There(Some(job)));
    assert_eq!(site.plan(older_point, &wishes).step, Step::Blocked);

    let mut started = wishes.clone();
    started.options.power_on = true;
    let obstacles = site.plan(newer_point, &started).findings.obstacles.concat();
    assert!(obstacles.contains("but without --power-on"), "{obstacles}");
}

#[test]
fn a_copy_that_starts_on_the_network_of_its_running_original_gets_a_warning() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let mut wishes = copy_named("twin");
    let warnings =
        |site: &Site, wishes: &RestoreWishes| site.plan(point, wishes).findings.warnings.concat();

    assert_eq!(warnings(&site, &wishes), "", "it stays off");

    wishes.options.power_on = true;
    assert!(warnings(&site, &wishes).contains("--disconnect"));
    assert_eq!(site.plan(point, &wishes).question, Some(PointQuestion::Network));

    wishes.options.disconnect = true;
    assert_eq!(warnings(&site, &wishes), "");

    wishes.options.disconnect = false;
    let on_other_switches = PointFacts { keeps_a_switch: Some(false), ..PointFacts::default() };
    site.facts.points.insert((point, "twin".into()), on_other_switches);
    assert_eq!(warnings(&site, &wishes), "");
}

#[test]
fn the_host_is_told_the_guid_of_the_vm_to_replace_unless_that_gets_another_name() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let replace =
        |wishes: &RestoreWishes| site.plan(point, wishes).restore.expect("planned").options.replace;

    let mut wishes = in_place();
    assert_eq!(replace(&wishes), vm.guid.to_string());
    wishes.options.keep_guid = true;
    assert_eq!(replace(&wishes), vm.guid.to_string());
    wishes.name = Some("other".into());
    assert_eq!(replace(&wishes), "");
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
    let on_sibling = |wishes| RestoreWishes { hosts: vec!["hv2".into()], ..wishes };

    for wishes in [RestoreWishes::plain(), in_place()] {
        let findings = site.plan(point, &on_sibling(wishes)).findings;
        assert!(findings.obstacles.concat().contains("without --to-host"), "{findings:?}");
        assert!(findings.warnings.is_empty(), "{findings:?}");
    }
    assert_eq!(site.plan(point, &on_sibling(copy_named("drill"))).step, Step::Restore);
}

#[test]
fn a_copy_that_keeps_the_guid_in_another_cluster_is_called_a_duplicate() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    site.world.state.hosts.get_mut("hv2").expect("known").realm = "west".into();
    let mut wishes = RestoreWishes { hosts: vec!["hv2".into()], ..RestoreWishes::plain() };
    wishes.options.keep_guid = true;

    assert!(site.plan(point, &wishes).findings.warnings.concat().contains("duplicate"));
}

#[test]
fn replacing_the_copy_from_a_drill_recovers_a_vm_whose_host_is_unreachable() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let copy = site.world.vm(2, "hv2");
    site.world.apply(Change::VmSeen(Box::new(sighting(&copy, "vm1"))));
    let mut wishes = RestoreWishes { replace: Some(copy), ..RestoreWishes::plain() };
    wishes.options.power_on = true;

    let restore = site.plan(point, &wishes).restore.expect("planned");
    assert_eq!(restore.options.continues, Continuation::Nothing);

    site.live.attached.remove("hv1");
    let planned = site.plan(point, &wishes);
    let warnings = planned.findings.warnings.concat();
    assert!(warnings.contains("unreachable") && !warnings.contains("running VM"), "{warnings}");
    let workload = Continuation::Workload(site.world.state.workload_id(&vm));
    assert_eq!(planned.restore.expect("planned").options.continues, workload);
}

#[test]
fn a_lost_vm_that_fits_on_no_single_volume_is_spread_over_several() {
    let mut site = Site::new([15, 14]);
    let (vm, point) = site.vm(1, &["V1", "V2"]);
    site.world.apply(Change::VmGone { vm });
    let draft = site.plan(point, &RestoreWishes::plain());

    site.measure(&draft, 5);
    assert_eq!(volumes_of(&site.plan(point, &RestoreWishes::plain())), ["V1", "V1"]);

    site.measure(&draft, 10);
    let planned = site.plan(point, &RestoreWishes::plain());
    assert_eq!((planned.step, volumes_of(&planned)), (Step::Restore, vec!["V1", "V2"]));
}

fn group_in_place() -> RestoreWishes {
    let mut wishes = RestoreWishes { selection: Selection::GroupMember, ..in_place() };
    wishes.options.keep_guid = true;
    wishes
}

#[test]
fn a_repeated_replacement_spares_a_restored_vm_that_was_backed_up_or_renamed_since() {
    let mut site = Site::new([100, 100]);
    let (restored_vm, old_point) = site.vm(1, &["V1"]);
    let (missing_vm, missing_point) = site.vm(2, &["V1"]);
    let wishes = group_in_place();
    let interrupted = site.plan_all(&[old_point, missing_point], &wishes);
    site.complete(&interrupted.vms[0], None, &restored_vm);

    site.world.now += 60_000;
    let points = [site.back_up(&restored_vm, 1), missing_point];
    let steps =
        |site: &Site| Vec::from_iter(site.plan_all(&points, &wishes).vms.iter().map(|vm| vm.step));
    assert_eq!(steps(&site), [Step::There(None), Step::Restore]);

    site.world.apply(Change::VmSeen(Box::new(sighting(&restored_vm, "renamed"))));
    assert_eq!(steps(&site), [Step::There(None), Step::Restore]);

    let resumed = site.plan_all(&points, &wishes);
    site.complete(&resumed.vms[1], resumed.resumed_run, &missing_vm);
    assert_eq!(steps(&site), [Step::Restore; 2], "this is a second rollback");
}

#[test]
fn a_replacement_of_other_vms_does_not_finish_an_earlier_one() {
    let mut site = Site::new([100, 100]);
    let [first, second, third] = [1, 2, 3].map(|number| site.vm(number, &["V1"]));
    let wishes = group_in_place();
    let earlier = site.plan_all(&[first.1, second.1], &wishes);
    let run = site.complete(&earlier.vms[0], None, &first.0);
    site.start(&earlier.vms[1], Some(run));

    let other = site.plan_all(&[first.1, third.1], &wishes);
    assert_eq!((other.vms[0].step, other.vms[1].step), (Step::Blocked, Step::Restore));
    assert_eq!(other.resumed_run, None);

    site.complete(&other.vms[1], None, &third.0);
    let repeated = site.plan_all(&[first.1, third.1], &wishes);
    assert!(repeated.vms[0].findings.obstacles.concat().contains("restore it alone"));
}

#[test]
fn a_copy_in_another_folder_or_under_another_name_does_not_count_as_done() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let wishes = RestoreWishes { selection: Selection::Listed, ..copy_named("vm2") };
    let planned = site.plan(point, &wishes);
    let copy = site.world.vm(2, &planned.host);
    site.complete(&planned, None, &copy);

    let elsewhere = RestoreWishes { folder: "V2/copy".into(), ..wishes.clone() };
    assert!(site.plan(point, &elsewhere).findings.obstacles.concat().contains("another folder"));

    site.world.apply(Change::VmSeen(Box::new(sighting(&copy, "renamed"))));
    assert_eq!(site.plan(point, &wishes).step, Step::Restore);
}

#[test]
fn a_vm_that_replaces_a_copy_without_a_role_is_promised_none() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let copy = site.world.vm(2, "hv2");
    site.world.apply(Change::VmSeen(Box::new(sighting(&copy, "vm1"))));
    site.world.apply(Change::VmGone { vm });
    site.world.state.hosts.get_mut("hv2").expect("known").cluster_node = Some("hv2".into());
    site.world.state.vms.get_mut(&copy).expect("known").clustered = false;

    let mut wishes = RestoreWishes { replace: Some(copy), ..RestoreWishes::plain() };
    for (highly_available, role) in [(false, "none"), (true, "create")] {
        wishes.options.highly_available = highly_available;
        let planned = site.plan(point, &wishes);

        let shown = outline(&site.world.state, planned.restore.as_ref().expect("planned"));
        assert_eq!(shown.expect("an outline").cluster_role, role);
        let is_warned = planned.findings.warnings.concat().contains("--highly-available");
        assert_eq!(is_warned, !highly_available);
    }
}

#[test]
fn a_vm_on_a_silent_host_is_advised_to_go_to_another_one() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    site.live.attached.remove("hv1");

    let obstacles = site.plan(point, &RestoreWishes::plain()).findings.obstacles.concat();
    assert!(obstacles.contains("--to-host") && !obstacles.contains("--overwrite"), "{obstacles}");
}

#[test]
fn a_replacement_under_the_name_of_a_vm_on_another_host_gets_a_warning() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    site.world.vm(2, "hv2");
    let mut wishes = RestoreWishes { name: Some("vm2".into()), ..in_place() };
    wishes.options.keep_guid = true;

    let warnings = site.plan(point, &wishes).findings.warnings.concat();
    assert!(warnings.contains("Host hv2 has a VM named"), "{warnings}");
}
