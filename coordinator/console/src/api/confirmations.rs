//! Previews of the actions that alarms propose.

use outrider_api::{ConfirmationPreview, ConfirmationRequest};

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::confirmation_calls!(Route)
}

async fn preview(call: Call, request: ConfirmationRequest) -> ApiResult<ConfirmationPreview> {
    Ok(call.operator().preview_confirmation(&request)?)
}
