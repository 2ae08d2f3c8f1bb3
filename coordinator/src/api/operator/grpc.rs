//! Serves the released gRPC calls of operators. Each passes the same checks here, and runs on
//! behalf of its caller, so that its changes are audited.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use outrider_api::grpc::{BytesCodec, Message, decode};
use outrider_proto::role::Role;
use outrider_raft::caller;
use tonic::server::Grpc;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::{Caller, OperatorService};
use crate::access::actor::{Actor, acting};
use crate::api::MAX_MESSAGE;
use crate::api::guard::{self, CallerCertificate};

/// Any member answers this call.
const STATUS: &str = "Operator/Status";
/// The requests of this service carry manifests and receipts.
const IMPORTS: &str = "Imports/";

/// On the wire, a unary reply is a stream of one message.
type Replies = BoxStream<'static, Result<Vec<u8>, Status>>;
type Operation = fn(OperatorService, Bytes) -> BoxFuture<'static, Result<Replies, Status>>;

macro_rules! operations {
    ($($service:ident {$(
        $method:ident = $operation:ident($request:ident) -> $reply:ident, $delivery:ident
        $(, waits_for_hosts: $waits:expr)?;
    )*})*) => {
        const OPERATIONS: &[(&str, Operation)] = &[
            ("Operator/WatchJobs", |service, request| Box::pin(async move {
                let jobs = service.stream_jobs(decode(request)?).await?;
                Ok(jobs.map_ok(|job| job.encode_to_vec()).boxed())
            })),
            $($((
                concat!(stringify!($service), "/", stringify!($method)),
                |service, request| Box::pin(async move {
                    let request: outrider_proto::rpc::$request = decode(request)?;
                    let reply: outrider_proto::rpc::$reply =
                        Box::pin(service.$operation(request)).await?;
                    Ok(stream::iter([Ok(reply.encode_to_vec())]).boxed())
                }),
            ),)*)*
        ];
    };
}

outrider_api::grpc_calls!(operations);

pub(crate) fn add_routes(routes: Routes, service: &OperatorService) -> Routes {
    let mut router = routes.into_axum_router();
    for &(name, operation) in OPERATIONS {
        let service = service.clone();
        let call = move |request| answer(service.clone(), name, operation, request);
        let serve = move |request: axum::extract::Request| async move {
            let limit = name.starts_with(IMPORTS).then_some(MAX_MESSAGE);
            let mut grpc = Grpc::new(BytesCodec).apply_max_message_size_config(limit, None);
            grpc.server_streaming(tower::service_fn(call), request).await
        };
        router = router.route(&format!("/outrider.v1.{name}"), axum::routing::post(serve));
    }
    router.into()
}

fn answer(
    mut service: OperatorService,
    name: &'static str,
    operation: Operation,
    request: Request<Bytes>,
) -> BoxFuture<'static, Result<Response<Replies>, Status>> {
    Box::pin(async move {
        let peer = caller::require(&request, Role::Operator)?;
        if name != STATUS {
            service.confirm_leadership().await?;
            // A new leader may know only now that the certificate was revoked.
            guard::admit(service.leader.member().replica(), &request)?;
        }
        let from = request.remote_addr().map(|address| address.ip().to_canonical().to_string());
        let actor =
            Actor { name: peer.to_string(), from: from.unwrap_or_default(), ..Actor::default() };
        let timeout = request.metadata().get("grpc-timeout");
        service.caller = Caller {
            name: peer.name,
            certificate: CallerCertificate::by(&request),
            has_unknown_deadline: timeout.is_none(),
            timeout: timeout.and_then(|header| parse_timeout(header.to_str().ok()?)),
        };
        acting(actor, operation(service, request.into_inner())).await.map(Response::new)
    })
}

/// A number and the letter of its unit, such as `35000m`.
fn parse_timeout(header: &str) -> Option<Duration> {
    let (count, unit) = header.split_at_checked(header.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };

    unit.checked_mul(count.parse().ok()?)
}
