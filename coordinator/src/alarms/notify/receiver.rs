//! The receivers of notifications.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Response;

use super::mail::Mailer;
use super::news::Message;
use super::webhook;
use crate::config::{AlertsConfig, ProxyConfig, WebhookConfig};
use crate::outgoing::{OutgoingError, retry_after};

/// Time limit for sending a notification. It is retried later.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// A receiver, with the name that the state and the alarms use.
pub struct Receiver {
    name: String,
    /// Codes of the alarms that it gets, or their beginnings with `*`. Empty: all.
    only: Vec<String>,
    way: Channel,
}

enum Channel {
    Mail { mailer: Arc<Mailer>, to: String },
    Webhook(WebhookConfig),
}

/// Why a receiver did not accept a notification.
#[derive(Debug)]
pub(super) struct DeliveryError {
    /// A clause.
    reason: String,
    /// The pause that the server asks for.
    pub(super) retry_after: Option<Duration>,
}

impl DeliveryError {
    /// A failure with the pause that this response asks for.
    pub(super) fn after(response: &Response<Vec<u8>>, reason: String) -> Self {
        Self { reason, retry_after: retry_after(response.headers()) }
    }
}

impl From<String> for DeliveryError {
    fn from(reason: String) -> Self {
        Self { reason, retry_after: None }
    }
}

impl From<OutgoingError> for DeliveryError {
    fn from(error: OutgoingError) -> Self {
        error.to_string().into()
    }
}

impl fmt::Display for DeliveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)?;
        self.retry_after.map_or(Ok(()), |pause| write!(f, " (retry after {} s)", pause.as_secs()))
    }
}

/// All receivers in the configuration.
pub fn all(config: &AlertsConfig) -> Vec<Receiver> {
    // Each address is a receiver, so that one that is refused is named and retried by itself.
    let mail = config.mail.iter().flat_map(|mail| {
        let mailer = Arc::new(Mailer::new(mail.clone()));
        mail.to.iter().map(move |to| Receiver {
            name: format!("mail to {to}"),
            only: mail.only.clone(),
            way: Channel::Mail { mailer: Arc::clone(&mailer), to: to.clone() },
        })
    });
    let webhooks = config.webhooks.iter().map(|hook| Receiver {
        // Omit the URL's path, because it is often a secret.
        name: format!("webhook {}", webhook::host(&hook.url)),
        only: hook.only.clone(),
        way: Channel::Webhook(hook.clone()),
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
    pub fn only(&self) -> &[String] {
        &self.only
    }

    pub fn name(&self) -> &str {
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

    pub(super) async fn send(
        &self,
        message: &Message,
        proxy: &ProxyConfig,
    ) -> Result<(), DeliveryError> {
        let sent = match &self.way {
            Channel::Mail { mailer, to } => {
                let _turn = mailer.turn().await;
                tokio::time::timeout(SEND_TIMEOUT, Box::pin(mailer.send(to, message, proxy))).await
            }
            Channel::Webhook(config) => {
                tokio::time::timeout(SEND_TIMEOUT, Box::pin(webhook::send(config, message, proxy)))
                    .await
            }
        };
        sent.unwrap_or_else(
            |_| Err(format!("no answer within {} s", SEND_TIMEOUT.as_secs()).into()),
        )
    }
}
