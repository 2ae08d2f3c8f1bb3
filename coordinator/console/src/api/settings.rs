//! The settings of the fabric as one document.

use outrider_api::settings::{AppliedSettings, ApplySettingsRequest, FabricSettings};

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/settings", "groups, targets, copy policies and receivers, without secrets", export),
        Route::post("/settings", "create and change what differs from such a document, of up to 1 MiB", apply)
            .example(r#"{"settings": {"groups": [{"name": "nightly", "settings": {"keep": {"daily": 30}}}]}, "dry_run": true}"#),
    ]
}

async fn export(call: Call) -> ApiResult<FabricSettings> {
    Ok(call.operator().export_settings(call.request(())).await?)
}

async fn apply(call: Call, request: ApplySettingsRequest) -> ApiResult<AppliedSettings> {
    Ok(Box::pin(call.operator().apply_settings(call.request(request))).await?)
}
