//! Folded claims, each of which replaces many others, so that the claims for a commit stay small
//! however long a job runs.

use std::collections::BTreeSet;

use async_trait::async_trait;
use outrider_proto::rpc;

use super::window::ClosedWindow;
use super::{JobState, JobStoreInner};

/// Combines the claims of many windows into one. The leading coordinator implements this.
#[async_trait]
pub trait ClaimFolder: Send + Sync + 'static {
    /// Returns one claim that covers all PGs of `windows`, or `None` if folding is not possible
    /// now. The claims are then kept, and folding is tried again when there are more.
    async fn fold(&self, windows: Vec<rpc::WindowClaim>) -> Option<rpc::WindowClaim>;
}

impl JobStoreInner {
    /// Folds the claims if they have grown enough since the last time.
    pub(super) async fn fold_claims(&self) {
        let Some(folder) = &self.folder else { return };
        let (windows, last) = {
            let mut state = self.lock();
            let bytes = state.claims.iter().map(ClosedWindow::size).sum::<usize>();
            if bytes < state.fold_at {
                return;
            }
            // Also updated after a failure, so that not every barrier tries again.
            state.fold_at = bytes + self.limits.fold_claims;
            let windows = state.claims.iter().map(ClosedWindow::to_rpc).collect();
            (windows, state.claims.iter().map(|claim| claim.number).max())
        };
        let Some(folded) = folder.fold(windows).await.as_ref().and_then(ClosedWindow::from_rpc)
        else {
            return;
        };
        let mut state = self.lock();
        state.replace(last, folded);
        state.fold_at =
            state.claims.iter().map(ClosedWindow::size).sum::<usize>() + self.limits.fold_claims;
    }
}

impl JobState {
    pub(super) fn add(&mut self, mut claim: ClosedWindow) {
        self.claims_made += 1;
        claim.number = self.claims_made;
        self.claims.push(claim);
    }

    /// Replaces all claims up to `last` with a single folded one.
    fn replace(&mut self, last: Option<u64>, mut folded: ClosedWindow) {
        let (old, new): (Vec<ClosedWindow>, Vec<ClosedWindow>) =
            std::mem::take(&mut self.claims).into_iter().partition(|c| Some(c.number) <= last);
        // PGs whose claims were dropped in the meantime are removed from the folded claim.
        let mut still: BTreeSet<_> = old.iter().flat_map(|c| &c.pgs).map(|c| c.pg).collect();
        folded.pgs.retain(|c| still.remove(&c.pg));
        if still.is_empty() {
            if !folded.pgs.is_empty() {
                self.add(folded);
            }
        } else {
            tracing::warn!(
                pgs = still.len(),
                "a folded claim leaves out placement groups: it is not used"
            );
            self.claims = old;
        }
        self.claims.extend(new);
    }
}
