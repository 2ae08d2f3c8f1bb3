//! Simulates layout changes with storage nodes that fail, return and receive updates late, and
//! tracks where each chunk is.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::NodeIncarnation;
use outrider_proto::layout::StorageNode;
use outrider_state::storage::desired_layout::{LayoutChange, LayoutRefusal};
use outrider_state::{Change, Command, Outcome, State};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

use super::*;
use crate::settings::StorageConfig;

const PGS: u16 = 8;

/// The simulated storage nodes, and the committed chunks with their PGs.
struct World {
    state: State,
    alive: BTreeSet<String>,
    holds: BTreeMap<String, BTreeSet<u32>>,
    /// The layout that was last sent to each node.
    reported: BTreeMap<String, StoredLayout>,
    reports: ProgressByNode,
    committed: BTreeMap<u32, u16>,
}

fn node(name: &str) -> StorageNode {
    StorageNode {
        name: name.to_owned(),
        addresses: vec!["127.0.0.1:1".to_owned()],
        zone: name.to_owned(),
        capacity_bytes: 1 << 40,
        receipt_key: name.as_bytes().to_vec(),
        incarnation: NodeIncarnation(1),
        online: false,
    }
}

impl World {
    fn new(count: u16, copies: u8, durable: u8) -> Self {
        let mut world = Self {
            state: State::default(),
            alive: BTreeSet::new(),
            holds: BTreeMap::new(),
            reported: BTreeMap::new(),
            reports: ProgressByNode::new(),
            committed: BTreeMap::new(),
        };
        for n in 1..=count {
            world.start(&format!("s{n}"));
        }
        let wanted = StorageConfig {
            nodes: count,
            pg_count: PGS,
            replicas: copies,
            min_durable: durable,
            ..StorageConfig::default()
        };
        let first = crate::layout::plan(&world.state.storage, &wanted).expect("enough nodes");
        assert_eq!(world.apply(Change::SetLayout(Box::new(first))), Outcome::Done);
        world
    }

    fn start(&mut self, name: &str) {
        self.apply(Change::StorageSeen(Box::new(node(name))));
        self.alive.insert(name.to_owned());
        self.holds.entry(name.to_owned()).or_default();
    }

    fn apply(&mut self, change: Change) -> Outcome {
        self.state.apply(Command { at_ms: 1, change })
    }

    fn wish(&mut self, change: LayoutChange) -> Result<(), LayoutRefusal> {
        match self.apply(Change::Layout(Box::new(change))) {
            Outcome::Refused(outrider_state::Refusal::Layout(why)) => Err(why),
            outcome => {
                assert_eq!(outcome, Outcome::Done);
                Ok(())
            }
        }
    }

    fn slots(&self) -> &StoredLayout {
        &self.state.storage.layout
    }

    fn keepers(&self, pg: u16) -> Vec<String> {
        let slots = self.slots();
        slots.pgs[usize::from(pg)].iter().map(|n| slots.nodes[usize::from(*n)].clone()).collect()
    }

    /// Commits a chunk if enough of its replicas are alive, and only on the minimum number.
    fn commit(&mut self, rng: &mut StdRng) {
        let pg = rng.random_range(0..PGS);
        let durable = usize::from(self.slots().min_durable);
        let keepers: Vec<String> =
            self.keepers(pg).into_iter().filter(|n| self.alive.contains(n)).collect();
        if keepers.len() < durable {
            return;
        }
        let id = self.committed.len() as u32;
        for name in keepers.sample(rng, durable) {
            self.holds.get_mut(name).expect("known").insert(id);
        }
        self.committed.insert(id, pg);
    }

    /// Sends the current layout to a node. It may have changed by the time the node compares.
    fn tell(&mut self, name: &str) {
        self.reported.insert(name.to_owned(), self.slots().clone());
    }

    /// Lets a node compare itself once with the sources of a PG that moves.
    fn look(&mut self, name: &str, rng: &mut StdRng) {
        let Some(slots) = self.reported.get(name).cloned() else { return };
        let Some(me) = slots.place(name) else { return };
        let report = self.reports.entry(name.to_owned()).or_default();
        report.epoch = slots.epoch;
        report.names = slots.epoch;
        let Some(m) = slots.moves.iter().filter(|m| m.to.contains(&me)).choose(rng) else { return };
        let mut asked = BTreeSet::from([me]);
        for place in m.sources.iter().flat_map(|s| &s.nodes).filter(|place| **place != me) {
            let peer = &slots.nodes[usize::from(*place)];
            if self.alive.contains(peer) {
                let given: Vec<u32> = self.holds[peer]
                    .iter()
                    .filter(|id| self.committed[*id] == m.pg.0)
                    .copied()
                    .collect();
                self.holds.get_mut(name).expect("known").extend(given);
                asked.insert(*place);
            }
        }
        let whole = m
            .sources
            .iter()
            .all(|s| s.nodes.iter().filter(|n| asked.contains(n)).count() >= usize::from(s.enough));
        if whole {
            self.reports.get_mut(name).expect("there").compared.insert(m.pg, slots.epoch);
        }
    }

    /// Lets the leader take a step if one is possible. Nodes that know of it drop data that is kept
    /// elsewhere.
    fn step(&mut self, due: bool) -> bool {
        let Some(next) = next(&self.state.storage, &self.reports, due) else { return false };
        assert_eq!(
            self.apply(Change::Layout(Box::new(LayoutChange::Set(Box::new(next))))),
            Outcome::Done
        );
        true
    }

    /// Removes old replicas when nothing moves, as a garbage collection does.
    fn collect(&mut self) {
        if !self.slots().moves.is_empty() {
            return;
        }
        for name in self.slots().nodes.clone() {
            let keeps: BTreeSet<u16> =
                (0..PGS).filter(|pg| self.keepers(*pg).contains(&name)).collect();
            let committed = &self.committed;
            self.holds.get_mut(&name).expect("known").retain(|id| keeps.contains(&committed[id]));
        }
    }

    /// Checks that each committed chunk survives the loss of one node fewer than the durable
    /// number.
    fn check(&self, what: &str) {
        let slots = self.slots();
        for (id, pg) in &self.committed {
            let m = slots.moves.iter().find(|m| m.pg.0 == *pg);
            let mut places: BTreeSet<u16> = slots.pgs[usize::from(*pg)].iter().copied().collect();
            places.extend(m.iter().flat_map(|m| &m.sources).flat_map(|s| &s.nodes));
            let holders = places
                .iter()
                .filter(|place| self.holds[&slots.nodes[usize::from(**place)]].contains(id));
            let least = if m.is_some() { 1 } else { usize::from(slots.min_durable) };
            assert!(
                holders.count() >= least,
                "{what}: chunk {id} of group {pg} is on too few replicas: {slots:?}"
            );
        }
    }

    /// Revives all nodes, and updates them until nothing changes.
    fn settle(&mut self, rng: &mut StdRng) {
        for _ in 0..400 {
            for name in self.alive.clone() {
                self.tell(&name);
                for _ in 0..PGS {
                    self.look(&name, rng);
                }
            }
            let stepped = self.step(true);
            self.check("settling");
            if !stepped && self.slots().moves.is_empty() {
                return;
            }
        }
        panic!("it never settles: {:?} {:?}", self.slots(), self.reports);
    }
}

#[test]
fn nothing_committed_is_lost_on_any_way_of_the_layout() {
    for seed in 0..60 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = World::new(3, 2, 2);
        for n in 4..=6 {
            world.start(&format!("s{n}"));
        }
        for round in 0..300 {
            let name = format!("s{}", rng.random_range(1..=6));
            match rng.random_range(0..40) {
                0 => drop(world.wish(LayoutChange::Apply { copies: None })),
                1 => drop(world.wish(LayoutChange::Apply { copies: Some((3, 2)) })),
                2 => drop(world.wish(LayoutChange::Drain { node: name, leaving: true })),
                3 => drop(world.wish(LayoutChange::Drain { node: name, leaving: false })),
                4 if world.alive.len() == 6 => {
                    world.alive.remove(&name);
                    world.reports.remove(&name);
                    let _ = world.wish(LayoutChange::Away { node: name, away: true });
                }
                5 if !world.alive.contains(&name) => {
                    world.start(&name);
                    let _ = world.wish(LayoutChange::Away { node: name, away: false });
                }
                6..=15 => world.commit(&mut rng),
                16..=20 => world.tell(&name),
                21..=33 if world.alive.contains(&name) => world.look(&name, &mut rng),
                34 => world.collect(),
                _ => drop(world.step(rng.random())),
            }
            world.check(&format!("seed {seed}, round {round}"));
        }
        for n in 1..=6 {
            let name = format!("s{n}");
            if !world.alive.contains(&name) {
                world.start(&name);
                let _ = world.wish(LayoutChange::Away { node: name, away: false });
            }
        }
        world.settle(&mut rng);
        world.collect();
        world.check(&format!("seed {seed}, at the end"));
        let copies = usize::from(world.state.storage.replicas().0);
        assert!(world.slots().pgs.iter().all(|row| row.len() == copies), "seed {seed}");
    }
}

#[test]
fn one_node_grows_to_three_with_more_replicas() {
    let mut rng = StdRng::seed_from_u64(7);
    let mut world = World::new(1, 1, 1);
    (0..40).for_each(|_| world.commit(&mut rng));
    assert!(world.wish(LayoutChange::Apply { copies: Some((3, 2)) }).is_err(), "one node only");
    world.start("s2");
    world.start("s3");
    world.wish(LayoutChange::Apply { copies: Some((3, 2)) }).expect("three nodes");
    assert!(world.step(false));
    assert_eq!((world.slots().min_durable, world.keepers(0)), (1, vec!["s1".to_owned()]));
    (0..40).for_each(|_| world.commit(&mut rng));
    world.settle(&mut rng);
    assert_eq!((world.slots().min_durable, world.slots().replicas), (2, 3));
    for name in ["s1", "s2", "s3"] {
        assert_eq!(world.holds[name].len(), world.committed.len(), "{name} has everything");
    }
}

#[test]
fn nodes_leave_only_when_others_have_what_they_had() {
    let mut rng = StdRng::seed_from_u64(8);
    let mut world = World::new(3, 2, 2);
    (0..60).for_each(|_| world.commit(&mut rng));
    let keeps =
        world.wish(LayoutChange::Remove { node: "s1".into(), force: false, lose_data: false });
    assert!(matches!(keeps, Err(LayoutRefusal::StillKeeps { .. })), "{keeps:?}");
    let unknown = world.wish(LayoutChange::Drain { node: "s9".into(), leaving: true });
    assert_eq!(unknown, Err(LayoutRefusal::Unknown("s9".into())));
    world.wish(LayoutChange::Drain { node: "s1".into(), leaving: true }).expect("two are left");
    let more = world.wish(LayoutChange::Drain { node: "s2".into(), leaving: true });
    assert!(matches!(more, Err(LayoutRefusal::TooFewNodes { .. })), "{more:?}");
    world.settle(&mut rng);
    assert_eq!(world.slots().nodes, ["s2", "s3"]);
    let gone = LayoutChange::Remove { node: "s1".into(), force: false, lose_data: false };
    world.wish(gone.clone()).expect("it keeps nothing");
    assert_eq!(world.wish(gone), Err(LayoutRefusal::RemovedAlready("s1".into())));
    let again = world.apply(Change::StorageSeen(Box::new(node("s1"))));
    assert!(matches!(again, Outcome::Refused(_)), "the same process stays out");
    let lost =
        world.wish(LayoutChange::Remove { node: "s2".into(), force: true, lose_data: false });
    assert!(matches!(lost, Err(LayoutRefusal::TooFewNodes { .. })), "{lost:?}");
}

#[test]
fn a_state_from_before_a_change_catches_up_with_the_storage_nodes() {
    let mut world = World::new(2, 2, 2);
    let found = Change::Layout(Box::new(LayoutChange::Overtake { epoch: LayoutEpoch(9) }));
    assert_eq!(world.apply(found), Outcome::Done);
    assert_eq!(world.slots().epoch, LayoutEpoch(10));
    assert!(!world.state.storage.layout().is_as_under(PgId(0), LayoutEpoch(9)));
}

#[test]
fn min_durable_alone_rises_once_all_replicas_run_and_earlier_data_is_copied() {
    let mut world = World::new(2, 2, 1);
    world.wish(LayoutChange::Apply { copies: Some((2, 2)) }).expect("accepted");
    for (node, min_durable) in [("s1", 1), ("s2", 2)] {
        world.reports.insert(node.into(), LayoutProgress::default());
        while let Some(step) = next(&world.state.storage, &world.reports, true) {
            world.wish(LayoutChange::Set(Box::new(step))).expect("applied");
        }
        assert_eq!(world.slots().min_durable, min_durable);
    }
    let needed: Vec<_> = world.slots().moves.iter().map(|m| m.sources[0].enough).collect();
    assert_eq!(needed, [2; PGS as usize]);
}
