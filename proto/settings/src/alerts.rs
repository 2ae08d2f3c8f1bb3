//! The receivers of notifications that operators set through the console or the command line.
//!
//! These types are also stored, and refuse unknown keys: a new field needs a Raft level, and must be
//! omitted while it has its default.

use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::value::millis;

/// A mail server or a webhook, without its secrets. Exactly one of `mail` and `webhook` is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReceiverSettings {
    /// The mail server and the addresses.
    pub mail: Option<MailSettings>,
    /// The format of the webhook's JSON. Its URL is a secret.
    pub webhook: Option<WebhookFormat>,
    /// PEM certificates of a private CA. Mail trusts them besides the system's, a webhook instead.
    pub ca_pem: Option<String>,
    /// What is sent, and when.
    pub delivery: DeliverySettings,
}

/// A mail server, and the mail's sender and recipients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MailSettings {
    /// The SMTP server: HOST or HOST:PORT
    #[arg(long)]
    pub server: String,
    /// How the connection is protected
    #[arg(long, value_enum, default_value_t)]
    pub encryption: MailEncryption,
    /// Sender address
    #[arg(long, value_name = "ADDRESS")]
    pub from: String,
    /// Recipient addresses
    #[arg(long, required = true, value_delimiter = ',', value_name = "ADDRESS")]
    pub to: Vec<String>,
    /// Login name; without it the server must accept mail without a login
    #[arg(long)]
    pub user: Option<String>,
    /// Log in with OAuth 2.0 (Microsoft 365, Gmail): the provider's token endpoint
    #[arg(long, value_name = "URL", requires = "oauth_client_id")]
    pub oauth_token_url: Option<String>,
    /// The application's id at the OAuth provider
    #[arg(long, value_name = "ID", requires = "oauth_token_url")]
    pub oauth_client_id: Option<String>,
    /// OAuth scopes, separated by spaces
    #[arg(long, value_name = "SCOPES", requires = "oauth_token_url")]
    pub oauth_scope: Option<String>,
    /// Reach the server through the coordinators' HTTP proxy
    #[arg(long)]
    pub use_proxy: bool,
}

/// What a receiver is sent, and when.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DeliverySettings {
    /// Send only alarms with these codes; a code may end with `*`
    #[arg(long, value_delimiter = ',', value_name = "CODE")]
    pub only: Vec<String>,
    /// How long an alarm must last before it is sent (default: one minute)
    #[arg(long = "after", value_parser = millis, value_name = "TIME")]
    pub after_ms: Option<u64>,
    /// Send alarms that are not urgent together, at most one message in this time
    #[arg(long = "digest", value_parser = millis, value_name = "TIME")]
    pub digest_ms: Option<u64>,
    /// Hours in which only urgent alarms are sent, such as 22:00-06:00
    #[arg(long = "quiet-hours", value_name = "HOURS")]
    pub quiet: Vec<String>,
    /// When to send a report of all VMs and alarms, such as "daily at 08:00"
    #[arg(long, value_name = "RULE")]
    pub report: Option<String>,
    /// Time zone of the quiet hours and the report (default: UTC)
    #[arg(long)]
    pub zone: Option<String>,
    /// Also report the end of each restore
    #[arg(long)]
    pub restores: bool,
    /// Also report the end of each test restore; mail has the boot screenshot
    #[arg(long)]
    pub test_restores: bool,
    /// Also send the report on each month when it has ended; mail has it as an attachment
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub monthly_report: bool,
}

/// How a connection to a mail server is protected.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum MailEncryption {
    /// The connection starts unencrypted and must be encrypted before the login; port 587
    #[default]
    Starttls,
    /// The connection is encrypted from the start; port 465
    Tls,
    /// The connection is never encrypted; port 25
    None,
}

/// The format of the JSON that a webhook expects.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum WebhookFormat {
    /// All parts of the notification, and `text`, which Slack, Mattermost and Rocket.Chat show
    #[default]
    Full,
    /// `text` alone, for Google Chat
    Text,
    /// A card for a workflow of Microsoft Teams
    Teams,
    /// A message of Discord
    Discord,
}
