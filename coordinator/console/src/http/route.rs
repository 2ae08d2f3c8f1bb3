//! Pairs the declaration of a call with its handler, which must have the declared types.

use axum::response::Response;
use futures::future::BoxFuture;
use outrider_api::call::{Declaration, Endpoint};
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
    declaration: Declaration,
    pub(crate) signature: fn(&mut SchemaSet) -> Signature,
    pub(super) run: Box<dyn Fn(Call) -> BoxFuture<'static, ApiResult<Response>> + Send + Sync>,
}

/// What a handler takes and returns.
pub(crate) struct Signature {
    /// The name of the schema of its query or body.
    pub(crate) input: Option<String>,
    pub(crate) output: MediaTypes,
    /// Whether a body would be accepted.
    #[cfg(test)]
    pub(crate) check_body: fn(&[u8]) -> ApiResult<()>,
}

impl std::ops::Deref for Route {
    type Target = Declaration;

    fn deref(&self) -> &Declaration {
        &self.declaration
    }
}

impl Route {
    /// `IS_GET` is a constant, so that only one parser is compiled for the request.
    pub(crate) fn new<const IS_GET: bool, Arguments, H: Handler<Arguments>>(
        endpoint: Endpoint<H::Request, H::Answer>,
        handler: H,
    ) -> Self {
        let run = Box::new(move |call| handler.run::<IS_GET>(call));
        Self { declaration: endpoint.declaration, signature: H::signature, run }
    }

    /// Whether a request has its method, and its path with any objects.
    pub(crate) fn serves(&self, method: &str, path: &str) -> bool {
        let Some(path) = path.strip_prefix(PATH_PREFIX) else { return false };
        let mut parts = path.split('/');
        let fits = |declared: &str| {
            parts.next().is_some_and(|part| part == declared || declared.starts_with('{'))
        };

        self.method == method && self.path.split('/').all(fits) && parts.next().is_none()
    }

    pub(crate) fn full_path(&self) -> String {
        format!("{PATH_PREFIX}{}", self.path)
    }
}

/// `async fn(Call) -> ApiResult<Output>`, or `async fn(Call, Input) -> ApiResult<Output>`.
pub(crate) trait Handler<Arguments>: Copy + Send + Sync + 'static {
    type Request;
    type Answer;

    fn run<const IS_GET: bool>(self, call: Call) -> BoxFuture<'static, ApiResult<Response>>;
    fn signature(schemas: &mut SchemaSet) -> Signature;
}

impl<F, Answer, O> Handler<()> for F
where
    F: Fn(Call) -> Answer + Copy + Send + Sync + 'static,
    Answer: Future<Output = ApiResult<O>> + Send,
    O: Output,
{
    type Request = ();
    type Answer = O::Json;

    fn run<const IS_GET: bool>(self, call: Call) -> BoxFuture<'static, ApiResult<Response>> {
        Box::pin(async move { self(call).await.map(O::respond) })
    }

    fn signature(schemas: &mut SchemaSet) -> Signature {
        Signature {
            input: None,
            output: O::describe(schemas),
            #[cfg(test)]
            check_body: |_| Ok(()),
        }
    }
}

impl<F, I, Answer, O> Handler<(I,)> for F
where
    F: Fn(Call, I) -> Answer + Copy + Send + Sync + 'static,
    I: DeserializeOwned + ToSchema + Send,
    Answer: Future<Output = ApiResult<O>> + Send,
    O: Output,
{
    type Request = I;
    type Answer = O::Json;

    fn run<const IS_GET: bool>(self, call: Call) -> BoxFuture<'static, ApiResult<Response>> {
        Box::pin(async move {
            let input = if IS_GET { call.query()? } else { super::body::parse(&call.body)? };
            self(call, input).await.map(O::respond)
        })
    }

    fn signature(schemas: &mut SchemaSet) -> Signature {
        Signature {
            input: Some(schemas.add::<I>()),
            output: O::describe(schemas),
            #[cfg(test)]
            check_body: |body| super::body::parse::<I>(body).map(drop),
        }
    }
}
