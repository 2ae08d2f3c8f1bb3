//! Compares the state with the state backups and key records on the storage nodes, and takes over
//! what it lacks or refuses the node.

use std::collections::BTreeSet;

use outrider_proto::ids::LayoutEpoch;
use outrider_proto::state_backup::StateBackupName;
use outrider_state::coordinators::state_backups::Position;
use outrider_state::coordinators::takeover::{Missed, Takeover};
use outrider_state::{Change, Outcome, State};

use super::StorageAccess;
use super::writer::BackupError;
use crate::leader::Leader;
use crate::leader::admission::Objection;
use crate::recovery::history::{Verdict, includes, judge};
use crate::state_backups::nodes::{Holdings, Nodes, ReadError};

impl Leader {
    /// The backups that the state is not known to include, oldest first.
    pub(crate) fn unknown_backups(&self, holdings: &Holdings) -> Vec<StateBackupName> {
        let (position, included) = (self.position(), self.copies().lock().term.included.clone());
        self.member().replica().read(|state| {
            let unknown = holdings.backups.iter().filter(|(name, (head, _))| {
                !included.contains(*name) && !includes(state, position, name, head)
            });
            unknown.map(|(name, _)| *name).collect()
        })
    }

    /// The position of the state in its log.
    pub(super) fn position(&self) -> Position {
        let last = self.member().raft().metrics().borrow().last_applied;
        Position {
            generation: self.member().replica().read(|state| state.generation),
            term: last.map_or(0, |id| id.leader_id.term),
            index: last.map_or(0, |id| id.index),
        }
    }

    /// Reads the nodes, and disconnects from those that it refuses. The state then includes all that
    /// the others hold, which is returned.
    pub(super) async fn reconcile(
        &self,
        access: &StorageAccess,
        nodes: &mut Nodes,
    ) -> Result<Holdings, BackupError> {
        let mut holdings = nodes.holdings(&access.sealer).await;
        let sealed = holdings.sealed_otherwise().map(|(node, why)| (node.clone(), why.clone()));
        for (node, why) in sealed.collect::<Vec<_>>() {
            self.refuse(&[node].into(), &Objection::Sealed(why), nodes, &mut holdings);
        }
        let mut damaged = BTreeSet::new();
        while let Some(name) =
            self.unknown_backups(&holdings).into_iter().rfind(|name| !damaged.contains(name))
        {
            let (head, holders) = holdings.backups[&name].clone();
            if name.generation > self.position().generation {
                self.refuse(&holders, &Objection::Recovered, nodes, &mut holdings);
                continue;
            }
            let backup = match nodes.read(&access.sealer, &name, &head).await {
                Ok(backup) => backup,
                Err(error @ ReadError::Transport(_)) => return Err(BackupError::Read(error)),
                Err(error) => {
                    tracing::warn!(%error, ?holders, "a state backup that the state lacks is damaged");
                    damaged.insert(name);
                    continue;
                }
            };
            let (position, state) = (self.position(), self.member().replica().read(State::clone));
            let objection = match judge(&state, position, &name, &backup) {
                Verdict::Foreign => {
                    // A recovery kit may name only the nodes that follow this state. Their next
                    // backup has the addresses of the refused ones.
                    self.copies().request();
                    Objection::Foreign
                }
                Verdict::Recovered => Objection::Recovered,
                verdict => {
                    if verdict != Verdict::Included {
                        self.take_over(&name, backup, verdict).await?;
                    }
                    self.copies().lock().term.included.insert(name);
                    continue;
                }
            };
            self.refuse(&holders, &objection, nodes, &mut holdings);
        }
        self.take_over_remains(&holdings).await?;
        for node in nodes.names() {
            self.copies().withdraw_objection(&node);
        }
        Ok(holdings)
    }

    fn refuse(
        &self,
        names: &BTreeSet<String>,
        objection: &Objection,
        nodes: &mut Nodes,
        holdings: &mut Holdings,
    ) {
        for name in names {
            self.copies().object(name, objection.clone());
        }
        nodes.disconnect(names);
        holdings.without(names);
    }

    async fn take_over(
        &self,
        name: &StateBackupName,
        mut backup: State,
        verdict: Verdict,
    ) -> Result<(), BackupError> {
        tracing::warn!(
            ?verdict,
            backup_unix_ms = name.at_unix_ms,
            "taking over a state backup that the state lacks"
        );
        let position = Position::of(name);
        let last = if verdict == Verdict::Newer {
            let now_ms = self.member().clock().unix_millis();
            backup.recover(self.position().generation, name.at_unix_ms, now_ms);
            Takeover::Replace { position }
        } else {
            Takeover::Merge { position }
        };
        let parts = tokio::task::spawn_blocking(move || Takeover::parts(&backup)).await?;
        for part in parts {
            self.propose_takeover(part).await?;
        }
        let outcome = self.propose_takeover(last).await;
        if verdict == Verdict::Newer {
            // Sessions and leases refer to the former state. Agents and nodes attach again.
            self.abdicate();
        }
        outcome
    }

    /// Takes over the keys that only key records hold, and what the heads of damaged backups show.
    async fn take_over_remains(&self, holdings: &Holdings) -> Result<(), BackupError> {
        let damaged = self.unknown_backups(holdings);
        let heads = || damaged.iter().map(|name| &holdings.backups[name].0);
        let missed = self.member().replica().read(|state| {
            let domains = holdings.unknown_keys(state);
            let first = state.keys.as_ref().map(|keys| keys.default_domain);
            let is_foreign = holdings.keys.values().any(|(keys, _)| {
                Some(keys.default_domain) != first && domains.contains_key(&keys.default_domain)
            });
            let epoch = heads().map(|head| LayoutEpoch(head.layout)).max().unwrap_or_default();
            Missed {
                stamps: heads().filter_map(|head| head.stamp).collect(),
                position: damaged.last().map(Position::of).unwrap_or_default(),
                layout: (is_foreign || epoch > state.storage.layout.epoch.next()).then_some(epoch),
                domains,
            }
        });
        if missed == Missed::default() {
            return Ok(());
        }
        tracing::warn!(
            keys = missed.domains.len(),
            damaged_backups = damaged.len(),
            "the state missed changes that no readable state backup contains"
        );
        self.propose_takeover(Takeover::Missed(missed)).await?;
        self.copies().lock().term.included.extend(damaged);
        Ok(())
    }

    async fn propose_takeover(&self, step: Takeover) -> Result<(), BackupError> {
        match self.member().propose(Change::Takeover(Box::new(step))).await? {
            Outcome::Done => Ok(()),
            _ => Err(BackupError::Interrupted),
        }
    }
}
