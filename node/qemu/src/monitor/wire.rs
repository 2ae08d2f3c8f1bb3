//! The messages of QMP and of the guest agent. Pure.
//!
//! A payload is a [`Value`] only in transit: its type follows from the command or event, which a
//! reader knows only after it has parsed the message.

use std::marker::PhantomData;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// One of the [`commands`](super::commands), whose reply is an `R`.
#[derive(Debug)]
#[must_use]
pub struct Command<R = IgnoredAny> {
    /// Its name in QEMU's schema.
    pub name: &'static str,
    arguments: Value,
    reply: PhantomData<fn() -> R>,
}

#[derive(Serialize)]
struct Request<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    arguments: Option<&'a Value>,
    execute: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u64>,
}

impl<R> Command<R> {
    pub(crate) fn new(name: &'static str, arguments: impl Serialize) -> Self {
        Self { name, arguments: sorted(arguments), reply: PhantomData }
    }

    /// The request for a socket.
    pub(crate) fn line(&self, id: Option<u64>) -> Vec<u8> {
        let has_arguments = self.arguments.as_object().is_some_and(|all| !all.is_empty());
        let arguments = has_arguments.then_some(&self.arguments);
        (to_json(Request { arguments, execute: self.name, id }) + "\n").into_bytes()
    }

    /// The request for libvirt, which adds the id.
    pub fn passthrough(&self) -> String {
        to_json(Request { arguments: Some(&self.arguments), execute: self.name, id: None })
    }
}

/// An answer or an event.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Message {
    /// Any JSON that the request had: Outrider sends a number, libvirt a string.
    pub(super) id: Value,
    pub(super) event: Option<String>,
    pub(super) data: Value,
    r#return: Option<Value>,
    error: Option<Refusal>,
}

/// The error in an answer.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Refusal {
    pub(super) class: String,
    pub(super) desc: Option<String>,
}

/// Why an answer holds no reply.
#[derive(Debug, thiserror::Error)]
pub enum ReplyError {
    /// The command was refused.
    #[error("{}", .0.desc.as_deref().unwrap_or("no reason given"))]
    Refused(Refusal),
    /// The answer is empty.
    #[error("the answer holds neither \"return\" nor \"error\"")]
    Missing,
    /// The answer is not JSON, or a field has another type than in QEMU's schema.
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
}

impl Message {
    /// # Errors
    /// [`ReplyError::Malformed`].
    pub fn parse(text: impl AsRef<[u8]>) -> Result<Self, ReplyError> {
        Ok(serde_json::from_slice(text.as_ref())?)
    }

    /// What the command returned.
    ///
    /// # Errors
    /// [`ReplyError`].
    pub fn reply<R: DeserializeOwned>(self) -> Result<R, ReplyError> {
        match self.error {
            Some(refusal) => Err(ReplyError::Refused(refusal)),
            None => Ok(R::deserialize(self.r#return.ok_or(ReplyError::Missing)?)?),
        }
    }
}

/// JSON with sorted keys, so that the order of a type's fields does not matter.
pub(crate) fn to_json(value: impl Serialize) -> String {
    sorted(value).to_string()
}

fn sorted(value: impl Serialize) -> Value {
    // Serializing plain strings and numbers cannot fail.
    serde_json::to_value(value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::replies::BlockJobInfo;

    #[test]
    fn a_reply_may_have_unknown_and_missing_fields_and_an_id_of_libvirt() {
        let read = |text: &str| Message::parse(text)?.reply::<Vec<BlockJobInfo>>();
        let jobs = read(r#"{"return":[{"type":"new","more":1}],"id":"libvirt-7"}"#).expect("jobs");
        assert_eq!((jobs[0].r#type.as_deref(), jobs[0].len), (Some("new"), 0));
        assert_eq!(read(r#"{"error":{"desc":"no"}}"#).expect_err("refused").to_string(), "no");
        assert!(matches!(read(r#"{"return":{}}"#), Err(ReplyError::Malformed(_))));
    }
}
