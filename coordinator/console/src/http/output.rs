//! What handlers return, and how OpenAPI describes it.

use std::collections::BTreeMap;

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures::TryStreamExt;
use futures::stream::BoxStream;
use outrider_api::call::NotJson;
use outrider_coordinator::leader::Screenshot;
use serde::Serialize;
use tonic::Status;
use utoipa::ToSchema;
use utoipa::openapi::{RefOr, Schema};

use super::download::attachment;
use super::spreadsheet::Spreadsheet;

pub(crate) const JSON: &str = "application/json";
const JSON_LINES: &str = "application/x-ndjson";
pub(crate) const BINARY: &str = "application/octet-stream";

/// The media types of an answer, each with the name of its schema if it has one.
pub(crate) type MediaTypes = Vec<(&'static str, Option<String>)>;

/// Schemas by name.
#[derive(Default)]
pub(crate) struct SchemaSet(pub(crate) BTreeMap<String, RefOr<Schema>>);

impl SchemaSet {
    /// Adds the schema of a type and those that it refers to. Returns its name.
    pub(crate) fn add<T: ToSchema>(&mut self) -> String {
        let mut schemas = vec![(T::name().into_owned(), T::schema())];
        T::schemas(&mut schemas);
        self.0.extend(schemas);
        T::name().into_owned()
    }
}

/// The answer of a handler.
pub(crate) trait Output {
    /// The answer that its call declares.
    type Json;

    fn respond(self) -> Response;
    fn describe(schemas: &mut SchemaSet) -> MediaTypes;
}

impl<T: Serialize + ToSchema> Output for T {
    type Json = T;

    fn respond(self) -> Response {
        Json(self).into_response()
    }

    fn describe(schemas: &mut SchemaSet) -> MediaTypes {
        vec![(JSON, Some(schemas.add::<T>()))]
    }
}

/// Objects that arrive over time, each as one line of JSON.
pub(crate) struct JsonLines<T>(pub(crate) BoxStream<'static, Result<T, Status>>);

impl<T: Serialize + ToSchema + 'static> Output for JsonLines<T> {
    type Json = NotJson;

    fn respond(self) -> Response {
        let lines = self.0.map_ok(|object| {
            serde_json::to_string(&object).expect("the keys of answers are text") + "\n"
        });

        ([(header::CONTENT_TYPE, JSON_LINES)], Body::from_stream(lines)).into_response()
    }

    fn describe(schemas: &mut SchemaSet) -> MediaTypes {
        vec![(JSON_LINES, Some(schemas.add::<T>()))]
    }
}

/// An answer with `Set-Cookie` headers.
pub(crate) struct WithCookies<T>(pub(crate) T, pub(crate) Vec<String>);

impl<T: Output> Output for WithCookies<T> {
    type Json = T::Json;

    fn respond(self) -> Response {
        let mut response = self.0.respond();
        for cookie in self.1.iter().filter_map(|cookie| HeaderValue::from_str(cookie).ok()) {
            response.headers_mut().append(header::SET_COOKIE, cookie);
        }
        response
    }

    fn describe(schemas: &mut SchemaSet) -> MediaTypes {
        T::describe(schemas)
    }
}

/// A list in the format that the query asks for.
pub(crate) enum JsonOrCsv<T> {
    Json(T),
    Csv(Spreadsheet),
}

impl<T: Output> Output for JsonOrCsv<T> {
    type Json = T::Json;

    fn respond(self) -> Response {
        match self {
            Self::Json(answer) => answer.respond(),
            Self::Csv(sheet) => {
                attachment(&sheet.file_name, "text/csv; charset=utf-8", None, sheet.content)
            }
        }
    }

    fn describe(schemas: &mut SchemaSet) -> MediaTypes {
        [T::describe(schemas), vec![("text/csv", None)]].concat()
    }
}

/// A file that browsers save.
pub(crate) struct FileDownload {
    pub(crate) name: String,
    pub(crate) size: Option<u64>,
    pub(crate) body: Body,
}

impl Output for FileDownload {
    type Json = NotJson;

    fn respond(self) -> Response {
        attachment(&self.name, BINARY, self.size, self.body)
    }

    fn describe(_: &mut SchemaSet) -> MediaTypes {
        vec![(BINARY, None)]
    }
}

/// An image that pages show.
pub(crate) struct Image(pub(crate) Screenshot);

impl Output for Image {
    type Json = NotJson;

    fn respond(self) -> Response {
        let headers =
            [(header::CONTENT_TYPE, self.0.media_type), (header::CACHE_CONTROL, "no-store")];
        (headers, self.0.image).into_response()
    }

    fn describe(_: &mut SchemaSet) -> MediaTypes {
        vec![("image/png", None), ("image/bmp", None)]
    }
}
