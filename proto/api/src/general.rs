//! What many calls share: errors, empty bodies, formats, events.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::{NotJson, calls};

calls! {
    general::event_calls;

    /// server-sent events: `job` with a job that changed, `changed` with what to reload, `current` each second while the leader has a quorum
    subscribe: GET "/events" () -> NotJson, Viewer, any_member, grpc(&["Operator.WatchJobs"]);
}

calls! {
    general::openapi_calls;

    /// the OpenAPI document of this API
    openapi: GET "/openapi.json" () -> NotJson, Anybody;
}

/// The answer to a call that failed.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ErrorAnswer {
    pub error: ErrorDetails,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct ErrorDetails {
    /// What happened, and why.
    pub message: String,
    /// What to do. Empty if the message says it.
    pub hint: String,
    /// A stable code such as `OUT-C-0005`; `docs/reference/errors.md` lists them.
    pub code: String,
}

/// The empty object.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Empty {}

/// The format of a list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ListFormat {
    #[default]
    #[serde(alias = "")]
    Json,
    Csv,
}

/// The names by which lists can be filtered.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ListFilters {
    pub groups: Vec<String>,
    pub hosts: Vec<String>,
}

/// The data of the server-sent event `changed`.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ChangeEvent {
    /// The kinds of objects to reload.
    pub topics: Vec<&'static str>,
}
