//! The process of a storage node, from the start of its machine to its end.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use outrider_format::Medium;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_process::telemetry::metrics::Metrics;
use outrider_proto::ids::{NodeIncarnation, PointId};
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_storage::node::Environment;
use outrider_storage::registry::{LeaderLink, LeaderMessages};
use outrider_storage::server::RequestContext;
use outrider_storage::store::DiskType;
use outrider_storage::targets::TargetWorker;
use outrider_storage::{Config, StorageServer};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::disk::{DiskImage, SMALL_MIN_FREE, VolatileDisk};
use super::tables::Tables;
use super::{Attachment, Hardware, StorageTier, compaction};
use crate::runtime;

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// A running process.
pub(super) struct Process {
    parts: Arc<ProcessParts>,
    task: JoinHandle<()>,
}

struct ProcessParts {
    tier: StorageTier,
    hardware: Hardware,
    folder: PathBuf,
    disk: VolatileDisk,
    tables: Tables,
    stop: CancellationToken,
    listener: Mutex<Option<Listener>>,
}

/// Where requests reach an open node.
#[derive(Clone)]
pub(super) struct Listener {
    pub(super) context: Weak<RequestContext>,
    #[cfg(test)]
    pub(super) store: Weak<outrider_storage::store::Store>,
    /// Cancelled when the node closes.
    pub(super) closed: CancellationToken,
}

impl Process {
    pub(super) fn start(tier: &StorageTier, hardware: Hardware, image: &DiskImage) -> Self {
        let folder = runtime::folder().join(format!("{}-{}", hardware.name, rand::random::<u64>()));
        image.write(&folder);
        let parts = Arc::new(ProcessParts {
            tier: tier.clone(),
            folder,
            disk: VolatileDisk::new(Arc::clone(&hardware.space)),
            tables: Tables::new(&hardware.name, tier.oracle.clone(), image.tables.clone()),
            hardware,
            stop: CancellationToken::new(),
            listener: Mutex::default(),
        });
        Self { task: tokio::spawn(Arc::clone(&parts).run()), parts }
    }

    pub(super) fn folder(&self) -> &Path {
        &self.parts.folder
    }

    pub(super) fn listener(&self) -> Option<Listener> {
        self.parts.listener.lock().clone().filter(|listener| !listener.closed.is_cancelled())
    }

    pub(super) fn image(&self) -> DiskImage {
        DiskImage::read(self.folder(), self.parts.tables.rows())
    }

    /// What a power cut would leave on the disk. The process has to be stopped next.
    pub(super) fn cut_power(&self) -> DiskImage {
        let ProcessParts { tier, folder, disk, tables, .. } = &*self.parts;
        let mut image = DiskImage::read(folder, tables.cut_power());
        if disk.lose_unsynced(folder, &mut image) {
            tier.oracle.reach("a power cut lost unsynced records");
        }
        image
    }

    /// Ends the process, and returns its disk.
    pub(super) async fn stop(mut self) -> DiskImage {
        self.parts.stop.cancel();
        (&mut self.task).await.expect("a panic ends the simulation");
        let image = self.image();
        std::fs::remove_dir_all(self.folder()).expect("removed");
        image
    }
}

impl ProcessParts {
    /// Opens the node again whenever the product's process would.
    async fn run(self: Arc<Self>) {
        let (config, mut registered) = (self.config(), NodeIncarnation(0));
        while !self.stop.is_cancelled() {
            let tasks = TaskGroup::new(&config.name);
            let mut metrics = Metrics::new("storage", &config.name);
            let environment = self.environment(registered);
            let node =
                StorageServer::assemble(environment, &config, &mut metrics, tasks.child("node"));
            let node = node.await.expect("the storage node starts");
            self.tables.opened();
            let (context, closed) = (Arc::downgrade(&node.context), self.stop.child_token());
            *self.listener.lock() = Some(Listener {
                context,
                #[cfg(test)]
                store: Arc::downgrade(&node.store),
                closed: closed.clone(),
            });
            let targets = self.tier.targets.get().map(|connect| {
                Arc::new(TargetWorker::new(&config, connect(&config.name), node.layout.subscribe()))
            });
            let mut outranked = node.attach(Arc::clone(&self) as _, targets, &config, &tasks);
            let image = || DiskImage::read(&self.folder, self.tables.rows());
            tokio::select! {
                () = closed.cancelled() => {}
                Some(known) = outranked.recv() => {
                    self.tier.oracle.reach("a storage node reopened with a higher incarnation");
                    registered = known;
                }
                _ = node.store.watch_disk() => {}
                () = compaction::watch(&self.hardware, &self.tier.oracle, node.progress.clone(), image) => {}
            }
            closed.cancel();
            tasks.shutdown(SHUTDOWN_TIMEOUT).await;
            node.shutdown().await;
            // Open requests and the store's writer end.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    fn environment(&self, registered_incarnation: NodeIncarnation) -> Environment {
        let (tier, name) = (self.tier.clone(), self.hardware.name.clone());
        let probe = move |_, _| {
            let (tier, name) = (tier.clone(), name.clone());
            async move {
                tier.use_disk(&name, true).await;
                tier.use_disk(&name, false).await;
            }
            .boxed()
        };
        Environment {
            probe: Arc::new(probe),
            disk: Arc::new(self.disk.clone()),
            medium: Medium::with_faults(Arc::clone(&self.tier.bad_sectors) as _),
            tables: Some(self.tables.source()),
            clock: Arc::clone(&self.hardware.clock),
            transport: self.tier.transport(&self.hardware.name, Role::Storage),
            address: SocketAddr::from((Ipv4Addr::LOCALHOST, 9700)),
            signer: Arc::clone(&self.hardware.key) as _,
            registered_incarnation: Some(registered_incarnation),
        }
    }

    /// Segments are small, so that they are sealed and compacted. On hard disks they are so small that
    /// defragmentation finds work.
    fn config(&self) -> Config {
        let Hardware { name, zone, disk_type, min_free, scrub_interval, .. } = &self.hardware;
        let (fabric, folder) = (self.tier.fabric, self.folder.display());
        let address = self.tier.address(name);
        let segment_size = match disk_type {
            DiskType::Hdd => 512,
            DiskType::Ssd if *min_free == SMALL_MIN_FREE => 8 * SMALL_MIN_FREE,
            DiskType::Ssd => 4096,
        };
        let text = format!(
            r#"
            name = "{name}"
            zone = "{zone}"
            fabric = "{fabric}"
            identity_dir = ""
            data_dir = "{folder}"
            listen = "127.0.0.1:9700"
            advertise = ["{address}"]
            coordinators = ["leader:9600"]
            segment_size = "{segment_size} B"
            scrub_interval = "{scrub_interval}"
            patches = true
            [limits]
            min_free = "{min_free} B"
            barrier = "3s"
            peer_request = "2s"
            catch_up_every = "10s"
            status_every = "2s"
            "#
        );
        Config {
            disk_type: Some(*disk_type),
            ..toml::from_str(&text).expect("a valid configuration")
        }
    }
}

impl LeaderLink for ProcessParts {
    fn attach(
        &self,
        up: mpsc::Receiver<rpc::StorageUp>,
    ) -> BoxFuture<'_, Result<LeaderMessages, Status>> {
        let (node, oracle) = (self.hardware.name.clone(), self.tier.oracle.clone());
        let (accept, accepted) = oneshot::channel();
        // A call that nobody takes fails below.
        self.tier.attachments.send(Attachment { node: node.clone(), up, accept }).ok();
        let observe = move |message: &Result<rpc::StorageDown, Status>| {
            let Ok(rpc::StorageDown { what: Some(rpc::storage_down::What::Locks(locks)) }) =
                message
            else {
                return;
            };
            for lock in &locks.locks {
                let point: PointId = lock.point_id.parse().expect("the id of a point");
                oracle.lock_delivered(&node, point.to_bytes(), lock.duration_ms);
            }
        };
        async {
            let mut down = accepted.await.map_err(|_| Status::unavailable("no leader"))??;
            Ok(futures::stream::poll_fn(move |task| down.poll_recv(task)).inspect(observe).boxed())
        }
        .boxed()
    }

    fn learn_from_stream(&self, failure: &Status) -> bool {
        failure.code() == tonic::Code::Unavailable
    }

    fn target(&self) -> String {
        "the simulated leader".to_owned()
    }
}
