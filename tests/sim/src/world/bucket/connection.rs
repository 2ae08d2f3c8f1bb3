//! The connections of a storage node's jobs on the target, in place of HTTP, QUIC and gRPC.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use outrider_offsite::store::{Cursor, ListPage, Lock, ObjectStore, Version, VersionKey};
use outrider_offsite::{OffsiteError, ProbeReport, Repository, TargetConfig};
use outrider_proto::layout::Layout;
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::rpc::retrievals_client::RetrievalsClient;
use outrider_storage::targets::TargetEnvironment;
use outrider_storage_client::{Limits, StoreClient, TransportError};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_local;
use tokio::time::sleep;
use tonic::Status;

use super::cache_of;
use super::server::{Access, ObjectVersion, Server};
use crate::storage::{Delivery, Links, StorageTier};
use crate::story::BUCKET;
use crate::world::World;
use crate::world::clocks::Clocks;
use crate::world::network::Network;
use crate::world::rpc::{Method, method};

/// A few records fill a pack, so that points share some packs and not others.
const PACK_BYTES: usize = 1_500;
const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Work for the thread-local [`World`].
type WorldTask = Box<dyn FnOnce(Rc<World>) + Send>;

struct NodeEnvironment {
    bucket: Arc<BucketClient>,
    storage: StorageTier,
    world: mpsc::UnboundedSender<WorldTask>,
}

#[derive(Clone)]
struct BucketClient {
    machine: String,
    server: Arc<Mutex<Server>>,
    network: Arc<Network>,
    clocks: Arc<Clocks>,
}

impl World {
    /// Lets the storage nodes that start from now on work on targets.
    pub(in crate::world) fn connect_bucket(self: &Rc<Self>) {
        let (sender, mut tasks) = mpsc::unbounded_channel::<WorldTask>();
        let (world, client, storage) =
            (Rc::clone(self), self.bucket_client(), self.storage.clone());
        spawn_local(async move {
            while let Some(task) = tasks.recv().await {
                task(Rc::clone(&world));
            }
        });
        self.storage.connect_targets(Box::new(move |node| {
            let bucket = Arc::new(BucketClient { machine: node.to_owned(), ..client.clone() });
            Box::new(NodeEnvironment { bucket, storage: storage.clone(), world: sender.clone() })
        }));
    }

    /// Opens a copy of the bucket as an empty machine does.
    pub(super) async fn open_snapshot(&self, server: Server) -> Repository {
        let (server, network) = (Arc::new(Mutex::new(server)), Arc::default());
        let url = format!("s3://{BUCKET}/backups").parse().expect("an address");
        let store = Arc::new(BucketClient { server, network, ..self.bucket_client() });
        Repository::over(TargetConfig::new(url, self.coordinators.fabric()), store)
            .await
            .expect("it needs no folder")
    }

    fn bucket_client(&self) -> BucketClient {
        BucketClient {
            machine: "operator".to_owned(),
            server: Arc::clone(&self.bucket.server),
            network: Arc::clone(&self.network),
            clocks: Arc::clone(&self.clocks),
        }
    }
}

#[async_trait]
impl TargetEnvironment for NodeEnvironment {
    async fn open(&self, mut config: TargetConfig) -> Result<Repository, OffsiteError> {
        let BucketClient { machine, clocks, .. } = &*self.bucket;
        config.cache_dir =
            config.cache_dir.and_then(|dir| Some(cache_of(machine).join(dir.file_name()?)));
        (config.tuning.clock, config.tuning.pack_bytes) = (clocks.of(machine), PACK_BYTES);
        Repository::over(config, Arc::clone(&self.bucket) as _).await
    }

    async fn probe(&self, config: TargetConfig) -> Result<ProbeReport, OffsiteError> {
        self.open(config).await?.probe().await
    }

    fn client(&self, layout: watch::Receiver<Layout>) -> Result<StoreClient, TransportError> {
        let transport = self.storage.transport(&self.bucket.machine, Role::Storage);
        Ok(StoreClient::over(transport, layout, Limits::default()))
    }

    async fn begin_retrieval(
        &self,
        request: rpc::BeginRetrievalRequest,
    ) -> Result<rpc::RetrievalAccess, Status> {
        self.call(method!(RetrievalsClient::begin_retrieval), request).await
    }

    async fn commit_retrieval(
        &self,
        request: rpc::CommitImportRequest,
    ) -> Result<rpc::CommitReply, Status> {
        self.call(method!(RetrievalsClient::commit_retrieval), request).await
    }
}

impl NodeEnvironment {
    async fn call<Q: Clone + Send + 'static, A: Send + 'static>(
        &self,
        method: Method<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        let (node, (answer, answered)) = (self.bucket.machine.clone(), oneshot::channel());
        let _ = self.world.send(Box::new(move |world| {
            spawn_local(async move {
                answer.send(world.call((Role::Storage, &node), method, request).await).is_ok()
            });
        }));
        answered.await.expect("the world outlives its nodes")
    }
}

impl BucketClient {
    /// A request whose answer is lost is carried out again.
    async fn request<T>(&self, serve: impl Fn(&mut Server) -> T) -> Result<T, OffsiteError> {
        for _ in 0..MAX_ATTEMPTS {
            if self.arrives().await {
                let answer = serve(&mut self.server.lock());
                if self.arrives().await {
                    return Ok(answer);
                }
            }
            sleep(RETRY_DELAY).await;
        }
        Err(OffsiteError::Unavailable { target: BUCKET.into(), reason: "no answer".into() })
    }

    async fn arrives(&self) -> bool {
        let (Delivery::After(delay) | Delivery::Twice(delay, _)) =
            self.network.delivery(&self.machine, BUCKET)
        else {
            return false;
        };
        sleep(delay).await;
        true
    }
}

fn find<'a>(server: &'a mut Server, at: &VersionKey) -> Option<&'a mut ObjectVersion> {
    server.objects.get_mut(&at.key)?.iter_mut().find(|it| Some(&it.id) == at.version.as_ref())
}

#[async_trait]
impl ObjectStore for BucketClient {
    async fn put(
        &self,
        key: &str,
        content: Bytes,
        lock: Option<u64>,
    ) -> Result<Option<String>, OffsiteError> {
        let id = self
            .request(|it| it.put(key, content.clone(), lock.unwrap_or(0), self.now_unix_ms()))
            .await?;
        id.map(Some)
            .ok_or_else(|| OffsiteError::Full { target: BUCKET.into(), reason: "507".into() })
    }

    async fn get(&self, at: &VersionKey, range: Range<u64>) -> Result<Option<Bytes>, OffsiteError> {
        let Some(version) = self.request(|server| find(server, at).cloned()).await? else {
            return Ok(None);
        };
        let (target, mut content) = (BUCKET.to_owned(), version.content.to_vec());
        version.rot.iter().for_each(|at| content[*at] = !version.content[*at]);
        match version.access {
            Access::Online => Ok(content
                .get(range.start as usize..range.end as usize)
                .map(Bytes::copy_from_slice)),
            Access::Failing => Err(OffsiteError::Unavailable { target, reason: "500".into() }),
            Access::Archived { .. } => Err(OffsiteError::Archived { target, reason: "403".into() }),
        }
    }

    async fn list(&self, prefix: &str, _: Cursor) -> Result<ListPage, OffsiteError> {
        let listed = |version: &ObjectVersion| Version {
            id: Some(version.id.clone()),
            size: version.content.len() as u64,
            written_unix_ms: version.written_ms,
            // As with server-side encryption, equal contents have different tags.
            etag: Some(version.id.clone()),
            is_delete_marker: version.content.is_empty(),
            is_archived: version.is_listed_as_archived(),
        };
        self.request(|server| {
            let mut page = ListPage::default();
            for (key, versions) in server.objects.iter().filter(|(key, _)| key.starts_with(prefix))
            {
                page.versions.extend(versions.iter().rev().map(|it| (key.clone(), listed(it))));
            }
            page
        })
        .await
    }

    async fn delete(&self, versions: &[VersionKey]) -> Result<Vec<VersionKey>, OffsiteError> {
        self.request(|server| {
            let mut remaining = versions.to_vec();
            remaining.retain(|at| {
                server.delete(&at.key, |id| at.version.as_deref() == Some(id), self.now_unix_ms());
                find(server, at).is_some()
            });
            remaining
        })
        .await
    }

    async fn lock_of(&self, at: &VersionKey) -> Result<Option<Lock>, OffsiteError> {
        let until = self.request(|server| Some(find(server, at)?.locked_until_ms)).await?;
        Ok(until
            .filter(|ms| *ms > 0)
            .map(|until_unix_ms| Lock { until_unix_ms, is_compliance: true }))
    }

    async fn set_lock(&self, at: &VersionKey, until_ms: u64) -> Result<(), OffsiteError> {
        let extend = |server: &mut Server| {
            find(server, at).filter(|it| it.locked_until_ms <= until_ms)?.locked_until_ms =
                until_ms;
            Some(())
        };
        self.request(extend)
            .await?
            .ok_or_else(|| OffsiteError::Refused { target: BUCKET.into(), reason: "400".into() })
    }

    fn now_unix_ms(&self) -> u64 {
        self.clocks.true_ms()
    }
}
