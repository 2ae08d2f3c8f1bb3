//! What a handler knows about its call.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::Query;
use axum::http::{HeaderMap, Uri};
pub(crate) use outrider_api::{MAX_PAGE_SIZE, page_size};
use outrider_coordinator::api::operator::{OperatorService, VisibleState};
use serde::de::DeserializeOwned;

use crate::auth::caller::Caller;
use crate::console::Console;
use crate::error::{ApiError, ApiResult};

/// A call whose caller is authorized.
pub(crate) struct Call {
    pub(crate) console: Arc<Console>,
    /// `None` on public routes.
    pub(crate) caller: Option<Caller>,
    /// Address of the client.
    pub(crate) from: String,
    pub(crate) headers: HeaderMap,
    pub(super) operator: OperatorService,
    pub(super) parameters: Vec<(String, String)>,
    pub(super) uri: Uri,
    pub(super) body: Bytes,
}

impl Call {
    /// The operations, on behalf of the caller.
    pub(crate) fn operator(&self) -> &OperatorService {
        &self.operator
    }

    /// The part of the fabric that the caller may see.
    pub(crate) fn visible(&self) -> VisibleState {
        self.operator.visible_state()
    }

    /// As in the audit log. Empty on public routes.
    pub(crate) fn caller_name(&self) -> String {
        self.caller.as_ref().map(|caller| caller.name.clone()).unwrap_or_default()
    }

    /// A parameter in the path.
    pub(crate) fn parameter(&self, name: &str) -> String {
        let found = self.parameters.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| value.clone()).unwrap_or_default()
    }

    /// Whether the query sets this flag.
    pub(crate) fn has_flag(&self, flag: outrider_api::call::QueryFlag) -> bool {
        let pairs = self.uri.query().unwrap_or_default().split('&');

        pairs.filter_map(|pair| pair.split_once('=')).any(|pair| pair == (flag.name, "true"))
    }

    /// Whether the body asks what would happen, and for no change.
    pub(super) fn is_dry_run(&self) -> bool {
        let is_dry = |body: serde_json::Value| body["dry_run"] == true || body["plan"] == true;

        super::body::parse(&self.body).is_ok_and(is_dry)
    }

    pub(super) fn query<T: DeserializeOwned>(&self) -> ApiResult<T> {
        Query::try_from_uri(&self.uri).map(|Query(query)| query).map_err(|error| {
            ApiError::bad_request(format!("the query of {} is invalid: {error}", self.uri.path()))
        })
    }
}
