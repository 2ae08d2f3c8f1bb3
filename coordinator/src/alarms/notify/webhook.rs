//! Sends notifications as HTTP calls.

use std::time::Duration;

use axum::http::{Request, Uri, header};
use ring::hmac;
use serde_json::{Value, json};

use super::news::Message;
use super::receiver::NotSent;
use crate::config::{Form, ProxyConfig, WebhookConfig};
use crate::outgoing::{Trust, call, read_secret};

/// Longest message that Discord takes, in UTF-16 units.
const DISCORD: usize = 2_000;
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

/// The JSON that the endpoint expects, one value for each call.
fn content(form: Form, message: &Message) -> Vec<Value> {
    let text = plain(message.json["text"].as_str().unwrap_or_default());
    match form {
        Form::Full => {
            let mut full = message.json.clone();
            full["text"] = text.into();
            vec![full]
        }
        Form::Text => vec![json!({ "text": text })],
        Form::Discord => {
            let part = |part| json!({ "content": part, "allowed_mentions": { "parse": [] } });
            split(&text, DISCORD).into_iter().map(part).collect()
        }
        Form::Teams => {
            let block = |text: &str, weight: &str| json!({ "type": "TextBlock", "text": plain(text), "weight": weight, "wrap": true });
            let lines = message.text.lines().filter(|line| !line.trim().is_empty());
            let lines = lines.map(|line| block(line, "default"));
            let body: Vec<Value> =
                std::iter::once(block(&message.subject, "bolder")).chain(lines).collect();
            let card = json!({ "type": "AdaptiveCard", "version": "1.4", "body": body });
            let kind = "application/vnd.microsoft.card.adaptive";
            vec![
                json!({ "type": "message", "attachments": [{ "contentType": kind, "content": card }] }),
            ]
        }
    }
}

pub(super) async fn send(
    config: &WebhookConfig,
    message: &Message,
    proxy: &ProxyConfig,
) -> Result<(), NotSent> {
    for (number, part) in content(config.form, message).iter().enumerate() {
        while let Err(failure) = post(config, part.to_string(), proxy).await {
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

async fn post(config: &WebhookConfig, body: String, proxy: &ProxyConfig) -> Result<(), NotSent> {
    let uri: Uri = config.url.parse().map_err(|e| format!("its url is malformed: {e}"))?;
    let mut request = Request::post(uri).header(header::CONTENT_TYPE, "application/json");
    if let Some(secret) = &config.secret_file {
        let key = hmac::Key::new(hmac::HMAC_SHA256, read_secret(secret)?.as_bytes());
        let signature = hex::encode(hmac::sign(&key, body.as_bytes()));
        request = request.header("x-outrider-signature", format!("sha256={signature}"));
    }
    let request = request.body(body.into_bytes()).map_err(|e| e.to_string())?;
    let response = call(request, Trust::file_or_system(config.ca_file.as_deref()), proxy).await?;
    if response.status().is_success() {
        return Ok(());
    }
    Err(NotSent::after(&response, format!("the server answered {}", response.status())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_in_a_name_is_neither_a_link_nor_a_mention() {
        let name = "<!channel> @all [here](https://example.com) web@replica";
        let message = Message::new(name.into(), name.into(), "f", &json!({}));
        for form in [Form::Full, Form::Text, Form::Discord, Form::Teams] {
            let sent = content(form, &message)[0].to_string();
            assert!(["<!", "@all", "]("].iter().all(|markup| !sent.contains(markup)), "{sent}");
            assert!(sent.contains("web@replica") && sent.replace('\u{200b}', "").contains(name));
        }
    }

    #[test]
    fn a_long_message_reaches_discord_in_parts_that_end_between_alarms() {
        let alarm =
            |n| format!("VM \"büro 💾 {n}\" is late\n  What to do: {}\n\n", "x ".repeat(70));
        let message = Message::new("s".into(), (0..48).map(alarm).collect(), "f", &json!({}));
        let parts = content(Form::Discord, &message);
        let parts: Vec<&str> = parts.iter().filter_map(|part| part["content"].as_str()).collect();
        assert!(parts.iter().all(|part| part.encode_utf16().count() <= DISCORD));
        for whole in (0..48).map(alarm) {
            assert!(parts.iter().any(|part| part.contains(whole.trim_end())), "{whole}");
        }
        assert_eq!(split("ab cd💾💾💾", 4), ["ab", "cd💾", "💾💾"]);
    }

    #[test]
    fn each_chat_tool_gets_the_form_that_it_shows() {
        let message = Message::test("f");
        let of = |form| content(form, &message).remove(0);
        assert_eq!(of(Form::Full)["test"], true);
        assert_eq!(of(Form::Text).as_object().map(serde_json::Map::len), Some(1));
        assert!(of(Form::Discord)["content"].as_str().is_some_and(|text| text.contains("test")));
        let card = &of(Form::Teams)["attachments"][0]["content"];
        assert_eq!(card["body"][0]["text"], "Outrider: test message");
    }
}
