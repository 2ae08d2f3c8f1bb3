//! A model of the garbage collection protocol that is small enough to try every order of steps. It
//! has two storage nodes, one page with one chunk below it, a recovery point, and backups. Points
//! are deleted, garbage is collected, storage nodes restart and lose what was not synced, data
//! moves to another node, and the coordinators are recovered from an old copy of their state.
//!
//! The leader of the model is the real one: [`GcController::transition`] makes its decisions. The storage
//! nodes follow the rules of `storage/src/gc.rs`. The rules can be switched off individually.
//! With all rules, no order of steps loses data. Each rule is needed: the model finds an order that
//! loses data otherwise.

mod storage;

use std::collections::HashSet;

use super::*;
use crate::settings::RetentionConfig;
use crate::time::Now;

/// The stored records: a chunk, and the page that refers to it.
const CHUNK: u8 = 1;
const PAGE: u8 = 2;
const BOTH: u8 = CHUNK | PAGE;
/// The recovery points: an existing one, and one for each backup.
const OLD: u8 = 1;
const POINTS: u8 = 3;

/// What may happen, and how often.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Budget {
    backups: u8,
    collections: u8,
    restarts: u8,
    /// Moves of the data to the other storage node. Without any, both nodes keep it.
    moves: u8,
    recoveries: u8,
    /// Whether records have to be synced, and are lost in a restart otherwise.
    syncs: bool,
}

const NOTHING: Budget =
    Budget { backups: 1, collections: 1, restarts: 0, moves: 0, recoveries: 0, syncs: false };
/// The combinations that are tried. All of them at once would be too many.
const SCOPES: [Budget; 4] = [
    Budget { backups: 2, restarts: 1, ..NOTHING },
    Budget { restarts: 1, syncs: true, ..NOTHING },
    Budget { moves: 2, ..NOTHING },
    Budget { collections: 2, recoveries: 1, ..NOTHING },
];

/// The rules of the protocol.
#[derive(Debug, Clone, Copy)]
struct Rules {
    /// Removal waits for backups that were running when records were condemned.
    waits_for_backups: bool,
    /// Before anything is removed, records that were committed since the marking are marked as
    /// well.
    marks_again: bool,
    /// No root record is removed between marking and removal.
    roots_stay: bool,
    /// The base of a running backup cannot be deleted. This rule and the previous one protect
    /// against the same loss, so either of them is enough.
    bases_stay: bool,
    /// A restarted node does not continue a GC run.
    restart_ends_it: bool,
    /// The node answers `no` for condemned records.
    condemned_is_no: bool,
    /// A backup sends again what was not synced when a storage node restarted.
    restart_voids_receipts: bool,
    /// A backup asks again for everything when the replicas change.
    layout_voids_receipts: bool,
    /// A GC run does not survive a change of the layout.
    layout_ends_it: bool,
    /// The data moves only when no node hides condemned records any more.
    moves_wait_for_nodes: bool,
    /// Backups that began before a recovery of the coordinators cannot commit.
    recovery_ends_leases: bool,
    /// Recovered coordinators drop points whose roots were removed after the copy.
    removals_count: bool,
}

const ALL: Rules = Rules {
    waits_for_backups: true,
    marks_again: true,
    roots_stay: true,
    bases_stay: true,
    restart_ends_it: true,
    condemned_is_no: true,
    restart_voids_receipts: true,
    layout_voids_receipts: true,
    layout_ends_it: true,
    moves_wait_for_nodes: true,
    recovery_ends_leases: true,
    removals_count: true,
};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Store {
    /// Records stored before the last marking started.
    before: u8,
    /// Records stored since then.
    since: u8,
    /// Records that are not synced.
    unsynced: u8,
    marks: u8,
    /// Another node kept the data when this one marked, so the replicas here are not needed.
    foreign: bool,
    collection: u8,
    /// The last step that the node has completed.
    reached: u8,
    /// Layout epoch of the marking.
    epoch: u8,
    /// Root records, as a bit set of points.
    roots: u8,
    /// Points that the node knows to be removed.
    removed: u8,
}

const MARK: u8 = CollectionStep::Mark as u8;
const CONDEMN: u8 = CollectionStep::Condemn as u8;
const SWEEP: u8 = CollectionStep::Sweep as u8;

impl Store {
    /// The records for which the node answers `yes`.
    fn answers(self, rules: Rules) -> u8 {
        match self.reached {
            CONDEMN if rules.condemned_is_no => self.since | self.before & self.marks,
            _ => self.since | self.before,
        }
    }

    fn take(&mut self, what: u8, rules: Rules, syncs: bool) {
        let new = what & !self.answers(rules);
        if syncs {
            self.unsynced |= new;
        } else {
            self.since |= new;
        }
    }

    fn sync(&mut self) {
        self.since |= std::mem::take(&mut self.unsynced);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Backup {
    Waiting,
    /// Records that the backup knows to be stored, and records that it has sent since the last
    /// barrier. With a base, it may reuse the page without checking the chunk.
    Running {
        has: u8,
        sent: u8,
        base: Option<u8>,
        /// Whether the leader knows of the backup.
        known: bool,
        /// When the replicas had last changed, as far as it knows.
        since: u8,
    },
    Ended,
}

impl Backup {
    /// The replicas have changed, and receipts of the old ones no longer count.
    fn ask_again(&mut self, now: u8) {
        if let Self::Running { has, sent, since, .. } = self {
            (*has, *sent, *since) = (0, 0, now);
        }
    }
}

/// A [`GcStage`] that fits into a small world. Backups that it waits for are a bit set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum ModelStage {
    Idle,
    Marking,
    Condemning,
    Waiting(u8),
    Sweeping,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct World {
    left: Budget,
    nodes: [Store; 2],
    backups: [Backup; 2],
    /// Points that are committed and not deleted.
    catalogue: u8,
    /// Deleted points whose root records still exist.
    deleted: u8,
    /// The copy of both from which the coordinators would be recovered.
    copy: Option<(u8, u8)>,
    led: ModelStage,
    /// Number of the last GC run, and the layout epoch in which it began.
    number: u8,
    begun: u8,
    epoch: u8,
    /// The nodes that keep the data, as a bit set, and the epoch since when.
    keeps: u8,
    since: u8,
    moving: Option<ModelMove>,
}

/// A move of the data, as `coordinator/control/src/layout/steps.rs` takes its steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ModelMove {
    from: u8,
    to: u8,
    /// Whether the new node keeps the data already. It compares itself with the old one once more.
    switched: bool,
    /// Whether the new node has copied all that the old one had since the last step.
    copied: bool,
}

impl World {
    fn new(left: Budget) -> Self {
        let keeps = if left.moves > 0 { 1 } else { 3 };
        let node = |at: u8| {
            let since = if keeps & 1 << at != 0 { BOTH } else { 0 };
            Store { since, roots: OLD, ..Store::default() }
        };
        Self {
            left,
            nodes: [node(0), node(1)],
            backups: [Backup::Waiting; 2],
            catalogue: OLD,
            deleted: 0,
            copy: None,
            led: ModelStage::Idle,
            number: 0,
            begun: 0,
            epoch: 1,
            keeps,
            since: 1,
            moving: None,
        }
    }

    fn keeps(&self, node: usize) -> bool {
        self.keeps & 1 << node != 0
    }

    /// A recovery point needs both records on at least one node (`min_durable` is 1). During a move,
    /// the old node still has its replicas.
    fn loses_something(&self) -> bool {
        let holders = self.keeps | self.moving.map_or(0, |moving| moving.from);
        let there = |what: u8| {
            let has = |(at, node): (usize, &Store)| {
                holders & 1 << at != 0 && (node.before | node.since) & what != 0
            };
            self.nodes.iter().enumerate().any(has)
        };
        self.catalogue != 0 && !(there(CHUNK) && there(PAGE))
    }

    /// The records that a point refers to. All points refer to the same page, which is the most
    /// difficult case.
    fn marks(&self, node: usize) -> u8 {
        let (own, other) = (self.nodes[node], self.nodes[1 - node]);
        let roots = own.roots | other.roots & !own.removed;
        if roots != 0 { BOTH } else { 0 }
    }

    /// The records that the nodes that keep the data answer for.
    fn has(&self, rules: Rules) -> u8 {
        let nodes = self.nodes.iter().enumerate().filter(|(at, _)| self.keeps(*at));
        nodes.fold(0, |all, (_, node)| all | node.answers(rules))
    }

    fn steps(&self, rules: Rules) -> Vec<Self> {
        let mut next = Vec::new();
        for at in 0..usize::from(self.left.backups) {
            self.backup_steps(at, rules, &mut next);
        }
        self.deletions(rules, &mut next);
        next.extend(self.lead(rules));
        for at in 0..2 {
            self.collect(at, rules, &mut next);
            self.restart(at, rules, &mut next);
            self.copy_records(at, rules, &mut next);
        }
        self.move_data(rules, &mut next);
        self.recover(rules, &mut next);
        next
    }

    fn with(&self, at: usize, backup: Backup) -> Self {
        let mut world = *self;
        world.backups[at] = backup;
        world
    }

    fn backup_steps(&self, at: usize, rules: Rules, next: &mut Vec<Self>) {
        let (has, sent, base, known, since) = match self.backups[at] {
            Backup::Waiting => {
                let bases = (0..POINTS).filter(|point| self.catalogue & 1 << point != 0);
                for base in std::iter::once(None).chain(bases.map(Some)) {
                    let (known, since) = (true, self.since);
                    let begun = Backup::Running { has: 0, sent: 0, base, known, since };
                    next.push(self.with(at, begun));
                }
                return;
            }
            Backup::Running { has, sent, base, known, since } => (has, sent, base, known, since),
            Backup::Ended => return,
        };
        next.push(self.with(at, Backup::Ended));
        // The backup asks for the records, and sends missing ones to one node or to both.
        for what in [CHUNK, PAGE].into_iter().filter(|what| (has | sent) & what == 0) {
            if self.has(rules) & what != 0 {
                let whole = what == PAGE && base.is_some();
                let has = has | if whole { BOTH } else { what };
                next.push(self.with(at, Backup::Running { has, sent, base, known, since }));
                continue;
            }
            // A backup that does not know of the new replicas sends to the old ones.
            let replicas = if since == self.since { self.keeps } else { 3 & !self.keeps };
            for to in [1, 2, 3].into_iter().filter(|to| to & !replicas == 0) {
                let syncs = self.left.syncs;
                let (has, sent) = if syncs { (has, sent | what) } else { (has | what, sent) };
                let mut world = self.with(at, Backup::Running { has, sent, base, known, since });
                let nodes = world.nodes.iter_mut().zip(0..).filter(|(_, node)| to & 1 << node != 0);
                nodes.for_each(|(node, _)| node.take(what, rules, syncs));
                next.push(world);
            }
        }
        if sent != 0 {
            // The barrier.
            let has = has | sent;
            let mut world = self.with(at, Backup::Running { has, sent: 0, base, known, since });
            world.nodes.iter_mut().for_each(Store::sync);
            next.push(world);
        }
        // The backup writes the root record to one node or to both, and commits.
        if has == BOTH {
            for to in [1, 2, 3] {
                let mut world = self.with(at, Backup::Ended);
                let point = OLD << (at + 1);
                let nodes = world.nodes.iter_mut().zip(0..).filter(|(_, node)| to & 1 << node != 0);
                nodes.for_each(|(node, _)| node.roots |= point);
                world.catalogue |= point;
                next.push(world);
            }
        }
    }

    fn deletions(&self, rules: Rules, next: &mut Vec<Self>) {
        // Deletes a point, unless it is the base of a running backup.
        for point in (0..POINTS).filter(|point| self.catalogue & 1 << point != 0) {
            let is_base = |b: &Backup| matches!(b, Backup::Running { base: Some(base), known: true, .. } if *base == point);
            if !rules.bases_stay || !self.backups.iter().any(is_base) {
                let mut world = *self;
                world.catalogue &= !(1 << point);
                world.deleted |= 1 << point;
                next.push(world);
            }
        }
        if self.deleted != 0 && (self.led == ModelStage::Idle || !rules.roots_stay) {
            let mut world = *self;
            for node in &mut world.nodes {
                node.removed |= self.deleted;
                node.roots &= !self.deleted;
            }
            world.deleted = 0;
            next.push(world);
        }
    }

    /// Lets the leader look, and does what it decides.
    fn lead(&self, rules: Rules) -> Option<Self> {
        let mut world = *self;
        if self.moving.is_some() && rules.layout_ends_it {
            // Data is on its way.
            world.led = ModelStage::Idle;
            return (world != *self).then_some(world);
        }
        if self.led == ModelStage::Idle && self.left.collections == 0 {
            return None;
        }
        let attempt = |at: u8| (JobId::from_bytes([at; 16]), LeaseEpoch(1));
        let mut gc = GcController {
            stage: match self.led {
                ModelStage::Idle => GcStage::Idle,
                ModelStage::Marking => GcStage::Marking,
                ModelStage::Condemning => GcStage::Condemning,
                ModelStage::Waiting(jobs) => {
                    GcStage::Waiting((0..2).filter(|at| jobs & 1 << at != 0).map(attempt).collect())
                }
                ModelStage::Sweeping => GcStage::Sweeping,
            },
            number: self.number.into(),
            layout: LayoutEpoch(self.begun.into()),
            is_requested: true,
            ..GcController::default()
        };
        let view = |node: &Store| {
            let (mut collection, mut reached) = (node.collection, node.reached);
            let on_the_way = self.led != ModelStage::Marking && collection != self.number;
            if on_the_way && !rules.restart_ends_it {
                (collection, reached) = (self.number, CONDEMN);
            }
            let progress = rpc::CollectionProgress {
                collection: collection.into(),
                reached: reached.into(),
                ..rpc::CollectionProgress::default()
            };
            GcNode { attached: true, progress, ..GcNode::default() }
        };
        let nodes = self.nodes.iter().zip(["s1", "s2"]);
        let nodes = nodes.map(|(node, name)| (name.to_owned(), view(node))).collect();
        let layout = if rules.layout_ends_it { self.epoch } else { self.begun };
        let running = |at: usize| matches!(self.backups[at], Backup::Running { known: true, .. });
        let unfinished = |one: &BackupAttempt| {
            rules.waits_for_backups && (0..2).any(|at| attempt(at) == *one && running(at.into()))
        };
        let next = gc.transition(
            Now::default(),
            &nodes,
            LayoutEpoch(layout.into()),
            &RetentionConfig::default(),
            unfinished,
        );
        world.led = match (next, gc.stage) {
            (Transition::Mark, _) => {
                world.number += 1;
                world.begun = self.epoch;
                world.left.collections -= 1;
                ModelStage::Marking
            }
            (Transition::Wait, _) => ModelStage::Waiting(
                (0..2).filter(|at| running(*at)).fold(0, |jobs, at| jobs | 1 << at),
            ),
            (Transition::Sweep, _) => ModelStage::Sweeping,
            (Transition::None, GcStage::Idle) => ModelStage::Idle,
            (Transition::None, GcStage::Marking) => ModelStage::Marking,
            (Transition::None, GcStage::Condemning) => ModelStage::Condemning,
            (Transition::None, GcStage::Waiting(_)) => self.led,
            (Transition::None, GcStage::Sweeping) => ModelStage::Sweeping,
            (Transition::None, GcStage::Confirming(..)) => unreachable!("nothing is unusual here"),
        };
        (world != *self).then_some(world)
    }
}

/// Tries every order of steps. Returns the number of different states, or the steps that lead to a
/// loss.
fn explore(rules: Rules, budget: Budget) -> Result<usize, Vec<World>> {
    let first = World::new(budget);
    let mut seen = HashSet::from([first]);
    let mut line: Vec<(World, usize)> = vec![(first, usize::MAX)];
    let mut at = 0;
    while at < line.len() {
        for world in line[at].0.steps(rules) {
            if !seen.insert(world) {
                continue;
            }
            line.push((world, at));
            if world.loses_something() {
                let mut path = vec![world];
                let mut from = at;
                while from != usize::MAX {
                    path.push(line[from].0);
                    from = line[from].1;
                }
                path.reverse();
                return Err(path);
            }
        }
        at += 1;
    }
    Ok(seen.len())
}

#[test]
fn no_order_of_steps_loses_what_a_recovery_point_refers_to() {
    for scope in SCOPES {
        match explore(ALL, scope) {
            Ok(worlds) => {
                println!("{worlds} worlds: {scope:?}");
                assert!(worlds > 1_000, "the model makes no progress");
            }
            Err(path) => panic!("lost after {} steps: {path:#?}", path.len() - 1),
        }
    }
}

#[test]
fn without_any_one_rule_something_is_lost() {
    // The rules, each with a scope in which it is needed.
    let without = [
        (1, "waits_for_backups", Rules { waits_for_backups: false, ..ALL }),
        (1, "marks_again", Rules { marks_again: false, ..ALL }),
        (0, "roots_stay, bases_stay", Rules { roots_stay: false, bases_stay: false, ..ALL }),
        (1, "restart_ends_it", Rules { restart_ends_it: false, ..ALL }),
        (1, "condemned_is_no", Rules { condemned_is_no: false, ..ALL }),
        (1, "restart_voids_receipts", Rules { restart_voids_receipts: false, ..ALL }),
        (2, "layout_voids_receipts", Rules { layout_voids_receipts: false, ..ALL }),
        (2, "layout_ends_it", Rules { layout_ends_it: false, ..ALL }),
        (2, "moves_wait_for_nodes", Rules { moves_wait_for_nodes: false, ..ALL }),
        (3, "recovery_ends_leases", Rules { recovery_ends_leases: false, ..ALL }),
        (3, "removals_count", Rules { removals_count: false, ..ALL }),
    ];
    for (scope, rule, rules) in without {
        assert!(explore(rules, SCOPES[scope]).is_err(), "the model does not need the rule {rule}");
    }
}
