//! Compares the state with the state backups and key records on the storage nodes, and takes over
//! what it lacks or refuses the node.

use std::collections::BTreeSet;

use outrider_control::state_backups::history::{BackupRelation, judge};
use outrider_control::state_backups::holdings::Holdings;
use outrider_control::state_backups::{Objection, StateBackupController};
use outrider_process::runtime::blocking;
use outrider_proto::state_backup::StateBackupName;
use outrider_state::coordinators::state_backups::BackupPosition;
use outrider_state::coordinators::takeover::{MissedChanges, TakeoverStep};
use outrider_state::{Change, Outcome, State};

use super::nodes::{ReadError, StorageConnections};
use super::seal::StateBackupSealer;
use super::writer::BackupError;
use super::{object, position, unknown_backups};
use crate::leader::Leader;

/// Reads the nodes, and disconnects from those that it refuses. The state then includes all that the
/// others hold, which is returned.
pub(super) async fn reconcile(
    leader: &Leader,
    sealer: &StateBackupSealer,
    nodes: &mut StorageConnections,
) -> Result<Holdings, BackupError> {
    let mut holdings = nodes.holdings(sealer).await;
    let sealed = holdings.sealed_otherwise().map(|(node, why)| (node.clone(), why.clone()));
    for (node, why) in sealed.collect::<Vec<_>>() {
        refuse(leader, &[node].into(), &Objection::Sealed(why), nodes, &mut holdings);
    }
    let mut damaged = BTreeSet::new();
    while let Some(name) =
        unknown_backups(leader, &holdings).into_iter().rfind(|name| !damaged.contains(name))
    {
        let (head, holders) = holdings.backups[&name].clone();
        if name.generation > position(leader).generation {
            refuse(leader, &holders, &Objection::Recovered, nodes, &mut holdings);
            continue;
        }
        let backup = match nodes.read(sealer, &name, &head).await {
            Ok(backup) => backup,
            Err(error @ ReadError::Transport(_)) => return Err(BackupError::Read(error)),
            Err(error) => {
                tracing::warn!(%error, ?holders, "a state backup that the state lacks is damaged");
                damaged.insert(name);
                continue;
            }
        };
        let (position, state) = (position(leader), leader.member().replica().read(State::clone));
        let objection = match judge(&state, position, &name, &backup) {
            BackupRelation::Foreign => {
                // A recovery kit may name only the nodes that follow this state. Their next backup has
                // the addresses of the refused ones.
                leader.request_state_backup();
                Objection::Foreign
            }
            BackupRelation::Recovered => Objection::Recovered,
            verdict => {
                if verdict != BackupRelation::Included {
                    take_over(leader, &name, backup, verdict).await?;
                }
                leader.state_backups(|backups, _| backups.include([name]));
                continue;
            }
        };
        refuse(leader, &holders, &objection, nodes, &mut holdings);
    }
    take_over_remains(leader, &holdings).await?;
    for node in nodes.names() {
        leader.state_backups(|backups, _| backups.withdraw_objection(&node));
    }
    Ok(holdings)
}

fn refuse(
    leader: &Leader,
    names: &BTreeSet<String>,
    objection: &Objection,
    nodes: &mut StorageConnections,
    holdings: &mut Holdings,
) {
    for name in names {
        object(leader, name, objection.clone());
    }
    nodes.disconnect(names);
    holdings.without(names);
}

async fn take_over(
    leader: &Leader,
    name: &StateBackupName,
    mut backup: State,
    verdict: BackupRelation,
) -> Result<(), BackupError> {
    tracing::warn!(
        ?verdict,
        backup_unix_ms = name.at_unix_ms,
        "taking over a state backup that the state lacks"
    );
    let last = if verdict == BackupRelation::Newer {
        backup.recover(position(leader).generation, name.at_unix_ms, leader.now().unix_ms);
        TakeoverStep::Replace { position: BackupPosition::of(name) }
    } else {
        TakeoverStep::Merge { position: BackupPosition::of(name) }
    };
    let parts = blocking::spawn(move || TakeoverStep::parts(&backup)).await?;
    for part in parts {
        propose(leader, part).await?;
    }
    let outcome = propose(leader, last).await;
    if verdict == BackupRelation::Newer {
        // Sessions and leases refer to the former state. Agents and nodes attach again.
        leader.step_down();
    }
    outcome
}

/// Takes over the keys that only key records hold, and what the heads of damaged backups show.
async fn take_over_remains(leader: &Leader, holdings: &Holdings) -> Result<(), BackupError> {
    let damaged = unknown_backups(leader, holdings);
    let missed = |state: &State| StateBackupController::missed(holdings, &damaged, state);
    let Some(missed) = leader.member().replica().read(missed) else { return Ok(()) };
    tracing::warn!(
        keys = missed.domains.len(),
        damaged_backups = damaged.len(),
        "the state missed changes that no readable state backup contains"
    );
    propose(leader, TakeoverStep::Missed(missed)).await?;
    leader.state_backups(|backups, _| backups.include(damaged));
    Ok(())
}

/// Notices a backup that followed this state's last one, and of which the nodes deliver only the name.
pub(super) async fn notice_unreadable_heads(
    leader: &Leader,
    nodes: &mut StorageConnections,
    holdings: &Holdings,
) -> Result<(), BackupError> {
    let Some((newest, (head, _))) = holdings.backups.last_key_value() else { return Ok(()) };
    // A state that has begun a later backup is itself the source of the unreadable one.
    let last_begun = leader.member().replica().read(|state| state.state_backups.latest);
    if head.stamp.is_none() || head.stamp != last_begun {
        return Ok(());
    }

    // The backups of a state that was put back may be named below one that it has noticed already.
    let unreadable = nodes.unreadable_heads(newest).await;
    if unreadable.iter().any(|(name, _)| name.at_unix_ms > newest.at_unix_ms) {
        tracing::warn!("a state backup that is newer than the state cannot be read");
        let missed = MissedChanges { has_unreadable_head: true, ..MissedChanges::default() };
        propose(leader, TakeoverStep::Missed(missed)).await?;
        leader.request_state_backup();
    }
    Ok(())
}

async fn propose(leader: &Leader, step: TakeoverStep) -> Result<(), BackupError> {
    match leader.member().propose(Change::Takeover(Box::new(step))).await? {
        Outcome::Done => Ok(()),
        _ => Err(BackupError::Interrupted),
    }
}
