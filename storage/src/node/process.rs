//! The process of a storage node: attaches it to the coordinators, and reopens it when needed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use outrider_process::identity::Identity;
use outrider_process::identity::renewal::keep_fresh;
use outrider_process::io::disk::SystemDisk;
use outrider_process::net::leader::LeaderClient;
use outrider_process::net::ports::Ready;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_process::telemetry::metrics::Metrics;
use outrider_process::telemetry::observability::{self, Readiness};
use outrider_proto::ids::NodeIncarnation;
use outrider_proto::layout::Layout;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::{RENEWED_CERTIFICATE_DIR, SHUTDOWN_TIMEOUT, StorageError, StorageServer};
use crate::config::Config;
use crate::empty_folder::EmptyFolderGate;
use crate::store::ReopenReason;
use crate::targets::{NetworkEnvironment, TargetWorker};

/// Pause between two attempts to reopen the node. Its port and its files may still be closing.
const REOPEN_PAUSE: Duration = Duration::from_millis(500);
/// Number of these attempts.
const REOPEN_ATTEMPTS: u32 = 60;
/// Longest time between two reopenings while each runs out of space again.
const MAX_REOPEN_INTERVAL: Duration = Duration::from_secs(300);

/// Runs a storage node until `token` is cancelled. `ready` receives the bound addresses: `chunks`
/// (UDP) and, if configured, `observability`.
///
/// After a write has failed for lack of space, only a recovery can tell what is on the disk. So the
/// node closes and opens again, on the same addresses, when there is space. It does the same to take
/// a higher incarnation than the one that the coordinators have for it, and when its disk is mounted or
/// unmounted.
///
/// # Errors
/// [`StorageError`].
#[inline(never)]
pub fn run(
    config: Config,
    ready: oneshot::Sender<Ready>,
    token: CancellationToken,
) -> BoxFuture<'static, Result<(), StorageError>> {
    // Boxed, so that each role is compiled in its own crate, in parallel with the others.
    Box::pin(run_with_restarts(config, ready, token))
}

async fn run_with_restarts(
    mut config: Config,
    ready: oneshot::Sender<Ready>,
    token: CancellationToken,
) -> Result<(), StorageError> {
    let mut ready = Some(ready);
    let (mut hold_off, mut failures) = (Duration::ZERO, 0);
    let mut registered = NodeIncarnation(0);
    loop {
        let began = Instant::now();
        match serve(&mut config, &mut ready, hold_off, registered, &token).await {
            Ok(StopReason::Cancelled) => return Ok(()),
            Ok(StopReason::Outranked(known)) => {
                tracing::warn!(registered = %known, "the data folder or the clock of this node was set back: reopening the store with a higher incarnation");
                (registered, failures) = (known, 0);
            }
            Ok(StopReason::Reopen(ReopenReason::FolderChanged)) => {
                tracing::warn!(
                    "a disk was mounted or unmounted in the data folder: reopening the store"
                );
                failures = 0;
            }
            Ok(StopReason::Reopen(ReopenReason::SpaceReturned)) => {
                tracing::info!("there is disk space again: reopening the store");
                let is_repeated = began.elapsed() < hold_off + Duration::from_secs(5);
                hold_off = if is_repeated { hold_off * 2 + REOPEN_PAUSE } else { Duration::ZERO };
                (hold_off, failures) = (hold_off.min(MAX_REOPEN_INTERVAL), 0);
            }
            Err(error @ StorageError::Ended { .. }) => return Err(error),
            Err(error) if ready.is_some() || failures == REOPEN_ATTEMPTS => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "the node did not reopen; will retry");
                failures += 1;
                if token.run_until_cancelled(tokio::time::sleep(REOPEN_PAUSE)).await.is_none() {
                    return Ok(());
                }
            }
        }
    }
}

/// Why a node has closed.
enum StopReason {
    Cancelled,
    Reopen(ReopenReason),
    /// The coordinators have this higher incarnation from an earlier start.
    Outranked(NodeIncarnation),
}

/// Opens the node, serves, and closes it. `config` receives the bound addresses. A store that lacks
/// space from its start stays open for at least `hold_off`.
async fn serve(
    config: &mut Config,
    ready: &mut Option<oneshot::Sender<Ready>>,
    hold_off: Duration,
    registered: NodeIncarnation,
    token: &CancellationToken,
) -> Result<StopReason, StorageError> {
    // Kubernetes mounts identities read-only, so a renewed certificate is stored in the data
    // folder.
    let spare = config.data_dir.join(RENEWED_CERTIFICATE_DIR);
    let identity = Arc::new(Identity::load_with(&config.identity_dir, Some(&spare))?);
    let tasks = TaskGroup::new("storage");
    let mut metrics = Metrics::new("storage", &config.name);
    let serving = tasks.child("node");
    let (disk, own) = (Arc::new(SystemDisk), Arc::clone(&identity));
    let server =
        StorageServer::start_above(Some(registered), disk, config, own, &mut metrics, serving)
            .await?;
    config.listen.set_port(server.address.port());
    let mut reported = Ready::this_process("storage", &config.name).with("chunks", server.address);
    let (readiness, readiness_view) = watch::channel(Readiness::starting());
    let metrics = metrics.publish(config.fabric, &tasks);
    if let Some(address) = config.observability {
        let bound = observability::serve(address, metrics, readiness_view, &tasks).await?;
        reported = reported.with("observability", bound);
        config.observability = Some(bound);
    }
    let leader = LeaderClient::new(config.coordinators.clone(), Arc::clone(&identity));
    let leader = Arc::new(leader.remembering(&config.data_dir));
    tasks.spawn("coordinators", Arc::clone(&leader).track_coordinators(tasks.token()));
    let renewal = keep_fresh(Arc::clone(&identity), Arc::clone(&leader), tasks.token());
    tasks.spawn("renewal", renewal);
    let environment =
        NetworkEnvironment { fabric: config.fabric, identity, leader: Arc::clone(&leader) };
    let targets = TargetWorker::new(config, Box::new(environment), server.layout.subscribe());
    let mut outranked_by = server.attach(leader, Some(Arc::new(targets)), config, &tasks);
    let catching_up =
        (config.ready_after_catch_up && !config.read_only).then(|| server.behind.clone());
    let report = report_readiness(
        readiness,
        server.context.gate.clone(),
        config.name.clone(),
        server.layout.subscribe(),
        catching_up,
    );
    let watched = tasks.token();
    tasks.spawn("readiness", async move {
        watched.run_until_cancelled(report).await;
    });
    if let Some(ready) = ready.take() {
        // The caller may not wait for the addresses.
        let _ = ready.send(reported);
    }
    let earliest = tokio::time::Instant::now() + hold_off;
    let disk_changed = async {
        let reason = server.store.watch_disk().await;
        if reason == ReopenReason::SpaceReturned {
            tokio::time::sleep_until(earliest).await;
        }
        reason
    };
    let broken = tasks.token();
    let stop = tokio::select! {
        () = token.cancelled() => Ok(StopReason::Cancelled),
        reason = disk_changed => Ok(StopReason::Reopen(reason)),
        Some(known) = outranked_by.recv() => Ok(StopReason::Outranked(known)),
        () = broken.cancelled() => Err(StorageError::Ended { name: config.name.clone() }),
    };
    let report = tasks.shutdown(SHUTDOWN_TIMEOUT).await;
    tracing::info!(%report, "storage node stops");
    server.shutdown().await;
    stop
}

/// Reports the node as ready once it has a layout, and `catching_up` has been false. It then stays
/// ready, also while other nodes restart.
async fn report_readiness(
    readiness: watch::Sender<Readiness>,
    gate: EmptyFolderGate,
    name: String,
    mut layout: watch::Receiver<Layout>,
    catching_up: Option<watch::Receiver<bool>>,
) {
    if gate.is_closed() {
        let why = "its data folder is empty, and the coordinators have not accepted that yet";
        let starting = readiness.send_replace(Readiness::NotReady(why.to_owned()));
        gate.opened().await;
        readiness.send_replace(starting);
    }
    drop(layout.wait_for(|layout| layout.epoch.0 > 0).await);
    if let Some(mut catching_up) = catching_up {
        let why = "catching up with the other storage nodes";
        readiness.send_replace(Readiness::NotReady(why.to_owned()));
        tokio::select! {
            _ = catching_up.wait_for(|catching_up| !catching_up) => {}
            _ = layout.wait_for(|layout| layout.node(&name).is_none()) => {}
        }
    }
    readiness.send_replace(Readiness::Ready);
}
