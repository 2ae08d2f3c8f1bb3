//! Serves all gRPC services on one port.

use std::sync::Arc;
use std::time::Duration;

use outrider_process::identity::Identity;
use outrider_process::runtime::tasks::TaskGroup;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;

use super::CoordinatorError;
use crate::api::enrolment::{CertificatesService, EnrolmentService};
use crate::api::guard::guard;
use crate::identity::enrolment::Enroller;
use crate::leader::Leader;
use crate::process::listeners;

/// Interval of HTTP/2 pings. They detect an agent that hangs although its connection does not fail.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// The connection is closed when a ping stays unanswered for this long.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

type Served = oneshot::Receiver<Result<(), tonic::transport::Error>>;

pub(super) fn serve(
    leader: &Arc<Leader>,
    enroller: &Arc<Enroller>,
    identity: &Identity,
    routes: Routes,
    listener: tokio::net::TcpListener,
    group: &TaskGroup,
    failed: CancellationToken,
) -> Result<Served, CoordinatorError> {
    let (listeners, passing) = listeners::open(listener, identity, group.spawner())?;
    let server = || {
        Server::builder()
            .http2_keepalive_interval(Some(PING_INTERVAL))
            .http2_keepalive_timeout(Some(PING_TIMEOUT))
    };
    let joining = server()
        .concurrency_limit_per_connection(1)
        .add_service(EnrolmentService::server(Arc::clone(leader), Arc::clone(enroller)));
    let router = server()
        .layer(guard(leader.member().replica().clone()))
        .add_routes(routes.into_axum_router().fallback(unknown_call).into())
        .add_service(CertificatesService::server(Arc::clone(leader), Arc::clone(enroller)));
    let (done, served) = oneshot::channel();
    let stop = group.token();
    group.spawn_critical("gRPC", async move {
        // Streams live as long as their sessions, and the server does not wait for clients that
        // keep connections open. Dropping the server asks clients to disconnect. Another server may
        // start in this process, and members must not keep talking to the old one.
        let connections_end = std::future::pending::<()>;
        let result = tokio::select! {
            result = router.serve_with_incoming_shutdown(listeners.members, connections_end()) => {
                failed.cancel();
                result
            }
            result = joining.serve_with_incoming_shutdown(listeners.joining, connections_end()) => {
                failed.cancel();
                result
            }
            () = passing => Ok(()),
            () = stop.cancelled() => Ok(()),
        };
        let _ = done.send(result);
    });
    Ok(served)
}

async fn unknown_call() -> axum::response::Response {
    let release = env!("CARGO_PKG_VERSION");
    let message = format!(
        "the coordinator runs Outrider {release}, which does not have this call; install that \
         release on this machine"
    );

    tonic::Status::unimplemented(message).into_http()
}
