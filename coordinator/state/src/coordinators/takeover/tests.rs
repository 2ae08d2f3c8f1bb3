use outrider_proto::ids::PointId;

use super::*;
use crate::Change;
use crate::retention::Hold;
use crate::testing::{World, key, keys};

fn begun() -> World {
    let mut world = World::new();
    world.apply(Change::CreateKeys(Box::new(keys())));
    world
}

fn backed_up(world: &mut World, vm: u8) -> PointId {
    let vm = world.vm(vm, "hv1");
    let (job, epoch) = world.leased(&vm, "hv1");
    let Outcome::Committed(point) = world.commit(job, epoch) else { panic!("not committed") };
    point
}

fn hold(world: &mut World, point: PointId, at_ms: u64) {
    world
        .state
        .retention
        .holds
        .insert(point, Hold { by: "ann".into(), why: String::new(), at_ms, former_copy: None });
}

fn run(world: &mut World, steps: impl IntoIterator<Item = TakeoverStep>) -> Outcome {
    let apply = |_, step| world.apply(Change::Takeover(Box::new(step)));
    steps.into_iter().fold(Outcome::Done, apply)
}

const POSITION: BackupPosition = BackupPosition { generation: 0, term: 4, index: 90 };

#[test]
fn a_newer_backup_replaces_the_state_but_for_the_coordinators_and_later_holds() {
    let mut newer = begun();
    let (released, held) = (backed_up(&mut newer, 1), backed_up(&mut newer, 2));
    let mut own = World { state: newer.state.clone(), now: 9000 };
    // Several parts, and characters of several bytes at their borders.
    let group = newer.group_with(&"数".repeat(PART_BYTES), &key(1));
    newer.state.storage.layout.epoch = LayoutEpoch(4);
    newer.state.recover(0, 5000, 9000);
    hold(&mut own, released, 2000);
    hold(&mut own, held, 8000);
    own.storage("s2", 8);
    own.state.generation = 77;
    own.state.advertised.insert(3, "c3:9801".into());

    let parts = TakeoverStep::parts(&newer.state);
    let replace = TakeoverStep::Replace { position: POSITION };
    let before = own.state.clone();
    let cut_short = run(&mut own, [parts[0].clone(), replace.clone()]);
    assert!(matches!(cut_short, Outcome::Superseded(_)) && own.state == before, "{cut_short:?}");
    run(&mut own, parts[..2].to_vec());
    assert_eq!(run(&mut own, parts.into_iter().chain([replace])), Outcome::Done);

    let state = own.state;
    assert!(state.groups.contains_key(&group) && state.is_unconfirmed());
    assert_eq!(state.storage.layout, newer.state.storage.layout);
    assert_eq!(state.storage.nodes["s2"].incarnation.0, 8);
    assert_eq!((state.generation, state.advertised.len()), (77, 1));
    assert_eq!(state.retention.holds.keys().collect::<Vec<_>>(), [&held]);
    assert!(state.state_backups.floor == POSITION && state.state_backups.staged.is_empty());
}

#[test]
fn a_merge_adds_keys_points_and_holds_and_makes_the_other_replicas_sources() {
    let (mut own, mut other) = (begun(), begun());
    let (mine, theirs) = (backed_up(&mut own, 1), backed_up(&mut other, 2));
    hold(&mut other, theirs, 1);
    other.apply(Change::BeginStateBackup { writer: 2 });
    other.storage("s4", 1);
    let layout = &mut other.state.storage.layout;
    layout.nodes.push("s4".into());
    (layout.epoch, layout.pgs[2]) = (LayoutEpoch(6), vec![3, 1, 2]);

    let merge = TakeoverStep::Merge { position: POSITION };
    run(&mut own, TakeoverStep::parts(&other.state).into_iter().chain([merge]));

    let state = own.state;
    let their_domain = other.state.keys.as_ref().expect("keys").default_domain;
    assert!(state.has_domain(&their_domain) && state.is_unconfirmed());
    let domain = |point| state.points.get(&point).expect("listed").domain;
    assert_eq!((domain(mine), domain(theirs)), (None, Some(their_domain)));
    assert!(state.retention.holds.contains_key(&theirs));
    assert!(state.state_backups.includes(other.state.state_backups.latest.expect("begun")));
    let layout = state.storage.layout();
    assert_eq!((layout.epoch, layout.nodes.len()), (LayoutEpoch(7), 4));
    let [moved] = &layout.moves[..] else { panic!("{:?}", layout.moves) };
    assert_eq!((moved.pg.0, &moved.to[..]), (2, &[0, 1, 2][..]));
    assert_eq!((&moved.sources[0].nodes[..], moved.sources[0].enough), (&[3, 1, 2][..], 2));
}

#[test]
fn under_an_unknown_layout_every_storage_node_is_a_source() {
    let mut own = begun();
    own.storage("s4", 1);
    let missed = MissedChanges { layout: Some(LayoutEpoch(9)), ..MissedChanges::default() };
    run(&mut own, [TakeoverStep::Missed(missed)]);
    let layout = own.state.storage.layout();
    assert!(own.state.is_unconfirmed());
    assert_eq!((layout.epoch, layout.moves.len()), (LayoutEpoch(10), layout.pgs.len()));
    assert!(layout.moves.iter().all(|m| m.sources[0].enough == 4));
}
