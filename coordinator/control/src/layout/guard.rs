//! Decides whether an operator's layout command may give up replicas. Pure.
//!
//! The layout says where replicas should be. Only the audits of the storage nodes say where they are.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::PgId;
use outrider_proto::layout::Source;
use outrider_proto::rpc::{ReplicaAudit, StorageStatus};
use outrider_proto::shell::quote;
use outrider_state::storage::StorageState;
use outrider_state::storage::desired_layout::{DesiredNode, LayoutChange};

use super::steps::progress;

/// The last status of each attached storage node, by name. `None` until it has sent one.
pub type StorageStatuses = BTreeMap<String, Option<StorageStatus>>;

/// Why a layout command is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnsafeLayoutChange {
    #[error(
        "{locked} recovery points are locked, and keep their replicas until their locks expire: ask for at least {least} replicas"
    )]
    FewerLockedCopies { locked: usize, least: u8 },
    #[error(
        "storage node {node} is running and may hold replicas of {locked} locked recovery points: move them with `outrider storage drain {} --wait`, \
         then remove it without --force",
        quote(.node)
    )]
    RunningWithLocks { node: String, locked: usize },
    #[error(
        "storage node {node} may hold the last replicas of {groups} placement groups: {} did not confirm a complete replica. Start the storage nodes \
         that are down, wait until `outrider storage list` shows no waits, and try again. {}If {node} is lost for good, --force --lose-data gives up \
         what only it had; back up all VMs afterwards",
        .replicas.join(", "),
        if *.drained { format!("`outrider storage drain {} --cancel` copies back what it still has. ", quote(.node)) } else { String::new() }
    )]
    Unconfirmed { node: String, groups: usize, replicas: Vec<String>, drained: bool },
    #[error(
        "the coordinators cannot tell which data storage node {node} holds, because their state may be outdated: {objection}. To give up \
         what only {node} holds, use --force --lose-data"
    )]
    Contested { node: String, objection: String },
    #[error(
        "storage node {node} is running, and has not reported yet which data it holds: wait until `outrider storage list` shows it \
         as ready, and try again. To give up what only {node} holds, use --force --lose-data"
    )]
    Unreported { node: String },
}

/// What the audits of the attached replicas leave open.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReplicaShortfall {
    /// Number of PGs that a replica has not confirmed, apart from the lost ones.
    pub unconfirmed: usize,
    /// Number of PGs that lack records which no node of the layout has.
    pub lost: usize,
    /// Replicas whose audit has failed for an unconfirmed PG.
    pub lacking: BTreeSet<String>,
}

pub fn shortfall(storage: &StorageState, statuses: &StorageStatuses) -> ReplicaShortfall {
    let mut found = ReplicaShortfall::default();
    for (pg, replicas) in replicas(storage) {
        let open =
            |name: &&String| statuses.contains_key(*name) && !is_complete(statuses, name, pg);
        let open: Vec<&String> = replicas.into_iter().filter(open).collect();
        let lost = |name: &&String| audit(statuses, name).is_some_and(|a| lists(&a.lost_pg, pg));
        if open.iter().any(lost) {
            found.lost += 1;
        } else if !open.is_empty() {
            found.unconfirmed += 1;
            let failed = open.into_iter().filter(|name| is_unconfirmed(statuses, name, pg));
            found.lacking.extend(failed.cloned());
        }
    }
    found
}

/// The name of the request, if a change gives up replicas and so needs a second operator.
pub fn approval(storage: &StorageState, change: &LayoutChange) -> Option<String> {
    match change {
        LayoutChange::Apply { copies: Some((copies, durable)) } => {
            let now = storage.replicas();
            (*copies < now.0 || *durable < now.1)
                .then(|| format!("layout apply --replicas {copies} --min-durable {durable}"))
        }
        LayoutChange::Remove { node, lose_data: true, .. } => {
            Some(format!("storage remove {node} --force --lose-data"))
        }
        LayoutChange::Remove { node, force: true, .. } if storage.groups_of(node) > 0 => {
            Some(format!("storage remove {node} --force"))
        }
        _ => None,
    }
}

/// Refuses a change that takes replicas of `locked` points away from nodes that are `alive`.
pub fn check_locks(
    storage: &StorageState,
    statuses: &StorageStatuses,
    change: &LayoutChange,
    locked: usize,
    alive: &BTreeSet<String>,
) -> Result<(), UnsafeLayoutChange> {
    match change {
        _ if locked == 0 => Ok(()),
        LayoutChange::Apply { copies: Some((copies, _)) } => {
            // A fabric that has lost a machine may shrink to the nodes that are left.
            let left = alive.iter().filter(|name| !storage.desired.of(name).removing).count();
            let least = storage.replicas().0.min(u8::try_from(left).unwrap_or(u8::MAX));
            if *copies < least {
                Err(UnsafeLayoutChange::FewerLockedCopies { locked, least })
            } else {
                Ok(())
            }
        }
        LayoutChange::Remove { node, force: true, .. } if alive.contains(node) => {
            if storage.groups_of(node) > 0 {
                return Err(UnsafeLayoutChange::RunningWithLocks { node: node.clone(), locked });
            }
            check_copies(storage, statuses, node, false)
                .map_err(|_| UnsafeLayoutChange::RunningWithLocks { node: node.clone(), locked })
        }
        _ => Ok(()),
    }
}

/// Refuses the removal of a node unless the other replicas have confirmed what it may hold. With
/// `force`, it suffices that they hold everything between them; otherwise it must be durable there.
pub fn check_copies(
    storage: &StorageState,
    statuses: &StorageStatuses,
    node: &str,
    force: bool,
) -> Result<(), UnsafeLayoutChange> {
    let layout = &storage.layout;
    let place = layout.place(node);
    // A state from before a layout change calls a node new although it holds data.
    let holds_data = match statuses.get(node) {
        Some(None) if storage.waits_for_layout(node) => {
            return Err(UnsafeLayoutChange::Unreported { node: node.to_owned() });
        }
        status => status.and_then(Option::as_ref).is_some_and(|status| status.chunks > 0),
    };
    let DesiredNode { joined, leaving, away, .. } = storage.desired.of(node);
    if place.is_none() && !(joined || leaving || away || holds_data) {
        return Ok(());
    }
    // Which PGs a drained node has held is not recorded.
    let drained = storage.groups_of(node) == 0;
    let progress = progress(statuses.iter());
    let (mut groups, mut silent) = (0, BTreeSet::new());
    for (pg, replicas) in replicas(storage) {
        if !drained && !place.is_some_and(|place| layout.involves(place, usize::from(pg.0))) {
            continue;
        }
        let quorum = Source::new(layout.pgs[usize::from(pg.0)].clone(), layout.min_durable).enough;
        let needed = if force { quorum } else { quorum.max(layout.min_durable.into()) };
        let others = replicas.into_iter().filter(|name| *name != node);
        // Data from before a switch of replicas had another quorum, and an audit may be older still.
        let switch = layout.moves.iter().find(|m| m.pg == pg && m.switched);
        let (complete, open): (Vec<_>, Vec<_>) = others.partition(|name| {
            let has_copied = |m| progress.get(*name).is_some_and(|node| node.has_copied(m));
            is_complete(statuses, name, pg) && switch.is_none_or(has_copied)
        });
        if complete.len() < usize::from(needed) {
            groups += 1;
            silent.extend(open.into_iter().cloned());
        }
    }
    if groups == 0 {
        return Ok(());
    }
    let mut replicas = Vec::from_iter(silent);
    if replicas.is_empty() {
        replicas.push("the other storage nodes".to_owned());
    }
    Err(UnsafeLayoutChange::Unconfirmed { node: node.to_owned(), groups, replicas, drained })
}

/// Whether the last audit of an attached node failed for a PG.
pub fn is_unconfirmed(statuses: &StorageStatuses, node: &str, pg: PgId) -> bool {
    audit(statuses, node).is_some_and(|audit| lists(&audit.unconfirmed_pg, pg))
}

/// Whether a node is attached and has found a PG complete.
fn is_complete(statuses: &StorageStatuses, node: &str, pg: PgId) -> bool {
    audit(statuses, node).is_some_and(|audit| lists(&audit.complete_pg, pg))
}

fn audit<'a>(statuses: &'a StorageStatuses, node: &str) -> Option<&'a ReplicaAudit> {
    statuses.get(node)?.as_ref()?.layout.as_ref()?.audit.as_ref()
}

/// Nodes report PGs in ascending order.
fn lists(pgs: &[u32], pg: PgId) -> bool {
    pgs.binary_search(&pg.0.into()).is_ok()
}

/// Each PG with the names of its current replicas.
fn replicas(storage: &StorageState) -> impl Iterator<Item = (PgId, Vec<&String>)> {
    let layout = &storage.layout;
    layout.pgs.iter().zip(0..=u16::MAX).map(|(row, pg)| {
        (PgId(pg), row.iter().map(|place| &layout.nodes[usize::from(*place)]).collect())
    })
}

#[cfg(test)]
mod tests;
