//! The declaration of a route. The types of its handler are its schemas, so the two cannot differ.

use axum::http::Method;
use axum::response::Response;
use futures::future::BoxFuture;
use outrider_settings::role::UserRole;
use serde::de::DeserializeOwned;
use utoipa::ToSchema;

use super::call::Call;
use super::output::{MediaTypes, Output, SchemaSet};
use crate::error::ApiResult;

/// What precedes the path of each route.
pub(crate) const PATH_PREFIX: &str = "/api/v1";

/// The routes of one feature: a tag in OpenAPI, and a section of the reference.
pub(crate) struct RouteGroup {
    pub(crate) title: &'static str,
    pub(crate) routes: Vec<Route>,
}

/// A call of the HTTP API.
pub(crate) struct Route {
    pub(crate) method: Method,
    /// Without [`PATH_PREFIX`].
    pub(crate) path: &'static str,
    /// The lowest role that may make the call. `None`: it needs no login.
    pub(crate) role: Option<UserRole>,
    /// What the call does, as a clause.
    pub(crate) summary: &'static str,
    /// The gRPC calls that do the same, as `Service.Method`.
    pub(crate) grpc_calls: &'static [&'static str],
    /// A body or a query.
    pub(crate) example: Option<&'static str>,
    pub(crate) is_cached: bool,
    pub(crate) refuses_scoped: bool,
    pub(crate) needs_leader: bool,
    pub(crate) signature: fn(&mut SchemaSet) -> Signature,
    pub(super) run: Box<dyn Fn(Call) -> BoxFuture<'static, ApiResult<Response>> + Send + Sync>,
}

/// What a handler takes and returns.
pub(crate) struct Signature {
    /// The name of the schema of its query or body.
    pub(crate) input: Option<String>,
    pub(crate) output: MediaTypes,
    /// Whether a body would be accepted.
    #[cfg_attr(not(test), expect(dead_code, reason = "a test checks the examples"))]
    pub(crate) check_body: fn(&[u8]) -> ApiResult<()>,
}

impl Route {
    /// The handler's second argument, if it has one, is the query.
    pub(crate) fn get<I>(
        path: &'static str,
        summary: &'static str,
        handler: impl Handler<I>,
    ) -> Self {
        Self::new(Method::GET, path, summary, handler)
    }

    /// The handler's second argument, if it has one, is the body.
    pub(crate) fn post<I>(
        path: &'static str,
        summary: &'static str,
        handler: impl Handler<I>,
    ) -> Self {
        Self::new(Method::POST, path, summary, handler)
    }

    pub(crate) fn patch<I>(
        path: &'static str,
        summary: &'static str,
        handler: impl Handler<I>,
    ) -> Self {
        Self::new(Method::PATCH, path, summary, handler)
    }

    pub(crate) fn delete<I>(
        path: &'static str,
        summary: &'static str,
        handler: impl Handler<I>,
    ) -> Self {
        Self::new(Method::DELETE, path, summary, handler)
    }

    /// A new route is for administrators only.
    fn new<I, H: Handler<I>>(
        method: Method,
        path: &'static str,
        summary: &'static str,
        handler: H,
    ) -> Self {
        Self {
            method,
            path,
            role: Some(UserRole::Admin),
            summary,
            grpc_calls: &[],
            example: None,
            is_cached: false,
            refuses_scoped: false,
            needs_leader: false,
            signature: H::signature,
            run: Box::new(move |call| handler.run(call)),
        }
    }

    /// Opens the route to a lower role. Such callers may be scoped to groups: the handler reads
    /// through [`Call::visible`], or the route is [`Self::unscoped`].
    pub(crate) fn role(self, role: UserRole) -> Self {
        Self { role: Some(role), ..self }
    }

    /// Opens the route to callers that are not logged in.
    pub(crate) fn public(self) -> Self {
        Self { role: None, ..self }
    }

    /// Refuses callers that are scoped to groups, because the operation looks at all VMs.
    pub(crate) fn unscoped(self) -> Self {
        Self { refuses_scoped: true, ..self }
    }

    /// Lets open pages share the answer, which must be the same for all callers of one scope.
    pub(crate) fn cached(self) -> Self {
        Self { is_cached: true, ..self }
    }

    /// Fails without a leader, because a follower's answer would be wrong and not merely old.
    pub(crate) fn leader_only(self) -> Self {
        Self { needs_leader: true, ..self }
    }

    pub(crate) fn grpc(self, grpc_calls: &'static [&'static str]) -> Self {
        Self { grpc_calls, ..self }
    }

    pub(crate) fn example(self, example: &'static str) -> Self {
        Self { example: Some(example), ..self }
    }

    pub(crate) fn full_path(&self) -> String {
        format!("{PATH_PREFIX}{}", self.path)
    }
}

/// `async fn(Call) -> ApiResult<Output>`, or `async fn(Call, Input) -> ApiResult<Output>`.
pub(crate) trait Handler<Arguments>: Copy + Send + Sync + 'static {
    fn run(self, call: Call) -> BoxFuture<'static, ApiResult<Response>>;
    fn signature(schemas: &mut SchemaSet) -> Signature;
}

impl<F, Answer, O> Handler<()> for F
where
    F: Fn(Call) -> Answer + Copy + Send + Sync + 'static,
    Answer: Future<Output = ApiResult<O>> + Send,
    O: Output,
{
    fn run(self, call: Call) -> BoxFuture<'static, ApiResult<Response>> {
        Box::pin(async move { self(call).await.map(O::respond) })
    }

    fn signature(schemas: &mut SchemaSet) -> Signature {
        Signature { input: None, output: O::describe(schemas), check_body: |_| Ok(()) }
    }
}

impl<F, I, Answer, O> Handler<(I,)> for F
where
    F: Fn(Call, I) -> Answer + Copy + Send + Sync + 'static,
    I: DeserializeOwned + ToSchema + Send,
    Answer: Future<Output = ApiResult<O>> + Send,
    O: Output,
{
    fn run(self, call: Call) -> BoxFuture<'static, ApiResult<Response>> {
        Box::pin(async move {
            let input = call.input()?;
            self(call, input).await.map(O::respond)
        })
    }

    fn signature(schemas: &mut SchemaSet) -> Signature {
        Signature {
            input: Some(schemas.add::<I>()),
            output: O::describe(schemas),
            check_body: |body| super::body::parse::<I>(body).map(drop),
        }
    }
}
