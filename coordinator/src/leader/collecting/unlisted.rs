//! Protects the recovery points that the catalogue lacks and that cannot return yet.
//!
//! Storage nodes take an unlisted tree with a missing page for the remains of a failed job, and erase
//! what lay below that page. After the coordinators have lost their state, it may be a recovery point
//! whose page is on a disk that is not mounted. So such trees are sent along with the listed ones.

use outrider_proto::root::Root;
use outrider_state::State;

use super::payload::{Payload, payload};
use crate::leader::Leader;

impl Leader {
    /// Has garbage collection treat the tree of a root record like that of a listed point, for as long
    /// as the record may belong to one.
    pub(crate) fn protect_unlisted(&self, root: Root) {
        self.with_term(|term| term.collecting.unlisted.insert(root.point, root));
    }

    /// Ends the protection of points that are in the catalogue again, or can no longer return.
    pub(super) fn prune_unlisted(&self) {
        let mut roots = self.with_term(|term| term.collecting.unlisted.clone()).unwrap_or_default();
        self.member.replica().read(|state| {
            roots.retain(|id, root| {
                state.points.contains_key(id)
                    || state.keeping.has_ended(id)
                    || !state.may_be_of(root.job, *id, root.taken_unix_ms)
            });
        });
        self.with_term(|term| term.collecting.unlisted.retain(|id, _| !roots.contains_key(id)));
    }

    /// What the storage nodes need to know for the next step.
    pub(super) fn collection_payload(&self) -> Payload {
        let state = self.member.replica().read(State::clone);
        let mut payload = payload(&state, self.member.clock().unix_millis());
        self.with_term(|term| {
            term.collecting.unlisted.values().for_each(|root| payload.add_unlisted(root));
        });
        payload
    }
}
