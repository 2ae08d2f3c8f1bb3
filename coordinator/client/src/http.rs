//! The HTTP API by the operator's certificate, on the gRPC port: it needs no console port.

use outrider_api::call::Endpoint;
use outrider_api::general::{ErrorAnswer, ErrorDetails};
use outrider_process::io::text::url_encoded;
use outrider_proto::rpc;
use outrider_proto::rpc::passing_client::PassingClient;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Delivery, MAX_REPLY_BYTES, Operator};

/// Why a call of the HTTP API failed.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// No coordinator took the call.
    #[error(transparent)]
    Transport(#[from] tonic::Status),
    /// The coordinator answered with an error.
    #[error("{message}")]
    Refused {
        /// What happened.
        message: String,
        /// What to do about it.
        hint: Option<String>,
        /// A code of `docs/reference/errors.md`.
        code: Option<String>,
    },
    /// The answer is not the expected JSON.
    #[error("the coordinator's answer cannot be parsed")]
    Malformed(#[from] serde_json::Error),
    /// The query is not a flat list of values.
    #[error("the query cannot be encoded")]
    Query(#[from] serde_urlencoded::ser::Error),
}

impl Operator {
    /// Makes a call that `outrider_api` declares.
    ///
    /// # Errors
    /// The coordinators do not answer, or refuse.
    pub async fn call<Request: Serialize, Answer: DeserializeOwned>(
        &self,
        endpoint: Endpoint<Request, Answer>,
        request: &Request,
    ) -> Result<Answer, ApiError> {
        Ok(serde_json::from_slice(&self.call_raw(endpoint, request).await?)?)
    }

    /// Like [`Self::call`], without parsing the answer.
    ///
    /// # Errors
    /// As for [`Self::call`].
    pub async fn call_raw<Request: Serialize, Answer>(
        &self,
        endpoint: Endpoint<Request, Answer>,
        request: &Request,
    ) -> Result<Vec<u8>, ApiError> {
        let (method, path) = (endpoint.declaration.method, endpoint.path(url_encoded));
        let (path, body) = match method {
            "GET" => (format!("{path}?{}", serde_urlencoded::to_string(request)?), Vec::new()),
            _ => (path, serde_json::to_vec(request)?),
        };
        self.http(method, &path, body).await
    }

    async fn http(&self, method: &str, path: &str, body: Vec<u8>) -> Result<Vec<u8>, ApiError> {
        let json = b"application/json".to_vec();
        let request = rpc::PassRequest {
            method: method.to_owned(),
            uri: format!("/api/v1{path}"),
            headers: vec![rpc::Header { name: "content-type".to_owned(), value: json }],
            body,
            from: String::new(),
        };
        let call = |channel| {
            let request = request.clone();
            let mut client = PassingClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES);
            async move { client.pass(request).await }
        };
        let delivery = if method == "GET" { Delivery::AtLeastOnce } else { Delivery::AtMostOnce };
        let mut parts = self.at_leader(delivery, self.timeout, call).await?;
        let (mut status, mut answer) = (0, Vec::new());
        while let Some(part) = parts.message().await? {
            status = status.max(part.status);
            answer.extend(part.body);
        }
        if (200..300).contains(&status) { Ok(answer) } else { Err(refused(&answer)) }
    }
}

/// The error that the HTTP API reports.
fn refused(answer: &[u8]) -> ApiError {
    let answer = serde_json::from_slice(answer).map(|ErrorAnswer { error }| error);
    let ErrorDetails { message, hint, code } = answer.unwrap_or_default();
    let given = |text: String| (!text.is_empty()).then_some(text);
    let message =
        given(message).unwrap_or_else(|| "the coordinator refused without a message".to_owned());
    ApiError::Refused { message, hint: given(hint), code: given(code) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_keeps_its_sentence_its_advice_and_its_code() {
        let answer = br#"{"error":{"message":"no","hint":"do this","code":"OUT-C-0061"}}"#;
        let ApiError::Refused { message, hint, code } = refused(answer) else { panic!("refused") };
        assert_eq!((&*message, hint.as_deref()), ("no", Some("do this")));
        assert_eq!(code.as_deref(), Some("OUT-C-0061"));
        assert!(refused(b"<html>").to_string().contains("refused"));
    }
}
