//! The JSON that webhooks receive.

use outrider_api as api;
use outrider_control::alarm::Alarm;
use serde::Serialize;

/// The body of `form = "full"`. Its keys are stable, because scripts read them.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Notification {
    /// Subject and text. Chat tools display this key.
    pub(super) text: String,
    pub(super) fabric: String,
    pub(super) began: Vec<ActiveAlarm>,
    pub(super) ended: Vec<EndedAlarm>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) report: Option<RegularReport>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) restores: Vec<api::Job>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) test: bool,
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct ActiveAlarm {
    pub(super) code: &'static str,
    pub(super) object: String,
    pub(super) what: String,
    pub(super) next: String,
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct EndedAlarm {
    pub(super) code: String,
    pub(super) object: String,
    /// The text that was sent when the alarm began.
    pub(super) what: String,
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct RegularReport {
    pub(super) alarms: Vec<ActiveAlarm>,
    pub(super) protected: usize,
    pub(super) vms: usize,
    pub(super) unprotected: Vec<UnprotectedVm>,
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct UnprotectedVm {
    pub(super) name: String,
    pub(super) condition: &'static str,
    pub(super) why: String,
}

impl From<&Alarm> for ActiveAlarm {
    fn from(alarm: &Alarm) -> Self {
        let Alarm { code, object, what, next, .. } = alarm.clone();
        Self { code: code.as_str(), object, what, next }
    }
}

/// The body of one call, in the form that its endpoint expects.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum WebhookBody {
    Full(Box<Notification>),
    Text { text: String },
    Discord { content: String, allowed_mentions: DiscordMentions },
    Teams(TeamsMessage),
}

/// The kinds of mention that Discord acts on.
#[derive(Debug, Default, Serialize)]
pub(super) struct DiscordMentions {
    parse: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(tag = "type", rename = "message")]
pub(super) struct TeamsMessage {
    attachments: [TeamsAttachment; 1],
}

#[derive(Debug, Serialize)]
struct TeamsAttachment {
    #[serde(rename = "contentType")]
    content_type: &'static str,
    content: AdaptiveCard,
}

#[derive(Debug, Serialize)]
#[serde(tag = "type")]
struct AdaptiveCard {
    version: &'static str,
    body: Vec<TextBlock>,
}

#[derive(Debug, Serialize)]
#[serde(tag = "type")]
struct TextBlock {
    text: String,
    weight: &'static str,
    wrap: bool,
}

impl TeamsMessage {
    /// A card with a bold title, and a paragraph for each line.
    pub(super) fn new(title: String, lines: impl Iterator<Item = String>) -> Self {
        let block = |text, weight| TextBlock { text, weight, wrap: true };
        let lines = lines.map(|line| block(line, "default"));
        let body = std::iter::once(block(title, "bolder")).chain(lines).collect();
        let content_type = "application/vnd.microsoft.card.adaptive";
        let content = AdaptiveCard { version: "1.4", body };
        Self { attachments: [TeamsAttachment { content_type, content }] }
    }
}
