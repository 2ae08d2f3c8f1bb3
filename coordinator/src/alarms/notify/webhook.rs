//! Sends notifications as HTTP calls.

use std::time::Duration;

use axum::http::{Request, Uri, header};
use outrider_settings::alerts::WebhookFormat;
use ring::hmac;

use super::news::Message;
use super::payload::{DiscordMentions, Notification, TeamsMessage, WebhookBody};
use super::receiver::DeliveryError;
use crate::config::{ProxyConfig, WebhookConfig};
use crate::outgoing::{Trust, call};

/// Longest message that Discord takes, in UTF-16 units.
const MAX_DISCORD_LENGTH: usize = 2_000;
/// Longest pause that is taken between two parts of a notification. After a longer one, all parts are
/// sent again.
const MAX_PAUSE_BETWEEN_PARTS: Duration = Duration::from_secs(10);

/// The host of a URL. The rest may be secret and must not be displayed.
pub(super) fn host(url: &str) -> String {
    let uri: Option<Uri> = url.parse().ok();
    uri.and_then(|uri| uri.host().map(str::to_owned)).unwrap_or_else(|| "without a host".to_owned())
}

/// Keeps the name of a VM from becoming a link or a mention in a chat. A zero-width space breaks the
/// markup of all these tools, which have no common way to escape it.
fn plain(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for letter in text.chars() {
        let mention = letter == '@' && !plain.ends_with(char::is_alphanumeric);
        plain.push(letter);
        if mention || matches!(letter, '<' | ']') {
            plain.push('\u{200b}');
        }
    }
    plain
}

/// Splits a text into parts of at most `limit` UTF-16 units: between alarms if possible, else between
/// lines or words.
fn split(mut text: &str, limit: usize) -> Vec<&str> {
    let mut parts = Vec::new();
    while !text.is_empty() {
        let mut units = 0;
        let excess = text.char_indices().find(|(_, letter)| {
            units += letter.len_utf16();
            units > limit
        });
        let end = excess.map_or(text.len(), |(end, _)| {
            let gaps = ["\n\n", "\n", " "].map(|gap| text[..end].rfind(gap).filter(|at| *at > 0));
            gaps.into_iter().flatten().next().unwrap_or(end)
        });
        parts.push(&text[..end]);
        text = text[end..].trim_start();
    }
    parts
}

/// One body for each call.
fn bodies(form: WebhookFormat, message: &Message) -> Vec<WebhookBody> {
    let text = plain(&message.json.text);
    match form {
        WebhookFormat::Full => {
            vec![WebhookBody::Full(Box::new(Notification { text, ..message.json.clone() }))]
        }
        WebhookFormat::Text => vec![WebhookBody::Text { text }],
        WebhookFormat::Discord => {
            let part = |part: &str| WebhookBody::Discord {
                content: part.to_owned(),
                allowed_mentions: DiscordMentions::default(),
            };
            split(&text, MAX_DISCORD_LENGTH).into_iter().map(part).collect()
        }
        WebhookFormat::Teams => {
            let lines = message.text.lines().filter(|line| !line.trim().is_empty());
            vec![WebhookBody::Teams(TeamsMessage::new(plain(&message.subject), lines.map(plain)))]
        }
    }
}

pub(super) async fn send(
    config: &WebhookConfig,
    message: &Message,
    proxy: &ProxyConfig,
) -> Result<(), DeliveryError> {
    for (number, part) in bodies(config.form, message).iter().enumerate() {
        let body = serde_json::to_string(part).expect("the bodies have text keys only");
        while let Err(failure) = post(config, body.clone(), proxy).await {
            // The parts of one notification can exceed the rate limit by themselves.
            match failure.retry_after {
                Some(pause) if number > 0 && pause <= MAX_PAUSE_BETWEEN_PARTS => {
                    tokio::time::sleep(pause).await;
                }
                _ => return Err(failure),
            }
        }
    }
    Ok(())
}

async fn post(
    config: &WebhookConfig,
    body: String,
    proxy: &ProxyConfig,
) -> Result<(), DeliveryError> {
    let uri: Uri = config.url.parse().map_err(|e| format!("its url is malformed: {e}"))?;
    let mut request = Request::post(uri).header(header::CONTENT_TYPE, "application/json");
    if let Some(secret) = &config.secret_file {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.secret()?.as_bytes());
        let signature = hex::encode(hmac::sign(&key, body.as_bytes()));
        request = request.header("x-outrider-signature", format!("sha256={signature}"));
    }
    let request = request.body(body.into_bytes()).map_err(|e| e.to_string())?;
    let response = call(request, Trust::file_or_system(config.ca_file.as_ref()), proxy).await?;
    if response.status().is_success() {
        return Ok(());
    }
    Err(DeliveryError::after(&response, format!("the server answered {}", response.status())))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn content(form: WebhookFormat, message: &Message) -> Vec<Value> {
        let json = |body| serde_json::to_value(body).expect("JSON");
        bodies(form, message).into_iter().map(json).collect()
    }

    #[test]
    fn markup_in_a_name_is_neither_a_link_nor_a_mention() {
        let name = "<!channel> @all [here](https://example.com) web@replica";
        let message = Message::new(name.into(), name.into(), "f", Notification::default());
        for form in
            [WebhookFormat::Full, WebhookFormat::Text, WebhookFormat::Discord, WebhookFormat::Teams]
        {
            let sent = content(form, &message)[0].to_string();
            assert!(["<!", "@all", "]("].iter().all(|markup| !sent.contains(markup)), "{sent}");
            assert!(sent.contains("web@replica") && sent.replace('\u{200b}', "").contains(name));
        }
    }

    #[test]
    fn a_long_message_reaches_discord_in_parts_that_end_between_alarms() {
        let alarm =
            |n| format!("VM \"büro 💾 {n}\" is late\n  What to do: {}\n\n", "x ".repeat(70));
        let message =
            Message::new("s".into(), (0..48).map(alarm).collect(), "f", Notification::default());
        let parts = content(WebhookFormat::Discord, &message);
        let parts: Vec<&str> = parts.iter().filter_map(|part| part["content"].as_str()).collect();
        assert!(parts.iter().all(|part| part.encode_utf16().count() <= MAX_DISCORD_LENGTH));
        for whole in (0..48).map(alarm) {
            assert!(parts.iter().any(|part| part.contains(whole.trim_end())), "{whole}");
        }
        assert_eq!(split("ab cd💾💾💾", 4), ["ab", "cd💾", "💾💾"]);
    }

    #[test]
    fn each_chat_tool_gets_the_form_that_it_shows() {
        let message = Message::test("f");
        let of = |form| content(form, &message).remove(0);
        let line = "This is a test. Messages about alarms arrive here.";
        let text = format!("Outrider: test message\n{line}\n");
        assert_eq!(
            of(WebhookFormat::Full),
            json!({ "text": text, "fabric": "f", "began": [], "ended": [], "test": true })
        );
        assert_eq!(of(WebhookFormat::Text), json!({ "text": text }));
        assert_eq!(
            of(WebhookFormat::Discord),
            json!({ "content": text, "allowed_mentions": { "parse": [] } })
        );
        let block = |text, weight| json!({ "type": "TextBlock", "text": text, "weight": weight, "wrap": true });
        let body = [
            block("Outrider: test message", "bolder"),
            block(line, "default"),
            block("Fabric f", "default"),
        ];
        let card = json!({ "type": "AdaptiveCard", "version": "1.4", "body": body });
        let card =
            json!({ "contentType": "application/vnd.microsoft.card.adaptive", "content": card });
        assert_eq!(of(WebhookFormat::Teams), json!({ "type": "message", "attachments": [card] }));
    }
}
