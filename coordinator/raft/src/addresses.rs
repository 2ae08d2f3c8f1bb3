//! Follows members whose addresses have changed.
//!
//! The log has the address of each member, but cannot be changed while no quorum is reachable. So a
//! member that does not answer is also looked for at its address in this member's file, and at the
//! one that it has named in its own questions. An address counts once that member answers there.
//! The next leader then writes it to the log.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::{BasicNode, ChangeMembers};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::member::Member;
use crate::peers::{self, MembershipView};

/// The body of a member's regular question: where its own file says that it is.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OwnAddress {
    pub(crate) id: u64,
    pub(crate) address: String,
}

/// Addresses by the numbers of members. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct AddressBook {
    named: Arc<Mutex<BTreeMap<u64, String>>>,
    confirmed: Arc<Mutex<BTreeMap<u64, String>>>,
}

impl AddressBook {
    pub(crate) fn note(&self, sender: OwnAddress) {
        self.named.lock().insert(sender.id, sender.address);
    }

    /// Where to call a member that the log has at `recorded`.
    pub(crate) fn resolve(&self, id: u64, recorded: &str) -> String {
        self.confirmed.lock().get(&id).map_or(recorded, String::as_str).to_owned()
    }
}

impl Member {
    /// Looks for a member that does not answer at `silent`.
    pub(super) async fn find_moved(&self, id: u64, silent: &str) {
        let book = self.network().addresses();
        let Some(recorded) = self.recorded_membership().members.remove(&id) else { return };
        let named = book.named.lock().get(&id).cloned();
        let mut candidates = Vec::from_iter(
            [named, self.listed().get(&id).cloned(), Some(recorded)].into_iter().flatten(),
        );
        candidates.retain(|address| address != silent);
        candidates.dedup();

        for address in candidates {
            let answer = peers::ask(self.network(), &address).await;
            if matches!(answer, Ok(facts) if facts.id == id) {
                tracing::info!(
                    id,
                    from = silent,
                    to = address,
                    "a coordinator has another address"
                );
                book.confirmed.lock().insert(id, address);
                return;
            }
        }
    }

    /// Writes the new addresses to the log. Does nothing unless this member leads.
    pub(super) async fn record_addresses(&self) {
        if self.leads().is_none() {
            return;
        }
        let recorded = self.recorded_membership();
        let mut current = self.membership().members;
        current.extend(self.own_new_address(&recorded).map(|address| (self.id(), address)));
        current.retain(|id, address| recorded.members.get(id).is_some_and(|old| old != address));
        if current.is_empty() {
            return;
        }

        let Ok(_changing) = self.changing().try_lock() else { return };
        let nodes = current.iter().map(|(id, address)| (*id, BasicNode::new(address))).collect();
        match self.change(ChangeMembers::SetNodes(nodes)).await {
            Ok(()) => {
                tracing::info!(addresses = ?current, "new addresses of coordinators recorded");
            }
            Err(error) => tracing::debug!(%error, "new addresses were not recorded; will retry"),
        }
    }

    /// The address in this member's file, if another member reaches it there, or there is none.
    fn own_new_address(&self, recorded: &MembershipView) -> Option<String> {
        let listed = self.listed().get(&self.id())?;
        let mut others = self.views().into_iter().filter(|view| view.id != self.id());
        let is_reached = recorded.voters == [self.id()]
            || others.any(|view| {
                let roll = view.facts.map(|facts| facts.membership).unwrap_or_default();
                roll.at == recorded.at && roll.members.get(&self.id()) == Some(listed)
            });
        is_reached.then(|| listed.clone())
    }

    fn recorded_membership(&self) -> MembershipView {
        MembershipView::of(&self.raft().metrics().borrow())
    }

    /// A membership with the addresses at which its members answer.
    pub(super) fn with_current_addresses(&self, mut roll: MembershipView) -> MembershipView {
        for (id, address) in &mut roll.members {
            *address = self.network().addresses().resolve(*id, address);
        }
        roll
    }
}
