//! Gives each preview an identity, and carries out the request that names it exactly and once.
//!
//! [`outrider_coordinator::api::facts`] compares the two.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::{Bytes, to_bytes};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use outrider_api::{MAX_CONFIRMED_PREVIEWS, NEW_PREVIEW, PREVIEW_HEADER, PreviewDifference};
use outrider_coordinator::api::facts::{Decision, observing};
use outrider_proto::error_code::{INTERNAL, PREVIEW_OUTDATED};

use super::call::Call;
use super::output::JSON;
use super::route::Route;
use crate::console::Console;
use crate::console::previews::{Preview, Usage};
use crate::error::{ApiError, ApiResult};

/// The most differences in an answer, and in its message.
const MAX_DIFFERENCES: usize = 100;
const MAX_NAMED_DIFFERENCES: usize = 5;

type Operation<'a> = BoxFuture<'a, ApiResult<Response>>;

/// How a call relates to previews.
pub(super) struct Binding {
    console: Arc<Console>,
    caller: String,
    purpose: Purpose,
    edits_settings: bool,
}

enum Purpose {
    Unbound,
    Preview,
    /// The previews are in the order in which their usages are locked.
    Confirmation {
        previews: Vec<Arc<Preview>>,
        request: blake3::Hash,
    },
}

impl Binding {
    pub(super) fn of(route: &Route, call: &Call) -> ApiResult<Self> {
        let header = call.headers.get(PREVIEW_HEADER);
        let header = header.map(|value| String::from_utf8_lossy(value.as_bytes()));
        let is_preview = match route.method {
            _ if !route.is_preview => false,
            "GET" => header.as_deref() == Some(NEW_PREVIEW),
            _ => !route.is_confirmation || call.is_dry_run(),
        };

        let purpose = match header {
            _ if is_preview => Purpose::Preview,
            None => Purpose::Unbound,
            Some(identities) if route.is_confirmation => Purpose::Confirmation {
                previews: named_previews(call, &identities)?,
                request: request_hash(route, call),
            },
            Some(_) => {
                return Err(ApiError::bad_request(format!(
                    "this call confirms no preview; send it without the header {PREVIEW_HEADER}"
                )));
            }
        };

        Ok(Self {
            console: Arc::clone(&call.console),
            caller: call.caller_name(),
            purpose,
            edits_settings: route.edits_settings,
        })
    }

    pub(super) async fn run(&self, operation: Operation<'_>) -> ApiResult<Response> {
        match &self.purpose {
            Purpose::Preview => self.preview(operation).await,
            Purpose::Confirmation { previews, request } => {
                self.confirm_once(previews, *request, operation).await
            }
            Purpose::Unbound if self.edits_settings => {
                let _shared_turn = self.console.settings_turn.read().await;
                operation.await
            }
            Purpose::Unbound => operation.await,
        }
    }

    async fn preview(&self, operation: Operation<'_>) -> ApiResult<Response> {
        let (answer, decision) = observing(Vec::new(), operation).await;
        let answer = answer?;
        debug_assert!(decision.is_some(), "a preview must state its facts");
        let Some(Decision::Agreed(facts)) = decision else { return Ok(answer) };
        // Nothing can confirm it, so it must not displace the previews of open forms.
        if facts.size() == 0 {
            return Ok(answer);
        }

        Ok(with_identity(answer, &self.console.previews.add(&self.caller, facts)))
    }

    /// A repetition waits for the first request, and gets its answer.
    async fn confirm_once(
        &self,
        previews: &[Arc<Preview>],
        request: blake3::Hash,
        operation: Operation<'_>,
    ) -> ApiResult<Response> {
        let mut usages = Vec::new();
        for preview in previews {
            let usage = Arc::clone(&preview.usage).lock_owned().await;
            match &*usage {
                Usage::Open => usages.push(usage),
                Usage::Confirmed { request: first, answer } if *first == request => {
                    return Ok(json(answer.clone()));
                }
                Usage::Confirmed { .. } | Usage::InDoubt => return Err(confirmed_already()),
            }
        }

        // If the client hangs up, this future is dropped, and the doubt stays.
        let mut record = |usage: Usage| usages.iter_mut().for_each(|slot| **slot = usage.clone());
        record(Usage::InDoubt);

        let answer = self.confirm(previews, operation).await.into_response();
        if !answer.status().is_success() {
            // After a refusal, the caller may accept a risk or obtain an approval, and try again.
            if answer.status().is_client_error() {
                record(Usage::Open);
            }
            return Ok(answer);
        }

        let answer = to_bytes(answer.into_body(), usize::MAX).await;
        let answer = answer.map_err(|error| ApiError::new(&INTERNAL, error.to_string()))?;
        record(Usage::Confirmed { request, answer: answer.clone() });
        Ok(json(answer))
    }

    async fn confirm(
        &self,
        previews: &[Arc<Preview>],
        operation: Operation<'_>,
    ) -> ApiResult<Response> {
        // No other edit may come between the comparison and the change.
        let _turn =
            if self.edits_settings { Some(self.console.settings_turn.write().await) } else { None };
        let shown = previews.iter().map(|preview| Arc::clone(&preview.facts)).collect();

        match observing(shown, operation).await {
            (_, Some(Decision::Changed { facts, differences })) => {
                // With its differences, the refusal is a preview of what would happen now.
                let identity = self.console.previews.add(&self.caller, facts);
                Ok(with_identity(changed(differences).into_response(), &identity))
            }
            (_, Some(Decision::Unrelated)) => {
                Err(ApiError::new(&PREVIEW_OUTDATED, "the preview is of another object or action"))
            }
            (answer, _) => answer,
        }
    }
}

fn named_previews(call: &Call, identities: &str) -> ApiResult<Vec<Arc<Preview>>> {
    let identities = BTreeSet::from_iter(identities.split(',').map(str::trim));
    if identities.len() > MAX_CONFIRMED_PREVIEWS {
        return Err(ApiError::bad_request(format!(
            "the header {PREVIEW_HEADER} may name at most {MAX_CONFIRMED_PREVIEWS} previews"
        )));
    }

    let caller = call.caller_name();
    let previews = identities.iter().map(|identity| call.console.previews.find(&caller, identity));
    previews.collect::<Option<_>>().ok_or_else(|| {
        let message = "the preview is unknown: it is old or another user's, or another coordinator \
                       leads now";
        ApiError::new(&PREVIEW_OUTDATED, message)
    })
}

fn request_hash(route: &Route, call: &Call) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();

    hasher.update(format!("{} {}\n", route.method, call.uri).as_bytes());
    hasher.update(&call.body).finalize()
}

fn changed(mut differences: Vec<PreviewDifference>) -> ApiError {
    let count = differences.len();
    let named = Vec::from_iter(differences.iter().take(MAX_NAMED_DIFFERENCES).map(describe));
    let others = match count - named.len() {
        0 => String::new(),
        others => format!("; and {others} more"),
    };
    let message = format!("something has changed since the preview: {}{others}", named.join("; "));

    differences.truncate(MAX_DIFFERENCES);
    ApiError::new(&PREVIEW_OUTDATED, message).differences(differences, count)
}

fn describe(PreviewDifference { subject, key, shown, now }: &PreviewDifference) -> String {
    match (key.is_empty(), now.as_bool()) {
        (true, Some(true)) => format!("{subject:?} is now included"),
        (true, _) => format!("{subject:?} is no longer included"),
        (false, _) => format!("{key} of {subject:?} was {shown}, and is {now}"),
    }
}

fn confirmed_already() -> ApiError {
    ApiError::new(&PREVIEW_OUTDATED, "an earlier request has confirmed this preview")
        .hint("Check what that has done, and then preview again.")
}

fn with_identity(mut answer: Response, identity: &str) -> Response {
    let identity = HeaderValue::from_str(identity).expect("an identity is ASCII");

    answer.headers_mut().insert(PREVIEW_HEADER, identity);
    answer
}

fn json(answer: Bytes) -> Response {
    ([(header::CONTENT_TYPE, JSON)], answer).into_response()
}
