//! Error codes in gRPC: a status carries an encoded [`rpc::ErrorDetail`], so that clients can act
//! on codes instead of text.

use prost::Message as _;
use tonic::{Code, Status};

use crate::error_code::{ErrorClass, ErrorCode, NOT_LEADER};
use crate::rpc;

const IN_DOUBT_KEY: &str = "outrider-in-doubt";

/// A status with a stable code and one sentence that says what happened, to which object, why, and
/// what to do.
#[must_use]
pub fn status(code: &ErrorCode, message: impl Into<String>) -> Status {
    detailed(code, rpc::ErrorDetail { message: message.into(), ..Default::default() })
}

/// The status that a coordinator returns when it is not the leader. `leader` ("ip:port") is empty
/// if there is none.
#[must_use]
pub fn not_leader(leader: impl Into<String>) -> Status {
    let leader = leader.into();
    let message = if leader.is_empty() {
        "this coordinator is not the leader, and none is known right now".to_owned()
    } else {
        format!("this coordinator is not the leader; {leader} is")
    };
    detailed(&NOT_LEADER, rpc::ErrorDetail { message, leader, ..Default::default() })
}

/// Like [`status`], with all that the detail can say.
#[must_use]
pub fn detailed(code: &ErrorCode, detail: rpc::ErrorDetail) -> Status {
    let detail = rpc::ErrorDetail { code: code.code.to_owned(), ..detail };
    let grpc = match code.class {
        ErrorClass::Retry => Code::Unavailable,
        ErrorClass::Superseded => Code::Aborted,
        ErrorClass::Refused => Code::FailedPrecondition,
        ErrorClass::Broken => Code::DataLoss,
        ErrorClass::Bug => Code::Internal,
    };
    Status::with_details(grpc, detail.message.clone(), detail.encode_to_vec().into())
}

/// Marks the failure of a call that may have taken effect, wholly or in part.
#[must_use]
pub fn in_doubt(mut status: Status) -> Status {
    status.metadata_mut().insert(IN_DOUBT_KEY, 1_u32.into());
    status
}

/// Whether the status has the mark of [`in_doubt`].
#[must_use]
pub fn is_in_doubt(status: &Status) -> bool {
    status.metadata().contains_key(IN_DOUBT_KEY)
}

/// Extracts the detail from a status created by this module.
#[must_use]
pub fn detail(status: &Status) -> Option<rpc::ErrorDetail> {
    Some(any_detail(status)).filter(|detail| !detail.code.is_empty())
}

/// The detail of any status. It may have advice without a code, or be empty.
#[must_use]
pub fn any_detail(status: &Status) -> rpc::ErrorDetail {
    rpc::ErrorDetail::decode(status.details()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_travels_in_the_details() {
        let d = detail(&not_leader("127.0.0.1:1")).expect("has details");
        assert_eq!((d.code.as_str(), d.leader.as_str()), ("OUT-C-0001", "127.0.0.1:1"));
        assert!(detail(&Status::internal("x")).is_none());
    }
}
