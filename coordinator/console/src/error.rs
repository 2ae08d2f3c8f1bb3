//! The error of all calls: what happened, what to do, and a stable code.

use std::fmt;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use outrider_api::general::{ErrorAnswer, ErrorDetails};
use outrider_proto::error_code::{self, ErrorClass, ErrorCode};
use outrider_proto::status::detail;
use tonic::{Code, Status};

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    /// Stable error code. May be empty.
    code: String,
    /// The error, as one sentence.
    message: String,
    /// What to do about it. Empty if the message already says so.
    hint: String,
    /// Seconds after which a retry makes sense.
    retry_after: Option<u64>,
}

pub(crate) type ApiResult<T> = Result<T, ApiError>;

/// Marks an answer that failed because no leader answered. The request may then be answered from
/// this member's state.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leaderless;

impl ApiError {
    pub(crate) fn new(code: &ErrorCode, message: impl Into<String>) -> Self {
        Self {
            status: http_status(code),
            code: code.code.to_owned(),
            message: message.into(),
            hint: code.remedy.to_owned(),
            retry_after: None,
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

    /// Puts what was being done before the message.
    pub(crate) fn during(self, what: &str) -> Self {
        Self { message: format!("{what}: {}", self.message), ..self }
    }

    /// Replaces the advice.
    pub(crate) fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: hint.into(), ..self }
    }

    pub(crate) fn retry_after(self, seconds: u64) -> Self {
        Self { retry_after: Some(seconds), ..self }
    }

    /// Whether another coordinator has to answer, or none can.
    pub(crate) fn is_leaderless(&self) -> bool {
        [&error_code::NOT_LEADER, &error_code::NO_LEADER].iter().any(|c| c.code == self.code)
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let known = detail(&status)
            .and_then(|detail| Some((error_code::find(&detail.code)?, detail.message)));
        if let Some((code, message)) = known {
            return Self::new(code, message);
        }
        let failure = Self::bad_request(status.message());
        match status.code() {
            // The message already says what is wrong with the request.
            Code::InvalidArgument => Self { hint: String::new(), ..failure },
            Code::FailedPrecondition => {
                Self { status: StatusCode::CONFLICT, hint: String::new(), ..failure }
            }
            Code::NotFound => {
                Self { status: StatusCode::NOT_FOUND, hint: String::new(), ..failure }
            }
            Code::Unavailable => Self {
                status: StatusCode::SERVICE_UNAVAILABLE,
                hint: String::new(),
                ..Self::new(&error_code::BUSY, status.message())
            },
            _ => Self::new(&error_code::INTERNAL, status.message()),
        }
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
        // A message that names the command of the general advice has the specific advice.
        let command = self.hint.split('`').nth(1);
        let hint = if command.is_some_and(|c| self.message.contains(c)) { "" } else { &self.hint };
        let error = ErrorDetails {
            message: self.message.clone(),
            hint: hint.to_owned(),
            code: self.code.clone(),
        };
        let leaderless = self.is_leaderless();
        let mut response = (self.status, Json(ErrorAnswer { error })).into_response();
        if leaderless {
            response.extensions_mut().insert(Leaderless);
        }
        if let Some(seconds) = self.retry_after {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

#[cfg(test)]
mod tests {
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
        assert!(ApiError::from(not_leader("")).is_leaderless());
    }
}
