//! Acknowledgements of alarms, and the receivers of notifications.

use outrider_api::alerts::{
    AcknowledgeRequest, AlertReceivers, AlertTest, AlertTestRequest, SetReceiverRequest,
    StoredAlertReceiver,
};
use outrider_api::general::Empty;
use outrider_api::status::Alarm;
use outrider_settings::role::UserRole;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/alarms/acknowledge", "acknowledge an alarm until it ends, or undo that", acknowledge)
            .role(UserRole::Operator)
            .unscoped()
            .example(r#"{"code": "host-down", "object": "host/hv3", "note": "new disk on Monday"}"#),
        Route::get("/alerts", "the receivers of alerts", receivers),
        Route::post("/alerts/receivers", "add or replace a mail server or a webhook", set_receiver)
            .example(
                r#"{"name": "chat", "settings": {"webhook": "teams"}, "secrets": {"url": "https://chat.example.com/abc"}}"#,
            ),
        Route::delete("/alerts/receivers/{receiver}", "remove a receiver", remove_receiver),
        Route::post("/alerts/test", "send a test message to one receiver, or to each", test),
    ]
}

async fn acknowledge(call: Call, request: AcknowledgeRequest) -> ApiResult<Alarm> {
    Ok((&call.operator().acknowledge_alarm(call.request(request)).await?).into())
}

async fn receivers(call: Call) -> ApiResult<AlertReceivers> {
    Ok(call.operator().alert_receivers(&call.console.alerts))
}

async fn set_receiver(call: Call, request: SetReceiverRequest) -> ApiResult<StoredAlertReceiver> {
    Ok(call.operator().set_alert_receiver(call.request(request)).await?)
}

async fn remove_receiver(call: Call) -> ApiResult<Empty> {
    call.operator().remove_alert_receiver(call.request(call.parameter("receiver"))).await?;
    Ok(Empty {})
}

async fn test(call: Call, request: AlertTestRequest) -> ApiResult<AlertTest> {
    let (file, proxy) = (&call.console.alerts, &call.console.proxy);
    Ok(AlertTest {
        receivers: call.operator().test_alerts(call.request(request), file, proxy).await?,
    })
}
