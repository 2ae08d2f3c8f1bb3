//! Records which alarms were sent to which receiver, so that a new leader neither repeats nor drops
//! one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Outcome, State};

/// Alarms that were sent to one receiver: code and object, and the text that was sent.
pub type Known = BTreeMap<String, String>;

/// A notification that the receiver accepted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SentNotification {
    pub receiver: String,
    pub began: Known,
    pub ended: Vec<String>,
}

impl State {
    /// Records an accepted notification.
    pub(crate) fn alert_sent(&mut self, sent: SentNotification) -> Outcome {
        let known = self.alerts.entry(sent.receiver.clone()).or_default();
        known.extend(sent.began);
        known.retain(|alarm, _| !sent.ended.contains(alarm));
        if known.is_empty() {
            self.alerts.remove(&sent.receiver);
        }
        Outcome::Done
    }
}
