//! The settings of the fabric as one document, and the meaning of their values.

use outrider_api::{AppliedSettings, ApplySettingsRequest, FabricSettings, QuantityQuery};
use outrider_settings::ranges::{PlausibleRange, QuantityReading};

use crate::error::{ApiError, ApiResult};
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

async fn read_quantity(_: Call, query: QuantityQuery) -> ApiResult<QuantityReading> {
    let range = PlausibleRange::of(&query.setting).ok_or_else(|| {
        ApiError::bad_request(
            "`setting` must be the key of a duration, a size or a rate, such as lock_for_ms",
        )
    })?;
    range.describe(&query.text).map_err(|error| ApiError::bad_request(error.to_string()))
}
