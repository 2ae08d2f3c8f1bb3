//! The input of a handler.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::Query;
use axum::http::{HeaderMap, Uri};
use outrider_coordinator::api::operator::Sight;
use outrider_process::identity::PeerName;
use outrider_proto::role::Role;
use outrider_raft::caller::Inside;
use serde::de::DeserializeOwned;

use crate::Console;
use crate::http::dispatch::Who;
use crate::http::error::Failure;

/// A call whose caller is authorized.
pub(crate) struct Call {
    pub(crate) console: Arc<Console>,
    /// The caller. `None` on public routes.
    pub(crate) who: Option<Who>,
    /// Address of the client.
    pub(crate) from: String,
    /// No coordinator leads, so the answer comes from this member's state.
    pub(crate) stale: bool,
    pub(crate) parameters: Vec<(String, String)>,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Call {
    /// A request on behalf of this caller, for the functions that serve gRPC.
    pub(crate) fn ask<T>(&self, message: T) -> tonic::Request<T> {
        let name = self.who.as_ref().map(|who| who.name.clone()).unwrap_or_default();
        let fabric = self.console.leader.settings().fabric.to_string();
        let peer = PeerName { fabric, role: Role::Operator, name };
        let mut request = tonic::Request::new(message);
        request.extensions_mut().insert(Inside { peer, stale: self.stale });
        request
    }

    /// The part of the fabric that the caller may see.
    pub(crate) async fn sight(&self) -> Result<Sight, Failure> {
        Ok(self.console.operator.sight(self.ask(())).await?)
    }

    /// A parameter in the path.
    pub(crate) fn parameter(&self, name: &str) -> String {
        let found = self.parameters.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| value.clone()).unwrap_or_default()
    }

    /// Parses the query string.
    pub(crate) fn query<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        let parsed = Query::<T>::try_from_uri(&self.uri);
        parsed.map(|Query(query)| query).map_err(|error| {
            Failure::bad(format!("the query of {} is not understood: {error}", self.uri.path()))
        })
    }

    /// Parses the body.
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        serde_json::from_slice(&self.body).map_err(|error| {
            Failure::bad(format!("the body is not the JSON that this call takes: {error}"))
        })
    }
}
