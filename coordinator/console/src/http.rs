//! What a route is. One declaration gives its handler, who may call it, and its OpenAPI operation.

mod body;
pub(crate) mod call;
mod confirmation;
pub(crate) mod dispatch;
pub(crate) mod download;
pub(crate) mod openapi;
pub(crate) mod output;
pub(crate) mod route;
pub(crate) mod spreadsheet;
