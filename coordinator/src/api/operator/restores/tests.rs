use std::collections::{BTreeMap, BTreeSet};

use outrider_api as api;
use outrider_control::restores::{self, HostFacts, PlanInputs};
use outrider_control::schedule::LeaderFacts;
use outrider_proto::ids::{GroupId, PointId, VmKey};
use outrider_proto::model::Capabilities;
use outrider_proto::rpc;
use outrider_proto::time::WEEK_MS;
use outrider_state::facts::DiskInfo;
use outrider_state::groups::change::GroupChange;
use outrider_state::groups::{BackupPolicy, Group};
use outrider_state::inventory::hosts::Host;
use outrider_state::jobs::AttemptReport;
use outrider_state::testing::{World, key, sighting};
use outrider_state::{Change, Outcome, State};

use super::*;
use crate::api::operator::names;

type Rooms = BTreeMap<String, rpc::RoomAnswer>;

/// A row of the answer, with what the planner has made of its VM.
#[derive(Debug)]
struct Row {
    step: Step,
    shown: api::PlannedRestore,
    planned: Option<PlannedVm>,
}

#[derive(Debug)]
struct Plan {
    vms: Vec<Row>,
    volumes: Vec<api::PlannedVolume>,
}

/// Takes a request through the same steps as a call does, with these answers of the hosts.
fn plan(
    state: &State,
    live: &LeaderFacts,
    rooms: &Rooms,
    request: &api::BulkRestoreRequest,
    now_ms: u64,
) -> Result<Plan, Status> {
    let request = RestoreCall::Many(request.clone(), None).resolve(state, live, now_ms)?;
    let facts = HostFacts { rooms: rooms.clone(), ..HostFacts::default() };
    let inputs = PlanInputs { state, live, facts: &facts, scope: &BTreeSet::new(), now_ms };
    let plan = restores::plan(inputs, &request.intents, request.unresolved.len());

    let mut vms = Vec::new();
    for vm in plan.vms {
        vms.push(Row { step: vm.step, shown: answers::row(state, &vm, &[]), planned: Some(vm) });
    }
    for shown in request.unresolved.into_iter().chain(request.left_out) {
        let step = if shown.obstacles.is_empty() { Step::There(None) } else { Step::Blocked };
        vms.push(Row { step, shown, planned: None });
    }

    vms.sort_by_key(|row| (row.shown.order.unwrap_or(u32::MAX), row.shown.name.clone()));
    Ok(Plan { vms, volumes: plan.volumes })
}

/// Creates the job of a row.
fn start(w: &mut World, row: &Row) -> JobId {
    let planned = row.planned.as_ref().expect("it has an intent");
    let job = planned.job(None, &RandomIds).expect("it can start");

    let id = job.id;
    w.apply(Change::CreateJob(Box::new(job)));
    id
}

const GIB: u64 = 1 << 30;

/// A VM with a recovery point whose disk holds this much.
fn backed_up(w: &mut World, n: u8, host: &str, gib: u64) -> (VmKey, PointId) {
    let vm = w.vm(n, host);
    let point = back_up(w, &vm, host, gib);
    (vm, point)
}

fn back_up(w: &mut World, vm: &VmKey, host: &str, gib: u64) -> PointId {
    let (job, epoch) = w.leased(vm, host);
    let mut proposal = w.proposal(job, epoch);
    let disk = DiskInfo { id: "d".into(), size_bytes: 4 * gib * GIB, slot: "0".into() };
    proposal.disks = vec![disk];
    proposal.stats.changed_bytes = gib * GIB;
    let outcome = w.apply(Change::Commit(Box::new(proposal)));
    let Outcome::Committed(point) = outcome else { panic!("{outcome:?}") };
    w.finish(job, epoch, true, None);
    w.apply(Change::SourcesClosed { job, epoch });
    point
}

fn live(hosts: &[&str]) -> LeaderFacts {
    LeaderFacts {
        attached: hosts.iter().map(|h| ((*h).to_owned(), 1)).collect(),
        ..LeaderFacts::default()
    }
}

/// Each host lists the cluster's volume with this much free space, and these folders.
fn rooms(hosts: &[&str], gib: u64, folders: &[rpc::Room]) -> Rooms {
    let volume = rpc::Room { path: "V1".into(), free_bytes: gib * GIB, ..rpc::Room::default() };
    let answer =
        rpc::RoomAnswer { volumes: vec![volume], folders: folders.to_vec(), ..Default::default() };
    hosts.iter().map(|host| ((*host).to_owned(), answer.clone())).collect()
}

fn of_group() -> api::BulkRestoreRequest {
    api::BulkRestoreRequest { group: "all".into(), ..api::BulkRestoreRequest::default() }
}

fn group(w: &mut World) {
    let group = Group {
        patterns: vec!["*".into()],
        ..Group::new("all".into(), BackupPolicy::default(), 1)
    };
    let create = GroupChange::Create {
        id: GroupId::random(),
        group: Box::new(group),
        take: false,
        keys: None,
    };
    w.apply(Change::Group(Box::new(create)));
}

fn steps(plan: &Plan) -> Vec<(&str, Step)> {
    plan.vms.iter().map(|planned| (planned.shown.vm_name.as_str(), planned.step)).collect()
}

fn obstacle(plan: &Plan, vm: &str) -> String {
    let planned = plan.vms.iter().find(|planned| planned.shown.vm_name == vm).expect("planned");
    assert_eq!(planned.step, Step::Blocked, "{planned:?}");
    planned.shown.obstacles.join("\n")
}

#[test]
fn what_is_lost_is_restored_once_and_what_is_there_is_left_alone() {
    let mut w = World::new();
    backed_up(&mut w, 1, "hv1", 1);
    let (lost, _) = backed_up(&mut w, 2, "hv2", 20);
    backed_up(&mut w, 3, "hv3", 10);
    w.vm(4, "hv1");
    w.apply(Change::VmGone { vm: lost.clone() });
    w.apply(Change::HostDown { host: "hv3".into() });
    group(&mut w);
    let answering = ["hv1", "hv2"];
    let live = live(&answering);
    let rooms = rooms(&answering, 100, &[]);
    let planned = |w: &World| plan(&w.state, &live, &rooms, &of_group(), w.now).expect("a plan");
    let first = planned(&w);
    let there = Step::There(None);
    let expected = [("vm1", there), ("vm2", Step::Restore), ("vm3", Step::Restore), ("vm4", there)];
    assert_eq!(steps(&first), expected);
    let vm2 = &first.vms[1];
    let vm3 = &first.vms[2];
    assert_eq!((vm2.shown.volume.as_str(), vm2.shown.needed_bytes), ("V1", 20 * GIB));
    assert_ne!(vm2.shown.host, vm3.shown.host, "one for each host");
    assert!(vm3.shown.remarks.iter().any(|r| r.contains("hv3 is down")), "{vm3:?}");
    assert_eq!((first.volumes[0].needed_bytes, first.volumes[0].vms), (30 * GIB, 2));

    let id = start(&mut w, vm2);
    assert_eq!(steps(&planned(&w))[1], ("vm2", Step::UnderWay(id)));
    let host = vm2.shown.host.clone();
    let Outcome::Leased(epoch) = w.lease(id, &host) else { panic!("not leased") };
    let made = w.vm(9, &host);
    w.apply(Change::VmSeen(Box::new(sighting(&made, "vm2"))));
    let report = AttemptReport {
        data_safe: true,
        host_clean: true,
        restored_vm: Some(made),
        ..AttemptReport::default()
    };
    w.apply(Change::Finish { job: id, epoch, report: Box::new(report), retry_at_ms: None });
    let again = planned(&w);
    assert_eq!(steps(&again)[1], ("vm2", Step::There(Some(id))));
    assert_eq!(again.vms.len(), 4, "the new VM takes the place of the lost one: {again:?}");
}

#[test]
fn in_place_the_newest_good_point_comes_back_on_the_vms_own_host() {
    let mut w = World::new();
    let (vm, old) = backed_up(&mut w, 1, "hv2", 1);
    let before = w.now;
    let new = back_up(&mut w, &vm, "hv2", 1);
    let answering = ["hv1", "hv2"];
    let live = live(&answering);
    let rooms = rooms(&answering, 100, &[]);
    let mut request = api::BulkRestoreRequest {
        vms: vec![api::BulkRestoreVm { vm: "vm1".into(), ..api::BulkRestoreVm::default() }],
        options: api::RestoreRequest { overwrite: true, ..api::RestoreRequest::default() },
        ..api::BulkRestoreRequest::default()
    };
    let planned = |w: &World, request: &api::BulkRestoreRequest| {
        plan(&w.state, &live, &rooms, request, w.now).expect("a plan")
    };
    let point = |plan: &Plan| plan.vms[0].shown.point.as_ref().map(|p| p.point_id.clone());
    let newest = planned(&w, &request);
    assert_eq!((newest.vms[0].step, newest.vms[0].shown.host.as_str()), (Step::Restore, "hv2"));
    assert_eq!(
        (point(&newest), newest.vms[0].shown.replaces.as_str()),
        (Some(new.to_string()), "vm1")
    );
    request.before_unix_ms = before;
    assert_eq!(point(&planned(&w, &request)), Some(old.to_string()));
    request.before_unix_ms = 1;
    assert!(obstacle(&planned(&w, &request), "vm1").contains("later than the time"));

    // The VM may have been damaged again, so even the same point is not skipped.
    request.before_unix_ms = 0;
    let id = start(&mut w, &newest.vms[0]);
    assert_eq!(planned(&w, &request).vms[0].step, Step::UnderWay(id));
    let Outcome::Leased(epoch) = w.lease(id, "hv2") else { panic!("not leased") };
    let restored_vm = Some(vm);
    let report = AttemptReport {
        data_safe: true,
        host_clean: true,
        restored_vm,
        ..AttemptReport::default()
    };
    w.apply(Change::Finish { job: id, epoch, report: Box::new(report), retry_at_ms: None });
    assert!(obstacle(&planned(&w, &request), "vm1").contains("--again"), "it runs");
    request.options.again = true;
    assert_eq!(planned(&w, &request).vms[0].step, Step::Restore);
    request.before_unix_ms = before;
    assert_eq!(planned(&w, &request).vms[0].step, Step::Restore);
}

#[test]
fn each_thing_in_the_way_is_named_and_holds_up_no_other_vm() {
    let mut w = World::new();
    for (n, gib) in [(1, 1), (2, 80), (3, 30), (4, 1), (5, 1)] {
        let (vm, _) = backed_up(&mut w, n, "hv1", gib);
        w.apply(Change::VmGone { vm });
    }
    let answering = ["hv1", "hv2"];
    let occupied = rpc::Room { path: "/used".into(), occupied: true, ..rpc::Room::default() };
    let live = live(&answering);
    let rooms = rooms(&answering, 50, &[occupied]);
    let wanted = |vm: &str| api::BulkRestoreVm { vm: vm.into(), ..api::BulkRestoreVm::default() };
    let vms = vec![
        api::BulkRestoreVm { order: Some(1), delay_ms: 5, ..wanted("vm1") },
        wanted("vm2"),
        wanted("vm3"),
        api::BulkRestoreVm { folder: "/used".into(), ..wanted("vm4") },
        api::BulkRestoreVm { name: "vm3".into(), order: Some(2), ..wanted("vm5") },
        wanted("web"),
        api::BulkRestoreVm { host: "nowhere".into(), name: "x".into(), ..wanted("vm1") },
    ];
    let mut request = api::BulkRestoreRequest { vms, ..api::BulkRestoreRequest::default() };
    let planned = plan(&w.state, &live, &rooms, &request, w.now).expect("a plan");
    let first = &planned.vms[0];
    assert_eq!((first.shown.vm_name.as_str(), first.step), ("vm1", Step::Restore));
    let large = planned.vms.iter().find(|row| row.shown.vm_name == "vm2").expect("planned");
    assert_eq!(large.step, Step::Restore, "an estimate of its size stops no restore");
    assert!(large.shown.remarks.concat().contains("needs 80.0 GiB"), "{large:?}");
    assert!(obstacle(&planned, "vm3").contains("restored as \"vm3\""), "vm5 comes first");
    assert!(obstacle(&planned, "vm4").contains("not empty"));
    assert!(obstacle(&planned, "web").contains("vm list"));
    let elsewhere = planned.vms.iter().find(|planned| planned.shown.name == "x").expect("planned");
    assert!(elsewhere.shown.obstacles.join("").contains("\"nowhere\""), "{elsewhere:?}");

    // A name for all of them has to differ.
    let options =
        |name: &str| api::RestoreRequest { name: name.into(), ..api::RestoreRequest::default() };
    request.options = options("copy");
    let refused = plan(&w.state, &live, &rooms, &request, w.now).expect_err("one name for all");
    assert!(refused.message().contains("*-copy"), "{refused}");
    request.options = options("*-copy");
    let copies = plan(&w.state, &live, &rooms, &request, w.now).expect("a plan");
    assert!(copies.vms.iter().any(|planned| planned.shown.name == "vm2-copy"), "{copies:?}");
}

#[test]
fn a_test_on_demand_runs_once_beside_the_vm() {
    let mut w = World::new();
    backed_up(&mut w, 1, "hv2", 1);
    group(&mut w);
    let answering = ["hv1", "hv2"];
    let live = live(&answering);
    let rooms = rooms(&answering, 100, &[]);
    let request = api::BulkRestoreRequest { test: true, ..of_group() };
    let planned = |w: &World| plan(&w.state, &live, &rooms, &request, w.now).expect("a plan");
    let first = planned(&w);
    assert_eq!(steps(&first), [("vm1", Step::Restore)], "{first:?}");
    assert_eq!(first.vms[0].shown.host, "hv2", "where the VM runs");
    let id = start(&mut w, &first.vms[0]);
    assert_eq!(steps(&planned(&w)), [("vm1", Step::UnderWay(id))]);
    assert_eq!(key(1), w.state.jobs.get(id).expect("there").vm);
}

/// A VM called erp with a recovery point, a minute after all that came before.
fn erp(w: &mut World, n: u8, gib: u64) -> (VmKey, PointId) {
    w.now += 60_000;
    let vm = w.vm(n, "hv1");
    w.apply(Change::VmSeen(Box::new(sighting(&vm, "erp"))));
    let point = back_up(w, &vm, "hv1", gib);
    (vm, point)
}

/// The points that a request restores, and the number of VMs that are blocked.
fn outcome(w: &World, request: &api::BulkRestoreRequest) -> (Vec<String>, usize) {
    let live = live(&["hv1"]);
    let rooms = rooms(&["hv1"], 100, &[]);
    let plan = plan(&w.state, &live, &rooms, request, w.now).expect("a plan");
    let with = |step: Step| plan.vms.iter().filter(move |planned| planned.step == step);
    let points = with(Step::Restore).filter_map(|row| row.shown.point.as_ref());
    (points.map(|point| point.point_id.clone()).collect(), with(Step::Blocked).count())
}

#[test]
fn after_repeated_losses_a_group_brings_back_the_last_vm_of_a_name() {
    let mut w = World::new();
    group(&mut w);
    for (n, gib) in [(2, 20), (3, 1), (1, 5)] {
        let (vm, point) = erp(&mut w, n, gib);
        w.apply(Change::VmGone { vm });
        assert_eq!(outcome(&w, &of_group()), (vec![point.to_string()], 0), "loss of VM {n}");
    }
    let refused = names::point(&w.state, "", "erp").expect_err("three VMs");
    assert!(refused.to_string().contains("latest recovery point"), "{refused}");
}

#[test]
fn of_two_vms_that_shared_a_name_the_one_with_the_later_point_gets_it_and_the_other_is_blocked() {
    let mut w = World::new();
    group(&mut w);
    let (large, _) = erp(&mut w, 1, 20);
    let (small, later) = erp(&mut w, 2, 1);
    w.now += 60_000;
    w.apply(Change::VmGone { vm: large });
    w.apply(Change::VmGone { vm: small });
    assert_eq!(outcome(&w, &of_group()), (vec![later.to_string()], 1));
}

#[test]
fn a_member_that_a_vm_outside_the_group_has_replaced_is_blocked() {
    let mut w = World::new();
    let (old, _) = erp(&mut w, 1, 1);
    w.group_with("all", &old);
    w.apply(Change::VmGone { vm: old });
    let (new, _) = erp(&mut w, 2, 1);
    w.apply(Change::VmGone { vm: new });
    assert_eq!(outcome(&w, &of_group()), (Vec::new(), 1));
}

#[test]
fn a_request_has_a_limit() {
    let vms = vec![api::BulkRestoreVm::default(); crate::MAX_RESTORES + 1];
    let request = api::BulkRestoreRequest { vms, ..api::BulkRestoreRequest::default() };
    let refused = RestoreCall::Many(request, None)
        .resolve(&World::new().state, &live(&[]), 0)
        .expect_err("too many");
    assert!(refused.message().contains("at most 5000"), "{refused}");
}

#[test]
fn outside_its_realm_a_point_goes_to_its_own_hypervisor_before_one_that_converts_it() {
    let mut w = World::new();
    let (vm, _) = backed_up(&mut w, 1, "hv1", 1);
    w.state.vms.get_mut(&vm).expect("the VM").gone_since_ms = Some(w.now);
    for (name, restores) in
        [("a-other", &["x"][..]), ("b-converts", &["y", "hyperv"]), ("c-own", &["hyperv"])]
    {
        let restores: Vec<String> = restores.iter().map(|&name| name.into()).collect();
        let hypervisor = restores[0].clone();
        let capabilities = Some(Capabilities {
            lists_stopped_vms: true,
            shared_storage: false,
            restores,
            stable_disk_ids: false,
            features: Vec::new(),
        });
        let host =
            Host { realm: name.into(), hypervisor, capabilities, ..w.state.hosts["hv1"].clone() };
        w.state.hosts.insert(name.into(), host);
    }
    let request = api::BulkRestoreRequest {
        vms: vec![api::BulkRestoreVm { vm: "vm1".into(), ..api::BulkRestoreVm::default() }],
        ..api::BulkRestoreRequest::default()
    };
    let chosen = |hosts: &[&str]| {
        let planned = plan(&w.state, &live(hosts), &rooms(hosts, 100, &[]), &request, w.now);
        planned.expect("a plan").vms[0].shown.host.clone()
    };
    assert_eq!(chosen(&["a-other", "b-converts", "c-own"]), "c-own");
    assert_eq!(chosen(&["a-other", "b-converts"]), "b-converts");
    assert_eq!(chosen(&["a-other"]), "");
}

#[test]
fn the_name_of_a_lost_vm_does_not_pass_to_one_that_existed_beside_it() {
    let mut w = World::new();
    let (lost, _) = erp(&mut w, 1, 1);
    let (drill_copy, _) = erp(&mut w, 2, 1);
    w.apply(Change::VmGone { vm: lost.clone() });

    let refused = names::point(&w.state, "", "erp").expect_err("two VMs").to_string();
    assert!(refused.contains(&lost.to_string()), "{refused}");
    assert!(refused.contains(&drill_copy.to_string()), "{refused}");

    w.apply(Change::VmGone { vm: drill_copy });
    let (_, point_of_new_vm) = erp(&mut w, 3, 1);
    assert_eq!(names::point(&w.state, "", "erp").expect("it came later").id, point_of_new_vm);
}

#[test]
fn a_group_brings_back_its_lost_member_although_another_cluster_has_the_name() {
    let mut w = World::new();
    let (lost, point) = erp(&mut w, 1, 1);
    w.group_with("all", &lost);

    w.attach("west1", "west");
    let namesake = VmKey { realm: "west".into(), ..key(2) };
    w.apply(Change::VmSeen(Box::new(sighting(&namesake, "erp"))));
    w.place(&namesake, "west1");
    w.apply(Change::VmGone { vm: lost });

    let hosts = ["hv1", "west1"];
    let planned = plan(&w.state, &live(&hosts), &rooms(&hosts, 100, &[]), &of_group(), w.now);
    let row = planned.expect("a plan").vms.remove(0);
    assert_eq!((row.step, row.shown.host.as_str()), (Step::Restore, "hv1"));
    assert_eq!(row.shown.point.expect("chosen").point_id, point.to_string());
}

#[test]
fn a_request_whose_vm_contradicts_its_point_is_refused() {
    let mut w = World::new();
    let (own_vm, point) = erp(&mut w, 1, 1);
    let (other_vm, _) = erp(&mut w, 2, 1);
    let resolve = |vm: &VmKey| {
        let request = api::RestoreRequest {
            vm: vm.to_string(),
            point_id: point.to_string(),
            ..api::RestoreRequest::default()
        };
        RestoreCall::One(request, None).resolve(&w.state, &LeaderFacts::default(), w.now)
    };

    resolve(&own_vm).expect("they agree");
    let refusal = resolve(&other_vm).expect_err("the point is of another VM");
    assert!(refusal.message().contains("is not a point of"), "{refusal}");

    let vm = other_vm.to_string();
    let point_id = point.to_string();
    names::point(&w.state, &point_id, &vm).expect_err("disks and files are refused, too");
    let vms = vec![api::BulkRestoreVm { vm, point_id, ..api::BulkRestoreVm::default() }];
    let request = api::BulkRestoreRequest { vms, ..api::BulkRestoreRequest::default() };
    let planned = plan(&w.state, &live(&["hv1"]), &Rooms::new(), &request, w.now).expect("a plan");
    assert!(planned.vms[0].shown.obstacles.concat().contains("is not a point of"), "{planned:?}");
}

#[test]
fn a_name_replaces_no_vm_while_a_former_instance_runs_under_it() {
    let mut w = World::new();
    let (former, point) = erp(&mut w, 1, 1);
    w.apply(Change::VmGone { vm: former.clone() });

    let manifest = w.state.points.get(&point).expect("committed").manifest;
    let restore = outrider_state::jobs::Restore::copy(point, manifest, "hv1".into(), "erp".into());
    let work = outrider_state::jobs::Work::Restore(Box::new(restore));
    let job = w.create(&former, work).expect("created");
    let recovered = w.vm(2, "hv1");
    w.apply(Change::VmSeen(Box::new(sighting(&recovered, "erp"))));
    let restored_vm = Some(recovered.clone());
    let report =
        AttemptReport { data_safe: true, host_clean: true, restored_vm, ..Default::default() };
    outrider_state::testing::attempt(&mut w, job, report, None);

    let resolve = |w: &World, replace: String| {
        let request = api::RestoreRequest {
            vm: "erp".into(),
            overwrite: true,
            replace,
            ..Default::default()
        };
        RestoreCall::One(request, None).resolve(&w.state, &LeaderFacts::default(), w.now)
    };
    resolve(&w, String::new()).expect("only one runs");

    w.vm(1, "hv1");
    w.apply(Change::VmSeen(Box::new(sighting(&former, "erp"))));
    let refusal = resolve(&w, String::new()).expect_err("both run");
    assert!(refusal.message().contains("--replace"), "{refusal}");
    resolve(&w, recovered.to_string()).expect("the operator has chosen");

    let with_time = api::BulkRestoreRequest {
        vms: vec![api::BulkRestoreVm { vm: "erp".into(), ..Default::default() }],
        before_unix_ms: u64::MAX,
        options: api::RestoreRequest { overwrite: true, ..Default::default() },
        ..Default::default()
    };
    assert_eq!(outcome(&w, &with_time), (Vec::new(), 1));
}

#[test]
fn the_name_of_a_copy_without_points_is_refused_with_its_id_and_that_of_the_lost_vm() {
    let mut w = World::new();
    let (lost, _) = erp(&mut w, 1, 1);
    let copy = w.vm(2, "hv1");
    w.apply(Change::VmSeen(Box::new(sighting(&copy, "erp"))));
    w.apply(Change::VmGone { vm: lost.clone() });

    let refusal = names::point(&w.state, "", "erp").expect_err("it has no point").to_string();
    assert!([lost, copy].iter().all(|vm| refusal.contains(&vm.to_string())), "{refusal}");
}

#[test]
fn a_group_leaves_out_the_vms_that_were_deleted_earlier_but_never_all_of_them() {
    let mut w = World::new();
    let [deleted, lost] = [1, 2].map(|number| backed_up(&mut w, number, "hv1", 1).0);
    group(&mut w);
    w.apply(Change::VmGone { vm: deleted });
    w.now += 1000;
    let between_ms = w.now;
    w.now += 1000;
    w.apply(Change::VmGone { vm: lost });

    let states = |before_unix_ms, now_ms| {
        let request = api::BulkRestoreRequest { before_unix_ms, ..of_group() };
        let plan = plan(&w.state, &live(&["hv1"]), &rooms(&["hv1"], 100, &[]), &request, now_ms);
        Vec::from_iter(plan.expect("planned").vms.into_iter().map(|row| row.shown.state.as_str()))
    };
    assert_eq!(states(0, w.now), ["restore", "restore"]);
    assert_eq!(states(between_ms, w.now), ["left out", "restore"]);
    assert_eq!(states(0, between_ms + WEEK_MS), ["left out", "restore"]);
    assert_eq!(states(0, w.now + 2 * WEEK_MS), ["blocked", "blocked"]);
}

#[test]
fn going_back_before_a_change_replaces_no_vm_that_has_none_unless_a_time_is_given() {
    let mut w = World::new();
    let [attacked, _] = [1, 2].map(|number| backed_up(&mut w, number, "hv1", 1));
    back_up(&mut w, &attacked.0, "hv1", 1);
    w.state.changes.unusual.insert(attacked.1, Default::default());
    group(&mut w);

    let rows = |before_change, before_unix_ms| {
        let options = api::RestoreRequest { overwrite: true, ..Default::default() };
        let request =
            api::BulkRestoreRequest { before_change, before_unix_ms, options, ..of_group() };
        let plan = plan(&w.state, &live(&["hv1"]), &rooms(&["hv1"], 100, &[]), &request, w.now);
        Vec::from_iter(plan.expect("planned").vms.into_iter().map(|row| row.shown))
    };
    let states =
        |rows: &[api::PlannedRestore]| Vec::from_iter(rows.iter().map(|it| it.state.as_str()));

    assert_eq!(states(&rows(false, 0)), ["blocked", "restore"]);
    assert_eq!(states(&rows(true, w.now + 1)), ["restore", "restore"]);

    let repair = rows(true, 0);
    assert_eq!(states(&repair), ["restore", "left out"]);
    assert_eq!(repair[0].point.as_ref().expect("a point").point_id, attacked.1.to_string());
}
