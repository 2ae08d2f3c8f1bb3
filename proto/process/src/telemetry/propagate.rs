//! W3C Trace Context (Recommendation of 2021-11-23, section 3.2) between Outrider's processes.

use std::collections::HashMap;

use opentelemetry::Context;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::TraceContextExt;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tonic::metadata::MetadataMap;
use tonic::service::Interceptor;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Name of the header in gRPC metadata and in Outrider's frames.
const TRACEPARENT: &str = "traceparent";

/// The current span as a `traceparent`; `None` when it is not traced.
pub fn current_traceparent() -> Option<String> {
    let mut headers = HashMap::new();
    TraceContextPropagator::new().inject_context(&tracing::Span::current().context(), &mut headers);
    headers.remove(TRACEPARENT)
}

/// Makes a span the child of a remote one. Call it before the span is entered.
///
/// A malformed `traceparent` is ignored, because tracing errors must not affect the traced work.
pub fn set_parent(span: &tracing::Span, traceparent: &str) {
    let headers = HashMap::from([(TRACEPARENT.to_owned(), traceparent.to_owned())]);
    let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);

    if parent.has_active_span() {
        // This fails only for spans that no trace layer records.
        let _ = span.set_parent(parent);
    }
}

/// Makes a span the child of the one in incoming metadata, if there is one.
pub fn extract(metadata: &MetadataMap, span: &tracing::Span) {
    if let Some(value) = metadata.get(TRACEPARENT).and_then(|value| value.to_str().ok()) {
        set_parent(span, value);
    }
}

/// Sends the current span with every request of a tonic client.
#[derive(Debug, Clone, Copy, Default)]
pub struct InjectTrace;

impl Interceptor for InjectTrace {
    fn call(
        &mut self,
        mut request: tonic::Request<()>,
    ) -> Result<tonic::Request<()>, tonic::Status> {
        if let Some(value) = current_traceparent().and_then(|text| text.parse().ok()) {
            request.metadata_mut().insert(TRACEPARENT, value);
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_traces_there_is_no_traceparent() {
        assert_eq!(current_traceparent(), None);
    }
}
