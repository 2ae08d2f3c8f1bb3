//! Sends notifications as HTTP calls.

use axum::http::{Request, Uri, header};
use ring::hmac;
use serde_json::{Value, json};

use super::news::Message;
use crate::config::{Form, WebhookConfig};
use crate::outgoing::{call, read};

/// Longest message that Discord takes, characters.
const DISCORD: usize = 2_000;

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

/// The JSON that the endpoint expects.
fn content(form: Form, message: &Message) -> Value {
    let text = plain(message.json["text"].as_str().unwrap_or_default());
    match form {
        Form::Full => {
            let mut full = message.json.clone();
            full["text"] = text.into();
            full
        }
        Form::Text => json!({ "text": text }),
        Form::Discord => {
            json!({ "content": text.chars().take(DISCORD).collect::<String>(), "allowed_mentions": { "parse": [] } })
        }
        Form::Teams => {
            let block = |text: &str, weight: &str| json!({ "type": "TextBlock", "text": plain(text), "weight": weight, "wrap": true });
            let lines = message.text.lines().filter(|line| !line.trim().is_empty());
            let lines = lines.map(|line| block(line, "default"));
            let body: Vec<Value> =
                std::iter::once(block(&message.subject, "bolder")).chain(lines).collect();
            let card = json!({ "type": "AdaptiveCard", "version": "1.4", "body": body });
            let kind = "application/vnd.microsoft.card.adaptive";
            json!({ "type": "message", "attachments": [{ "contentType": kind, "content": card }] })
        }
    }
}

pub(super) async fn send(config: &WebhookConfig, message: &Message) -> Result<(), String> {
    let uri: Uri = config.url.parse().map_err(|e| format!("its url is malformed: {e}"))?;
    let body = content(config.form, message).to_string();
    let mut request = Request::post(uri).header(header::CONTENT_TYPE, "application/json");
    if let Some(secret) = &config.secret_file {
        let secret = read(secret)?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.trim_ascii_end());
        let signature = hex::encode(hmac::sign(&key, body.as_bytes()));
        request = request.header("x-outrider-signature", format!("sha256={signature}"));
    }
    let request = request.body(body.into_bytes()).map_err(|e| e.to_string())?;
    let status = call(request, config.ca_file.as_deref()).await?.status();
    if status.is_success() { Ok(()) } else { Err(format!("the server answered {status}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_in_a_name_is_neither_a_link_nor_a_mention() {
        let name = "<!channel> @all [here](https://example.com) web@replica";
        let message = Message::new(name.into(), name.into(), "f", &json!({}));
        for form in [Form::Full, Form::Text, Form::Discord, Form::Teams] {
            let sent = content(form, &message).to_string();
            assert!(["<!", "@all", "]("].iter().all(|markup| !sent.contains(markup)), "{sent}");
            assert!(sent.contains("web@replica") && sent.replace('\u{200b}', "").contains(name));
        }
    }

    #[test]
    fn each_chat_tool_gets_the_form_that_it_shows() {
        let message = Message::test("f");
        let of = |form| content(form, &message);
        assert_eq!(of(Form::Full)["test"], true);
        assert_eq!(of(Form::Text).as_object().map(serde_json::Map::len), Some(1));
        assert!(of(Form::Discord)["content"].as_str().is_some_and(|text| text.contains("test")));
        let card = &of(Form::Teams)["attachments"][0]["content"];
        assert_eq!(card["body"][0]["text"], "Outrider: test message");
    }
}
