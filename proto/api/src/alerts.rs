//! Acknowledgements of alarms, and the receivers of notifications.
//!
//! Requests with secrets do not implement `Debug`, so that they cannot be logged.

use outrider_settings::alerts::ReceiverSettings;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::general::Empty;
use crate::status::Alarm;

calls! {
    alert_calls;

    /// acknowledge an alarm until it ends, or undo that
    acknowledge: POST "/alarms/acknowledge" (AcknowledgeRequest) -> Alarm, Operator, unscoped,
        coded_objections,
        example(r#"{"code": "host-down", "object": "host/hv3", "note": "new disk on Monday"}"#);
    /// the receivers of alerts
    receivers: GET "/alerts" () -> AlertReceivers, Admin, previews;
    /// add or replace a mail server or a webhook
    set_receiver: POST "/alerts/receivers" (SetReceiverRequest) -> StoredAlertReceiver, Admin,
        coded_objections,
        example(concat!(
            r#"{"name": "chat", "settings": {"webhook": "teams"}, "secrets": {"url": "#,
            r#""https://chat.example.com/abc"}}"#,
        )),
        edits;
    /// remove a receiver
    remove_receiver: DELETE "/alerts/receivers/{receiver}" () -> Empty, Admin, coded_objections,
        edits;
    /// send a test message to one receiver, or to each
    test: POST "/alerts/test" (AlertTestRequest) -> AlertTest, Admin, coded_objections;
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AcknowledgeRequest {
    pub code: String,
    pub object: String,
    /// For other operators.
    #[serde(default)]
    pub note: String,
    /// Withdraws the acknowledgement.
    #[serde(default)]
    pub undo: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AlertReceivers {
    /// Each mail address and each webhook.
    pub receivers: Vec<AlertReceiver>,
    /// What was set through this API.
    pub stored: Vec<StoredAlertReceiver>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AlertReceiver {
    pub name: String,
    /// Patterns of the alarm codes that it gets; empty: all.
    pub only: Vec<String>,
    /// Its name in `stored`. Null if it is in the leader's configuration file, and so read-only.
    pub stored_as: Option<String>,
    #[serde(default)]
    pub condition: ReceiverCondition,
    /// Why the last notification or test message did not reach it. Null if it did, or none was due.
    pub failure: Option<String>,
}

/// Whether the last message has reached a receiver.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum ReceiverCondition {
    #[default]
    Ready,
    TestFailed,
    Failing,
}

impl ReceiverCondition {
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::TestFailed => "test failed",
            Self::Failing => "failing",
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct StoredAlertReceiver {
    pub name: String,
    /// The worst among its addresses.
    #[serde(default)]
    pub condition: ReceiverCondition,
    pub settings: ReceiverSettings,
    /// The host in a webhook's URL.
    pub webhook_host: Option<String>,
    /// Names of the secrets that are set. No call returns their values.
    pub secrets: Vec<String>,
    pub changed_by: String,
    pub changed_unix_ms: u64,
}

#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetReceiverRequest {
    pub name: String,
    pub settings: ReceiverSettings,
    #[serde(default)]
    pub secrets: ReceiverSecrets,
    /// Replaces the receiver of this name.
    #[serde(default)]
    pub replace: bool,
}

/// When a receiver is replaced, an omitted secret is kept and an empty one is removed. The secrets of
/// a mail login are kept only if they go to the same server in the same way.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReceiverSecrets {
    /// Of the mail login.
    pub password: Option<String>,
    pub oauth_client_secret: Option<String>,
    /// Without it, the client credentials grant is used.
    pub oauth_refresh_token: Option<String>,
    /// Of the webhook.
    pub url: Option<String>,
    /// Signs the webhook's bodies with HMAC-SHA256.
    pub signing_key: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AlertTestRequest {
    /// The name of a stored receiver; without it, all receivers are tested.
    pub receiver: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AlertTest {
    pub receivers: Vec<AlertDelivery>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AlertDelivery {
    pub name: String,
    /// Null if the message was sent.
    pub error: Option<String>,
}
