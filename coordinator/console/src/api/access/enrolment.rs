//! Join tokens of machines, and revoked certificates.

use outrider_api as api;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(crate) fn routes() -> Vec<Route> {
    api::enrolment_calls!(Route)
}

async fn list_tokens(call: Call) -> ApiResult<api::JoinTokenList> {
    Ok(call.operator().list_join_tokens())
}

async fn create_token(call: Call, request: api::NewJoinToken) -> ApiResult<api::CreatedJoinToken> {
    Ok(call.operator().create_join_token(&call.console.identity, request).await?)
}

async fn revoke_token(call: Call) -> ApiResult<api::JoinTokenAnswer> {
    Ok(call.operator().revoke_join_token(&call.parameter("token")).await?)
}

async fn list_revoked(call: Call) -> ApiResult<api::RevocationList> {
    Ok(call.operator().list_revoked())
}

async fn revoke(call: Call, request: api::RevokeRequest) -> ApiResult<api::RevocationResult> {
    Ok(call.operator().revoke(request).await?)
}
