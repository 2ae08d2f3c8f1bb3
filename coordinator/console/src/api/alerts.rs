//! Acknowledgements of alarms, and the receivers of notifications.

use outrider_api::alerts::{
    AcknowledgeRequest, AlertReceivers, AlertTest, AlertTestRequest, SetReceiverRequest,
    StoredAlertReceiver,
};
use outrider_api::general::Empty;
use outrider_api::status::Alarm;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::alert_calls!(Route)
}

async fn acknowledge(call: Call, request: AcknowledgeRequest) -> ApiResult<Alarm> {
    Ok((&call.operator().acknowledge_alarm(request).await?).into())
}

async fn receivers(call: Call) -> ApiResult<AlertReceivers> {
    Ok(call.operator().alert_receivers(&call.console.alerts))
}

async fn set_receiver(call: Call, request: SetReceiverRequest) -> ApiResult<StoredAlertReceiver> {
    Ok(call.operator().set_alert_receiver(request).await?)
}

async fn remove_receiver(call: Call) -> ApiResult<Empty> {
    call.operator().remove_alert_receiver(call.parameter("receiver")).await?;
    Ok(Empty {})
}

async fn test(call: Call, request: AlertTestRequest) -> ApiResult<AlertTest> {
    let (file, proxy) = (&call.console.alerts, &call.console.proxy);
    Ok(AlertTest { receivers: call.operator().test_alerts(request, file, proxy).await? })
}
