use std::path::Path;

use outrider_proto::ids::{ChunkId, JobId};
use outrider_proto::rpc::{StandbyOperation, StandbyPhase};

use crate::jobs::{Restore, RestorePurpose, Work};
use crate::levels::{FLOOR, LEVEL};
use crate::standby::{Operation, StandbyChange, Step};
use crate::testing::{World, backed_up, key};
use crate::{Change, Outcome, Refusal};

/// How often a text occurs in the files below a folder, outside this module and the tests.
fn count_in_live_code(folder: &Path, text: &str) -> usize {
    let mut count = 0;

    for entry in std::fs::read_dir(folder).expect("a folder of sources") {
        let path = entry.expect("an entry").path();
        if path.file_stem().is_some_and(|name| name == "replay" || name == "tests") {
            continue;
        }

        count += if path.is_dir() {
            count_in_live_code(&path, text)
        } else {
            std::fs::read_to_string(&path).expect("a source file").matches(text).count()
        };
    }
    count
}

#[test]
fn live_code_gets_no_further_old_rule_and_no_test_of_the_level() {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");

    assert_eq!(count_in_live_code(&sources, ".replays("), 16);
    assert_eq!(count_in_live_code(&sources, ".is_replaying("), 1);
    assert_eq!(count_in_live_code(&sources, "members.level"), 3);
}

fn with_standby(level: u32) -> World {
    let mut world = World::at_level(level);
    backed_up(&mut world, 1, "hv1");

    let add = StandbyChange::Add { vm: key(1), host: "hv2".to_owned() };
    world.apply(Change::Standby(Box::new(add)));
    world.state.standbys.vms[&key(1)].report.phase = StandbyPhase::Ready.into();
    world
}

/// The command of a leader that checks the standby before an unplanned failover.
fn begin_with_other_steps(world: &World) -> Change {
    let operation = Operation::new(JobId::random(), StandbyOperation::UnplannedFailover, None);
    let mut change = StandbyChange::begin(vec![(key(1), operation)], &world.state);

    if let StandbyChange::Begin(operations) = &mut change {
        operations[0].1.steps.push_front(Step::CheckStandby);
    }
    Change::Standby(Box::new(change))
}

#[test]
fn a_switch_has_the_steps_of_its_entry_unless_members_may_derive_them() {
    let cases = [(LEVEL, vec![Step::CheckStandby, Step::Activate]), (FLOOR, vec![Step::Activate])];

    for (level, steps) in cases {
        let mut world = with_standby(level);

        assert_eq!(world.apply(begin_with_other_steps(&world)), Outcome::Done);

        let operation = world.state.standbys.vms[&key(1)].operation.as_ref().expect("it has begun");
        assert_eq!(operation.steps, steps);
        assert_eq!(operation.planned_for, None);
    }
}

#[test]
fn steps_that_were_planned_for_other_facts_are_refused() {
    let mut world = with_standby(LEVEL);
    let begin = begin_with_other_steps(&world);
    let point = world.state.latest(&key(1)).map(|point| point.id);
    world.state.standbys.vms[&key(1)].to_verify = point;

    let Outcome::Refused(refusal) = world.apply(begin) else { panic!("it has begun") };

    assert!(refusal.to_string().contains("try again"), "{refusal}");
    assert_eq!(world.state.standbys.vms[&key(1)].operation, None);
}

/// A restore that replaces VM 1, whose host `hv1` has an agent of this version.
fn restore_in_place(level: u32, agent_version: &str) -> (World, Work) {
    let mut world = World::at_level(level);
    let (vm, point) = backed_up(&mut world, 1, "hv1");
    world.state.hosts.get_mut("hv1").expect("attached").version = agent_version.to_owned();

    let mut restore = Restore::copy(point, ChunkId([3; 32]), "hv1".to_owned(), "vm1".to_owned());
    restore.options.overwrite = true;
    restore.options.purpose = Some(RestorePurpose::Replace(vm));
    (world, Work::Restore(Box::new(restore)))
}

#[test]
fn a_restore_cancels_a_running_backup_only_where_its_release_did() {
    let cases = [
        (12, "0.6.0", false),
        (FLOOR, "0.5.0", false),
        (FLOOR, "0.6.0", true),
        (LEVEL, "0.5.0", true),
    ];

    for (level, agent_version, is_cancelled) in cases {
        let (mut world, restore) = restore_in_place(level, agent_version);
        let (backup, _) = world.leased(&key(1), "hv1");

        let refusal = world.create(&key(1), restore).err();

        let backup = world.state.jobs.get(backup).expect("it is kept");
        let busy = Refusal::Busy { vm: key(1), job: backup.id };
        assert_eq!(refusal, (!is_cancelled).then_some(busy), "{level} {agent_version}");
        assert_eq!((backup.has_ended(), backup.is_urgent), (is_cancelled, false));
    }
}

#[test]
fn a_restore_follows_its_vm_from_a_dead_host_only_where_its_release_did() {
    let cases = [(FLOOR, "0.4.0", false), (FLOOR, "0.5.0", true), (LEVEL, "0.4.0", true)];

    for (level, agent_version, follows) in cases {
        let (mut world, restore) = restore_in_place(level, agent_version);
        let job = world.create(&key(1), restore).expect("it is created");
        let Outcome::Leased(epoch) = world.lease(job, "hv1") else { panic!("it is not leased") };
        world.apply(Change::HostDown { host: "hv1".to_owned() });
        world.apply(Change::SourcesClosed { job, epoch });
        world.place(&key(1), "hv2");

        let outcome = world.apply(Change::TakeOverRestore { job, host: "hv2".to_owned() });

        assert_eq!(outcome == Outcome::Done, follows, "{level} {agent_version}");
    }
}
