//! Acknowledgements of alarms, and the receivers of notifications.

use outrider_api as api;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    api::alert_calls!(Route)
}

async fn acknowledge(call: Call, request: api::AcknowledgeRequest) -> ApiResult<api::Alarm> {
    Ok(call.operator().acknowledge_alarm(request).await?)
}

async fn receivers(call: Call) -> ApiResult<api::AlertReceivers> {
    Ok(call.operator().show_alert_receivers(&call.console.alerts)?)
}

async fn set_receiver(
    call: Call,
    request: api::SetReceiverRequest,
) -> ApiResult<api::StoredAlertReceiver> {
    Ok(call.operator().set_alert_receiver(request).await?)
}

async fn remove_receiver(call: Call) -> ApiResult<api::Empty> {
    call.operator().remove_alert_receiver(call.parameter("receiver")).await?;
    Ok(api::Empty {})
}

async fn test(call: Call, request: api::AlertTestRequest) -> ApiResult<api::AlertTest> {
    let (file, proxy) = (&call.console.alerts, &call.console.proxy);
    Ok(api::AlertTest { receivers: call.operator().test_alerts(request, file, proxy).await? })
}
