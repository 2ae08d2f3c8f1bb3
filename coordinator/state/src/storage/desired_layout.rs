//! The desired layout, set by operators or by the leader on their behalf. The leader plans towards
//! it, and data moves until it is reached.

use std::collections::BTreeMap;

use outrider_proto::ids::LayoutEpoch;
use outrider_proto::layout::{Source, StorageNode};
use outrider_proto::shell::quote;
use serde::{Deserialize, Serialize};

use super::{NewLayout, StorageState, StoredLayout};
use crate::{Outcome, Refusal, State};

/// The desired layout.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DesiredLayout {
    /// Grows with each change that needs a new plan.
    pub revision: u64,
    /// Number of replicas, and how many make a chunk durable. `None`: as in the current layout.
    #[serde(rename = "copies")]
    pub replicas: Option<(u8, u8)>,
    /// Settings of individual nodes.
    pub nodes: BTreeMap<String, DesiredNode>,
    /// Nodes that were removed for good, with their receipt keys. A process with such a key is not
    /// accepted again.
    pub removed: BTreeMap<String, Vec<u8>>,
}

/// The desired state of one storage node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DesiredNode {
    /// The node takes part, although the layout may not contain it yet, or at the moment.
    pub joined: bool,
    /// The node is draining: it should keep no data.
    pub leaving: bool,
    /// The node has been unreachable for so long that its replicas are recreated elsewhere.
    pub away: bool,
    /// The node is forgotten as soon as it keeps no data.
    pub removing: bool,
    /// Overrides the zone in the node's configuration.
    pub zone: Option<String>,
    pub capacity_bytes: Option<u64>,
}

/// A change of the layout, or of the desired layout.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum LayoutChange {
    /// Includes all registered nodes, with the given numbers of replicas and durable replicas.
    Apply {
        copies: Option<(u8, u8)>,
    },
    /// Drains a node, or with `false` keeps it after all.
    Drain {
        node: String,
        leaving: bool,
    },
    /// Another node replaces this one.
    Replace {
        node: String,
        by: String,
    },
    /// Removes a node from the fabric. `force`: its machine is gone. `lose_data`: remove it even if
    /// only it had some of the data.
    Remove {
        node: String,
        force: bool,
        lose_data: bool,
    },
    SetCapacity {
        node: String,
        bytes: u64,
    },
    SetZone {
        node: String,
        zone: String,
    },
    /// The leader has not heard a node for a long time, or with `false` hears it again.
    Away {
        node: String,
        away: bool,
    },
    /// Sets the next step of the layout.
    Set(Box<StoredLayout>),
    /// Storage nodes work under a later epoch than this state knows, because it was recovered from
    /// before a change.
    Overtake {
        epoch: LayoutEpoch,
    },
}

/// Why a layout change is refused.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum LayoutRefusal {
    #[error("no storage node {0:?} is known; list them with `outrider storage list`")]
    Unknown(String),
    #[error("storage node {0} was removed already")]
    RemovedAlready(String),
    #[error(
        "there is no layout yet: start as many storage nodes as `[storage] nodes` of the coordinators says"
    )]
    NoLayout,
    #[error(
        "{copies} copies need {copies} storage nodes, and {} would keep them{}: start more, give them their share with `outrider storage layout \
         apply`, and ask again; or ask for fewer copies with `outrider storage layout apply --copies {}`",
        .nodes.len(), names(.nodes), .nodes.len().max(1)
    )]
    TooFewNodes { copies: u8, nodes: Vec<String> },
    #[error(
        "{durable} durable copies of {copies} cannot be: ask for 1 to {copies} with --min-durable"
    )]
    TooManyDurable { durable: u8, copies: u8 },
    #[error(
        "storage node {node} keeps copies of {groups} placement groups: move them away first with `outrider storage drain {}`, or say \
         --force if its machine is gone for good",
        quote(.node)
    )]
    StillKeeps { node: String, groups: usize },
    #[error(
        "only storage node {node} has all data of {groups} placement groups: start it again, so that the others can copy it. If it is \
         lost for good, --force --lose-data gives up what only it had; back up all VMs afterwards"
    )]
    OnlyCopy { node: String, groups: usize },
    #[error(
        "storage node {0} keeps copies already: choose one that `outrider storage list` calls new or drained"
    )]
    KeepsAlready(String),
    #[error("storage node {0} keeps no copies: there is nothing to move away")]
    KeepsNothing(String),
    #[error(
        "storage node {0} has not reported an empty data folder: start it, and wait until `outrider storage list` shows it as empty"
    )]
    NotEmpty(String),
}

fn names(nodes: &[String]) -> String {
    if nodes.is_empty() { String::new() } else { format!(" ({})", nodes.join(", ")) }
}

impl DesiredLayout {
    /// Whether this very process was removed. A process with a new key may use the old name.
    pub fn was_removed(&self, node: &StorageNode) -> bool {
        self.removed.get(&node.name).is_some_and(|key| *key == node.receipt_key)
    }

    pub fn of(&self, node: &str) -> DesiredNode {
        self.nodes.get(node).cloned().unwrap_or_default()
    }
}

impl StorageState {
    /// The facts of a node: its configuration, with an operator's overrides.
    pub fn facts(&self, name: &str) -> Option<StorageNode> {
        let mut node = self.nodes.get(name)?.clone();
        if let Some(wish) = self.desired.nodes.get(name) {
            node.zone = wish.zone.clone().unwrap_or(node.zone);
            node.capacity_bytes = wish.capacity_bytes.unwrap_or(node.capacity_bytes);
        }
        Some(node)
    }

    /// Whether a node should keep replicas.
    pub fn takes_part(&self, name: &str) -> bool {
        let wish = self.desired.of(name);
        let stays = !wish.leaving && !wish.away && !wish.removing;
        let belongs = wish.joined || self.layout.nodes.iter().any(|node| node == name);
        stays && belongs && self.nodes.contains_key(name)
    }

    /// Whether a node has joined and an operator has not decided about it yet.
    pub fn waits_for_layout(&self, name: &str) -> bool {
        let wish = self.desired.of(name);
        let decided = wish.joined || wish.leaving || wish.away || wish.removing;
        !self.layout.pgs.is_empty()
            && self.nodes.contains_key(name)
            && !decided
            && !self.takes_part(name)
    }

    pub fn members(&self) -> Vec<String> {
        self.nodes.keys().filter(|name| self.takes_part(name)).cloned().collect()
    }

    /// Desired number of replicas, and how many make a chunk durable.
    pub fn replicas(&self) -> (u8, u8) {
        self.desired.replicas.unwrap_or((self.layout.replicas, self.layout.min_durable))
    }

    /// Number of PGs of which the node is, or will be, a replica.
    pub fn groups_of(&self, name: &str) -> usize {
        let Some(place) = self.layout.place(name) else { return 0 };
        (0..self.layout.pgs.len()).filter(|pg| self.layout.involves(place, *pg)).count()
    }

    /// Applies a change of the desired layout. Also used on a copy, to preview its effect.
    ///
    /// # Errors
    /// [`LayoutRefusal`]. Nothing is changed then.
    pub fn desire(&mut self, change: LayoutChange) -> Result<(), LayoutRefusal> {
        let mut new = self.clone();
        new.take(change)?;
        *self = new;
        Ok(())
    }

    fn take(&mut self, change: LayoutChange) -> Result<(), LayoutRefusal> {
        if self.layout.pgs.is_empty() {
            return Err(LayoutRefusal::NoLayout);
        }
        match change {
            LayoutChange::Apply { copies } => {
                let idle = |name: &&String| {
                    let wish = self.desired.of(name);
                    !wish.leaving && !wish.removing && !wish.away
                };
                let all: Vec<String> = self.nodes.keys().filter(idle).cloned().collect();
                for name in all {
                    self.desired.nodes.entry(name).or_default().joined = true;
                }
                if let Some((copies, durable)) = copies {
                    if durable == 0 || durable > copies {
                        return Err(LayoutRefusal::TooManyDurable { durable, copies });
                    }
                    self.desired.replicas = Some((copies, durable));
                }
                self.has_enough()?;
            }
            LayoutChange::Drain { node, leaving } => {
                self.known(&node)?;
                if leaving && self.groups_of(&node) == 0 && !self.takes_part(&node) {
                    return Err(LayoutRefusal::KeepsNothing(node));
                }
                let wish = self.desired.nodes.entry(node).or_default();
                wish.leaving = leaving;
                wish.joined = !leaving;
                wish.removing &= leaving;
                self.has_enough()?;
            }
            LayoutChange::Replace { node, by } => {
                self.known(&node)?;
                self.known(&by)?;
                if self.groups_of(&node) == 0 {
                    return Err(LayoutRefusal::KeepsNothing(node));
                }
                if node == by || self.takes_part(&by) {
                    return Err(LayoutRefusal::KeepsAlready(by));
                }
                let old = self.desired.nodes.entry(node).or_default();
                (old.leaving, old.joined) = (true, false);
                let new = self.desired.nodes.entry(by).or_default();
                (new.leaving, new.joined, new.removing) = (false, true, false);
                self.has_enough()?;
            }
            LayoutChange::Remove { node, force, lose_data } => {
                return self.remove(&node, force, lose_data);
            }
            LayoutChange::SetCapacity { node, bytes } => {
                self.known(&node)?;
                self.desired.nodes.entry(node).or_default().capacity_bytes = Some(bytes);
                return Ok(());
            }
            LayoutChange::SetZone { node, zone } => {
                self.known(&node)?;
                self.desired.nodes.entry(node).or_default().zone = Some(zone);
                return Ok(());
            }
            LayoutChange::Away { node, away } => {
                self.known(&node)?;
                let belongs = self.takes_part(&node);
                let wish = self.desired.nodes.entry(node).or_default();
                wish.joined |= belongs;
                wish.away = away;
            }
            LayoutChange::Set(_) | LayoutChange::Overtake { .. } => return Ok(()),
        }
        self.desired.revision += 1;
        Ok(())
    }

    pub(super) fn known(&self, node: &str) -> Result<(), LayoutRefusal> {
        if self.nodes.contains_key(node) {
            Ok(())
        } else if self.desired.removed.contains_key(node) {
            Err(LayoutRefusal::RemovedAlready(node.to_owned()))
        } else {
            Err(LayoutRefusal::Unknown(node.to_owned()))
        }
    }

    fn has_enough(&self) -> Result<(), LayoutRefusal> {
        let (copies, nodes) = (self.replicas().0, self.members());
        if nodes.len() < usize::from(copies) {
            return Err(LayoutRefusal::TooFewNodes { copies, nodes });
        }
        Ok(())
    }

    fn remove(&mut self, node: &str, force: bool, lose_data: bool) -> Result<(), LayoutRefusal> {
        self.known(node)?;
        let Some(place) = self.layout.place(node) else {
            self.forget(node);
            return Ok(());
        };
        let groups = self.groups_of(node);
        if groups > 0 && !force {
            return Err(LayoutRefusal::StillKeeps { node: node.to_owned(), groups });
        }
        let gone = |other: u16| {
            let name = &self.layout.nodes[usize::from(other)];
            let wish = self.desired.of(name);
            other == place || wish.away || wish.removing
        };
        // Durable data may be only on the missing replicas if fewer than `enough` nodes remain.
        let lost = |nodes: &[u16], enough: u16| {
            nodes.contains(&place)
                && nodes.iter().filter(|n| !gone(**n)).count() < usize::from(enough)
        };
        let durable = self.layout.min_durable;
        let only = (0..self.layout.pgs.len()).filter(|pg| {
            let m = self.layout.moves.iter().find(|m| usize::from(m.pg.0) == *pg);
            let now = Source::new(self.layout.pgs[*pg].clone(), durable);
            m.map_or_else(
                || lost(&now.nodes, now.enough),
                |m| m.sources.iter().any(|s| lost(&s.nodes, s.enough)),
            )
        });
        let only = only.count();
        if only > 0 && !lose_data {
            return Err(LayoutRefusal::OnlyCopy { node: node.to_owned(), groups: only });
        }
        let wish = self.desired.nodes.entry(node.to_owned()).or_default();
        (wish.removing, wish.joined) = (true, false);
        if groups > 0 {
            self.has_enough()?;
        }
        self.desired.revision += 1;
        Ok(())
    }

    /// Removes a node that keeps no data from the fabric.
    fn forget(&mut self, node: &str) {
        if let Some(known) = self.nodes.remove(node) {
            self.desired.removed.insert(node.to_owned(), known.receipt_key);
        }
        self.desired.nodes.remove(node);
        self.disks.remove(node);
    }
}

impl State {
    pub(crate) fn change_layout(&mut self, change: LayoutChange) -> Outcome {
        match change {
            LayoutChange::Set(slots) => match self.set_layout(NewLayout(*slots)) {
                Outcome::Done => {}
                refused => return refused,
            },
            LayoutChange::Overtake { epoch } => {
                let layout = &mut self.storage.layout;
                if epoch >= layout.epoch {
                    layout.epoch = epoch.next();
                    // Receipts from epochs that this state does not know are void.
                    layout.since = vec![layout.epoch; layout.pgs.len()];
                    layout.moves.iter_mut().for_each(|m| m.since = layout.epoch);
                    layout.planned_at = layout.epoch;
                }
                return Outcome::Done;
            }
            wish => {
                return match self.storage.desire(wish) {
                    Ok(()) => Outcome::Done,
                    Err(refusal) => Refusal::Layout(refusal).into(),
                };
            }
        }
        let gone: Vec<String> = {
            let storage = &self.storage;
            let wishes = storage.desired.nodes.iter().filter(|(_, wish)| wish.removing);
            let absent = |name: &&String| storage.layout.place(name).is_none();
            wishes.map(|(name, _)| name).filter(absent).cloned().collect()
        };
        gone.iter().for_each(|name| self.storage.forget(name));
        Outcome::Done
    }
}
