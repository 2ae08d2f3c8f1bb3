//! Status, alarms, notifications, metrics and traces.

pub(crate) mod doctor;
pub(crate) mod notification_delivery;
pub(crate) mod notifications;
pub(crate) mod prometheus;
pub(crate) mod status;
mod stored_receivers;
pub(crate) mod telemetry;
