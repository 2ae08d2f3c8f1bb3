//! The requests that wait for a second operator.

use outrider_api::{Empty, PendingApproval, PendingApprovals};

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::approval_calls!(Route)
}

async fn list(call: Call) -> ApiResult<PendingApprovals> {
    Ok(call.operator().list_approvals())
}

async fn approve(call: Call, _: Empty) -> ApiResult<PendingApproval> {
    Ok(Box::pin(call.operator().approve_request(&call.parameter("request"))).await?)
}

async fn reject(call: Call, _: Empty) -> ApiResult<PendingApproval> {
    Ok(call.operator().reject_request(&call.parameter("request")).await?)
}
