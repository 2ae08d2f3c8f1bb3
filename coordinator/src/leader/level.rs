//! Raises the fabric's [level](levels) as soon as all members support this release's.

use super::Leader;
use crate::raft::{ProposeError, levels};
use crate::state::Change;

impl Leader {
    /// Asks the other members for their levels now, and raises the fabric's. It does so once a term,
    /// and all callers wait for that. Otherwise a new fabric would act as the oldest release until
    /// the next round of questions: it would refuse newer commands, and audit nothing.
    pub(crate) async fn settle_level(&self, term: u64) {
        if self.has_reached_level() {
            return;
        }
        let mut settled = self.level_settled.lock().await;
        if *settled != Some(term) {
            self.member.look_at_all().await;
            *settled = self.raise_level().await.ok().map(|()| term);
        }
    }

    /// Raises the level, unless a member runs an older release or does not answer.
    pub(super) async fn raise_level(&self) -> Result<(), ProposeError> {
        if self.has_reached_level() {
            return Ok(());
        }
        match self.member.propose(Change::RaiseLevel { level: levels::LEVEL }).await {
            Ok(_) => {
                // Agents attach again and report what the state did not take in below this level.
                self.with_term(|term| term.agents.clear());
                Ok(())
            }
            Err(ProposeError::Behind(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn has_reached_level(&self) -> bool {
        self.member.replica().read(|state| state.members.level) >= levels::LEVEL
    }
}
