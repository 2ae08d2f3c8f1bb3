//! Records what a leader brings to the fabric: the [level](levels) of its release, its address, its
//! enrolment CA, and the addresses and settings of all coordinators.

use outrider_raft::{PeerView, ProposeError};
use outrider_state::{Change, levels};

use super::Leader;

const RAISE: Change = Change::RaiseLevel { level: levels::LEVEL };

impl Leader {
    /// Records it once a term, before any operator is answered. Otherwise a new fabric would refuse
    /// commands for its first second.
    pub(crate) async fn introduce(&self, term: u64) {
        let mut introduced = self.introduced.lock().await;
        if *introduced == Some(term) {
            return;
        }
        if !self.has_reached_level() {
            // The last round of questions may have come before the others started.
            self.member.poll_all().await;
        }
        *introduced = self.record_own().await.ok().map(|()| term);
    }

    /// Records whatever of it the state lacks.
    pub(super) async fn record_own(&self) -> Result<(), ProposeError> {
        // The settings apply even if nothing can be recorded.
        self.follow_members().await?;
        self.raise_level().await?;
        let (member, address) = (self.settings.own.id, &self.settings.own.address);
        if self.member.replica().read(|state| state.advertised.get(&member) != Some(address)) {
            self.member.propose(Change::Advertise { member, address: address.clone() }).await?;
        }
        if let Some(authority) = &self.settings.own.enrolment
            && self.member.replica().read(|state| state.enrolment.authority.is_none())
        {
            self.member.propose(Change::SetEnrolmentAuthority(Box::new(authority.clone()))).await?;
        }
        Ok(())
    }

    /// Records the addresses of the other `members`, and forgets those of former ones. A state
    /// backup follows, because `fabric recover` must know which coordinators may still run.
    pub(super) async fn record_addresses(&self, members: &[PeerView]) -> Result<(), ProposeError> {
        let recorded = self.member.replica().read(|state| state.advertised.clone());
        let is_member = |id: u64| members.iter().any(|view| view.id == id);

        let mut changes = Vec::new();
        for view in members.iter().filter(|view| view.reachable) {
            let Some(facts) = view.facts.as_ref().filter(|facts| facts.id == view.id) else {
                continue;
            };
            let address = facts.advertised.as_ref();
            if let Some(address) = address.filter(|new| recorded.get(&view.id) != Some(new)) {
                changes.push(Change::Advertise { member: view.id, address: address.clone() });
            }
        }
        if is_member(self.settings.own.id) {
            let former = recorded.into_keys().filter(|id| !is_member(*id));
            changes
                .extend(former.map(|member| Change::Advertise { member, address: String::new() }));
        }

        for change in changes {
            self.member.propose(change).await?;
            self.request_state_backup();
        }
        Ok(())
    }

    /// Raises the level to that of this release, once all members understand it.
    async fn raise_level(&self) -> Result<(), ProposeError> {
        if self.has_reached_level() {
            return Ok(());
        }
        match self.member.propose(RAISE).await {
            Ok(_) | Err(ProposeError::Behind(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn has_reached_level(&self) -> bool {
        self.member.replica().read(|state| state.members.knows(&RAISE))
    }
}
