//! The receivers of notifications.

use std::collections::BTreeMap;
use std::time::Duration;

use super::news::Message;
use super::{mail, webhook};
use crate::config::{AlertsConfig, MailConfig, WebhookConfig};

/// Time limit for sending a notification. It is retried later.
const PATIENCE: Duration = Duration::from_secs(30);

/// A receiver, with the name that the state and the alarms use.
pub(crate) struct Receiver {
    name: String,
    /// Codes of the alarms that it gets, or their beginnings with `*`. Empty: all.
    only: Vec<String>,
    way: Way,
}

enum Way {
    Mail(MailConfig),
    Webhook(WebhookConfig),
}

/// All receivers in the configuration.
pub(crate) fn all(config: &AlertsConfig) -> Vec<Receiver> {
    let mail = config.mail.iter().map(|mail| Receiver {
        name: format!("mail to {}", mail.to.join(", ")),
        only: mail.only.clone(),
        way: Way::Mail(mail.clone()),
    });
    let webhooks = config.webhooks.iter().map(|hook| Receiver {
        // Omit the URL's path, because it is often a secret.
        name: format!("webhook {}", webhook::host(&hook.url)),
        only: hook.only.clone(),
        way: Way::Webhook(hook.clone()),
    });
    // The state records by name what was sent, so two channels of one chat server need two names.
    let mut taken: BTreeMap<String, u32> = BTreeMap::new();
    let numbered = mail.chain(webhooks).map(|mut receiver| {
        let count = taken.entry(receiver.name.clone()).or_default();
        *count += 1;
        if *count > 1 {
            receiver.name = format!("{} ({count})", receiver.name);
        }
        receiver
    });
    numbered.collect()
}

impl Receiver {
    pub(crate) fn only(&self) -> &[String] {
        &self.only
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Whether the receiver gets events with this code.
    pub(super) fn wants(&self, code: &str) -> bool {
        let fits = |wanted: &String| match wanted.strip_suffix('*') {
            Some(start) => code.starts_with(start),
            None => code == wanted,
        };
        self.only.is_empty() || self.only.iter().any(fits)
    }

    /// Sends a notification. The error is a clause that says why it was not accepted.
    pub(super) async fn send(&self, message: &Message) -> Result<(), String> {
        let sending = async {
            match &self.way {
                Way::Mail(config) => mail::send(config, message).await,
                Way::Webhook(config) => webhook::send(config, message).await,
            }
        };
        let late = || format!("no answer within {} s", PATIENCE.as_secs());
        tokio::time::timeout(PATIENCE, sending).await.unwrap_or_else(|_| Err(late()))
    }
}
