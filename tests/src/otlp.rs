//! An OTLP receiver that keeps all spans, metrics and log records.

use std::net::SocketAddr;
use std::sync::Arc;

use opentelemetry_proto::tonic::collector::logs::v1 as logs;
use opentelemetry_proto::tonic::collector::logs::v1::logs_service_server::{
    LogsService, LogsServiceServer,
};
use opentelemetry_proto::tonic::collector::metrics::v1 as metrics;
use opentelemetry_proto::tonic::collector::metrics::v1::metrics_service_server::{
    MetricsService, MetricsServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1 as trace;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::logs::v1::LogRecord;
use opentelemetry_proto::tonic::metrics::v1::Metric;
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

/// A receiver that listens until it is dropped.
#[derive(Debug)]
pub struct OtlpReceiver {
    /// The address that it listens on.
    pub address: SocketAddr,
    store: Store,
    server: JoinHandle<()>,
}

/// All that was received so far.
#[derive(Debug, Clone, Default)]
pub struct ReceivedTelemetry {
    /// Spans.
    pub spans: Vec<Exported<Span>>,
    /// Metrics, once for each export.
    pub metrics: Vec<Exported<Metric>>,
    /// Log records.
    pub logs: Vec<Exported<LogRecord>>,
}

/// A span, metric or log record, and the process that sent it.
#[derive(Debug, Clone)]
pub struct Exported<T> {
    /// The value of `service.name`.
    pub service: String,
    /// The value of `service.instance.id`.
    pub instance: String,
    /// The request's header `authorization`.
    pub authorization: Option<String>,
    /// What was sent.
    pub item: T,
}

impl OtlpReceiver {
    /// Starts listening, with TLS if it is given.
    pub async fn start(tls: Option<ServerTlsConfig>) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let store = Store::default();
        let mut builder = Server::builder();
        if let Some(tls) = tls {
            builder = builder.tls_config(tls).expect("usable certificates");
        }
        let served = builder
            .add_service(TraceServiceServer::new(store.clone()))
            .add_service(MetricsServiceServer::new(store.clone()))
            .add_service(LogsServiceServer::new(store.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        let server = tokio::spawn(async { served.await.expect("the receiver serves") });
        Self { address, store, server }
    }

    /// A copy of what was received.
    #[must_use]
    pub fn received(&self) -> ReceivedTelemetry {
        self.store.lock().clone()
    }
}

impl Drop for OtlpReceiver {
    fn drop(&mut self) {
        self.server.abort();
    }
}

#[derive(Debug, Clone, Default)]
struct Store(Arc<Mutex<ReceivedTelemetry>>);

impl Store {
    fn lock(&self) -> MutexGuard<'_, ReceivedTelemetry> {
        self.0.lock()
    }
}

fn exported<R, T: Clone>(
    request: &Request<R>,
    resource: Option<&Resource>,
    item: &T,
) -> Exported<T> {
    let attribute = |key: &str| {
        let found = resource.iter().flat_map(|r| &r.attributes).find(|a| a.key == key);
        match found.and_then(|a| a.value.as_ref()?.value.clone()) {
            Some(Value::StringValue(text)) => text,
            other => format!("{other:?}"),
        }
    };
    let header = request.metadata().get("authorization");
    Exported {
        service: attribute("service.name"),
        instance: attribute("service.instance.id"),
        authorization: header.and_then(|value| value.to_str().ok()).map(str::to_owned),
        item: item.clone(),
    }
}

#[tonic::async_trait]
impl TraceService for Store {
    async fn export(
        &self,
        request: Request<trace::ExportTraceServiceRequest>,
    ) -> Result<Response<trace::ExportTraceServiceResponse>, Status> {
        for batch in &request.get_ref().resource_spans {
            let spans = batch.scope_spans.iter().flat_map(|scope| &scope.spans);
            self.lock().spans.extend(spans.map(|s| exported(&request, batch.resource.as_ref(), s)));
        }
        Ok(Response::new(trace::ExportTraceServiceResponse::default()))
    }
}

#[tonic::async_trait]
impl MetricsService for Store {
    async fn export(
        &self,
        request: Request<metrics::ExportMetricsServiceRequest>,
    ) -> Result<Response<metrics::ExportMetricsServiceResponse>, Status> {
        for batch in &request.get_ref().resource_metrics {
            let all = batch.scope_metrics.iter().flat_map(|scope| &scope.metrics);
            self.lock().metrics.extend(all.map(|m| exported(&request, batch.resource.as_ref(), m)));
        }
        Ok(Response::new(metrics::ExportMetricsServiceResponse::default()))
    }
}

#[tonic::async_trait]
impl LogsService for Store {
    async fn export(
        &self,
        request: Request<logs::ExportLogsServiceRequest>,
    ) -> Result<Response<logs::ExportLogsServiceResponse>, Status> {
        for batch in &request.get_ref().resource_logs {
            let records = batch.scope_logs.iter().flat_map(|scope| &scope.log_records);
            self.lock()
                .logs
                .extend(records.map(|r| exported(&request, batch.resource.as_ref(), r)));
        }
        Ok(Response::new(logs::ExportLogsServiceResponse::default()))
    }
}
