//! The error of all calls: what happened, what to do, and a stable code.

use std::fmt;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use outrider_api as api;
use outrider_proto::error_code::{self, ErrorClass, ErrorCode};
use outrider_proto::status::{any_detail, detail};
use tonic::{Code, Status};

/// Why a call failed.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    /// Boxed, because each result of a call has the size of its error.
    details: Box<api::ErrorDetails>,
    /// Seconds after which a retry makes sense.
    retry_after: Option<u64>,
    transient: Option<Transient>,
}

pub(crate) type ApiResult<T> = Result<T, ApiError>;

/// Marks a failure after which the command line asks again, perhaps another coordinator. Its status
/// names the leader, and says whether the call may have taken effect.
#[derive(Debug, Clone)]
pub(crate) struct Transient(pub(crate) Status);

impl Transient {
    fn of(status: &Status) -> Option<Self> {
        let transient = Self(status.clone());
        let is_unavailable = status.code() == Code::Unavailable && detail(status).is_none();

        (is_unavailable || transient.is_leaderless()).then_some(transient)
    }

    /// Whether another coordinator has to answer, or none can.
    pub(crate) fn is_leaderless(&self) -> bool {
        let codes = [error_code::NOT_LEADER.code, error_code::NO_LEADER.code];

        detail(&self.0).is_some_and(|detail| codes.contains(&detail.code.as_str()))
    }
}

impl PartialEq for Transient {
    fn eq(&self, other: &Self) -> bool {
        self.0.details() == other.0.details()
    }
}

impl ApiError {
    pub(crate) fn new(code: &ErrorCode, message: impl Into<String>) -> Self {
        let details = api::ErrorDetails {
            message: message.into(),
            hint: code.remedy.to_owned(),
            code: code.code.to_owned(),
            ..api::ErrorDetails::default()
        };

        Self {
            status: http_status(code),
            details: details.into(),
            retry_after: None,
            transient: None,
        }
    }

    /// The request is invalid.
    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(&error_code::BAD_REQUEST, message)
    }

    /// Like [`Self::bad_request`], with another HTTP status.
    pub(crate) fn with_status(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, ..Self::bad_request(message) }
    }

    /// Replaces the advice.
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.details.hint = hint.into();
        self
    }

    /// Names the key of the request that settles the error.
    pub(crate) fn option(mut self, key: String) -> Self {
        self.details.option = key;
        self
    }

    /// Lists the first of `count` things that have changed since a preview.
    pub(crate) fn differences(mut self, first: Vec<api::PreviewDifference>, count: usize) -> Self {
        self.details.differences = first;
        self.details.difference_count = Some(count);
        self
    }

    pub(crate) fn retry_after(self, seconds: u64) -> Self {
        Self { retry_after: Some(seconds), ..self }
    }

    fn of_status(status: &Status) -> Self {
        if let Some(detail) = detail(status)
            && let Some(code) = error_code::find(&detail.code)
        {
            let error = Self::new(code, detail.message);
            return if detail.hint.is_empty() { error } else { error.hint(detail.hint) };
        }

        // The message already says what is wrong with the request.
        let objection = |http| Self::with_status(http, status.message()).hint("");
        match status.code() {
            Code::InvalidArgument => objection(StatusCode::BAD_REQUEST),
            Code::FailedPrecondition => objection(StatusCode::CONFLICT),
            Code::NotFound => objection(StatusCode::NOT_FOUND),
            Code::Unavailable => Self {
                status: StatusCode::SERVICE_UNAVAILABLE,
                ..Self::new(&error_code::BUSY, status.message()).hint("")
            },
            _ => Self::new(&error_code::INTERNAL, status.message()),
        }
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.details.message)
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let mut error = Self { transient: Transient::of(&status), ..Self::of_status(&status) };

        error.details.remedies = api::Advice::from(&status).remedies;
        error.details.harm = any_detail(&status).harm;
        error.option(api::settling_key(&status).unwrap_or_default())
    }
}

fn http_status(code: &ErrorCode) -> StatusCode {
    use error_code as c;
    let is = |codes: &[&ErrorCode]| codes.iter().any(|other| other.code == code.code);
    if is(&[&c::NOT_LOGGED_IN, &c::CODE_NEEDED]) {
        StatusCode::UNAUTHORIZED
    } else if is(&[&c::ROLE_TOO_LOW, &c::DENIED]) {
        StatusCode::FORBIDDEN
    } else if is(&[&c::LOGIN_RATE_LIMITED]) {
        StatusCode::TOO_MANY_REQUESTS
    } else if is(&[&c::BAD_REQUEST, &c::BAD_NAME]) {
        StatusCode::BAD_REQUEST
    } else if is(&[
        &c::UNKNOWN_VM,
        &c::UNKNOWN_GROUP,
        &c::UNKNOWN_POINT,
        &c::UNKNOWN_JOB,
        &c::UNKNOWN_HOST,
    ]) {
        StatusCode::NOT_FOUND
    } else if is(&[&c::BUSY]) {
        StatusCode::CONFLICT
    } else {
        match code.class {
            ErrorClass::Retry => StatusCode::SERVICE_UNAVAILABLE,
            ErrorClass::Superseded | ErrorClass::Refused => StatusCode::CONFLICT,
            ErrorClass::Broken | ErrorClass::Bug => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut error = *self.details;
        // A message that names the command of the general advice has the specific advice.
        if error.hint.split('`').nth(1).is_some_and(|command| error.message.contains(command)) {
            error.hint.clear();
        }

        let mut response = (self.status, Json(api::ErrorAnswer { error })).into_response();
        if let Some(transient) = self.transient {
            response.extensions_mut().insert(transient);
        }
        if let Some(seconds) = self.retry_after {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::risk::Risk;
    use outrider_proto::status::{not_leader, status};

    use super::*;

    #[test]
    fn codes_become_the_http_status_that_clients_expect() {
        let of = |status: Status| ApiError::from(status).status.as_u16();
        assert_eq!(of(status(&error_code::UNKNOWN_VM, "x")), 404);
        assert_eq!(of(status(&error_code::BUSY, "x")), 409);
        assert_eq!(of(status(&error_code::NO_LAYOUT, "x")), 503);
        assert_eq!(of(Status::invalid_argument("x")), 400);
        assert_eq!(of(Status::failed_precondition("x")), 409);
        assert_eq!(of(Status::not_found("x")), 404);
        assert_eq!(of(Status::unknown("x")), 500);
        assert!(Transient::of(&not_leader("")).is_some_and(|failure| failure.is_leaderless()));
    }

    #[test]
    fn a_risk_names_its_harm_and_the_key_that_accepts_it() {
        let risk = Risk::new("the lock lasts for years", "--long-lock");
        let details = ApiError::from(Status::from(risk.refusal())).details;

        assert_eq!([details.harm, details.option], ["the lock lasts for years", "long_lock"]);
    }

    #[test]
    fn an_objection_keeps_its_remedies() {
        let advice = api::advice!("run {}", api::Remedy::ConfirmClock);
        let error = ApiError::from(advice.into_status(Status::failed_precondition));

        assert_eq!(error.details.remedies, [api::Remedy::ConfirmClock]);
    }
}
