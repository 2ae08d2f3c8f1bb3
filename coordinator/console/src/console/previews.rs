//! The previews that this leader has shown, and what came of their confirmations.
//!
//! They are only in memory. Another leader does not know them and refuses their confirmations, so
//! none is carried out twice.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::body::Bytes;
use outrider_coordinator::api::facts::Facts;
use parking_lot::Mutex;

use crate::auth::caller::new_secret;

/// For the facts of all previews. Beyond it, the oldest are dropped.
const MAX_BYTES: usize = 64 << 20;
const MAX_PREVIEWS: usize = 4096;

/// What one caller was shown.
pub(crate) struct Preview {
    pub(crate) identity: String,
    caller: String,
    pub(crate) facts: Arc<Facts>,
    size: usize,
    /// Locked while a confirmation runs.
    pub(crate) usage: Arc<tokio::sync::Mutex<Usage>>,
}

/// Whether a preview can still be confirmed.
#[derive(Debug, Clone, Default)]
pub(crate) enum Usage {
    #[default]
    Open,
    /// A confirmation broke off or failed, and may have taken effect.
    InDoubt,
    /// The request with this hash has got this JSON.
    Confirmed { request: blake3::Hash, answer: Bytes },
}

/// Oldest first.
#[derive(Default)]
pub(crate) struct Previews(Mutex<VecDeque<Arc<Preview>>>);

impl Previews {
    /// Returns the identity of the new preview.
    pub(crate) fn add(&self, caller: &str, facts: Facts) -> String {
        let identity = new_secret();
        let preview = Preview {
            identity: identity.clone(),
            caller: caller.to_owned(),
            size: facts.size(),
            facts: Arc::new(facts),
            usage: Arc::default(),
        };

        let mut previews = self.0.lock();
        let mut size = preview.size + previews.iter().map(|preview| preview.size).sum::<usize>();
        while (size > MAX_BYTES || previews.len() >= MAX_PREVIEWS)
            && let Some(oldest) = previews.pop_front()
        {
            size -= oldest.size;
        }

        previews.push_back(Arc::new(preview));
        identity
    }

    /// Only the caller who has seen a preview can confirm it.
    pub(crate) fn find(&self, caller: &str, identity: &str) -> Option<Arc<Preview>> {
        let is_wanted =
            |preview: &&Arc<Preview>| preview.identity == identity && preview.caller == caller;

        self.0.lock().iter().rfind(is_wanted).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preview_belongs_to_its_caller_until_newer_ones_need_its_room() {
        let previews = Previews::default();
        let first = previews.add("ann", Facts::default());
        assert!(previews.find("ann", &first).is_some());
        assert!(previews.find("bob", &first).is_none());

        let second = previews.add("ann", Facts::default());
        for _ in 2..=MAX_PREVIEWS {
            previews.add("bob", Facts::default());
        }

        assert!(previews.find("ann", &first).is_none());
        assert!(previews.find("ann", &second).is_some());
    }
}
