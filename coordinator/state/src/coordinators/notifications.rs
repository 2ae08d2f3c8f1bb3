//! The receivers of notifications, which alarms were sent to each, and which alarms operators have
//! acknowledged. A new leader neither repeats nor drops a notification.

use std::collections::BTreeMap;

use outrider_settings::alerts::ReceiverSettings;
use serde::{Deserialize, Serialize};

use crate::access::secrets::SealedSecret;
use crate::{Outcome, State};

/// Alarms that were sent to one receiver: their [`alarm_key`], and the text that was sent.
pub type SentAlarms = BTreeMap<String, String>;

/// A notification that the receiver accepted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SentNotification {
    pub receiver: String,
    pub began: SentAlarms,
    pub ended: Vec<String>,
}

/// A mail server or a webhook that was set through the API, and not in a configuration file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredReceiver {
    pub settings: ReceiverSettings,
    /// Passwords, keys and a webhook's URL, as one JSON object.
    pub secrets: SealedSecret,
    pub changed_by: String,
    pub changed_ms: u64,
}

/// An operator knows about an alarm. The alarm stays active.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Acknowledgement {
    pub by: String,
    pub at_ms: u64,
    pub note: String,
}

/// A change of receivers or acknowledgements. Alarms are named by their [`alarm_key`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AlertChange {
    /// Adds a receiver, or replaces the one of this name.
    SetReceiver {
        name: String,
        receiver: Box<StoredReceiver>,
    },
    RemoveReceiver {
        name: String,
    },
    Acknowledge {
        alarm: String,
        by: String,
        note: String,
    },
    /// An operator withdraws acknowledgements, or their alarms have ended.
    Unacknowledge {
        alarms: Vec<String>,
    },
}

/// Identifies an alarm while it lasts, whatever its wording.
pub fn alarm_key(code: &str, object: &str) -> String {
    format!("{code} {object}")
}

/// The end of the keys in [`State::alerts`] that belong to a stored receiver.
pub fn receiver_suffix(name: &str) -> String {
    format!(" [{name}]")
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

    pub(crate) fn change_alerts(&mut self, change: AlertChange, now: u64) -> Outcome {
        match change {
            AlertChange::SetReceiver { name, receiver } => {
                self.receivers.insert(name, *receiver);
            }
            AlertChange::RemoveReceiver { name } => {
                self.receivers.remove(&name);
                // A later receiver of this name must be sent the active alarms.
                let suffix = receiver_suffix(&name);
                self.alerts.retain(|record, _| !record.ends_with(&suffix));
            }
            AlertChange::Acknowledge { alarm, by, note } => {
                self.acknowledged.insert(alarm, Acknowledgement { by, at_ms: now, note });
            }
            AlertChange::Unacknowledge { alarms } => {
                for alarm in &alarms {
                    self.acknowledged.remove(alarm);
                }
            }
        }
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_receiver_forgets_what_it_was_sent_and_nothing_else() {
        let mut state = State::default();
        let records = ["mail to a@b [ops]", "report for mail to a@b [ops]", "mail to a@b [devops]"];
        for receiver in records.map(str::to_owned) {
            let began = [(alarm_key("host-down", "host/a"), "down".to_owned())].into();
            state.alert_sent(SentNotification { receiver, began, ended: Vec::new() });
        }
        state.change_alerts(AlertChange::RemoveReceiver { name: "ops".into() }, 1);
        assert_eq!(state.alerts.keys().collect::<Vec<_>>(), ["mail to a@b [devops]"]);
    }
}
