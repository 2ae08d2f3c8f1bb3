//! The settings of the fabric as one document.

use outrider_api::settings::{AppliedSettings, ApplySettingsRequest, FabricSettings};

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::settings_calls!(Route)
}

async fn export(call: Call) -> ApiResult<FabricSettings> {
    Ok(call.operator().export_settings())
}

async fn apply(call: Call, request: ApplySettingsRequest) -> ApiResult<AppliedSettings> {
    Ok(Box::pin(call.operator().apply_settings(request)).await?)
}
