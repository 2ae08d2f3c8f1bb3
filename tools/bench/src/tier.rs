//! Storage nodes with their real server inside this process, and a client that uses them over QUIC.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_process::config;
use outrider_process::identity::{Identity, SigningKey};
use outrider_process::runtime::tasks::TaskGroup;
use outrider_process::telemetry::metrics::Metrics;
use outrider_proto::ids::{ChunkId, DomainId, FabricId, JobId, LayoutEpoch, LeaseEpoch, VmGuid};
use outrider_proto::layout::Layout;
use outrider_proto::page::{Link, Links};
use outrider_proto::role::Role;
use outrider_proto::seal::Sealer;
use outrider_proto::ticket::{Operations, Ticket};
use outrider_storage::StorageServer;
use outrider_storage::gc::{GcOrder, GcProgress, GcStep};
use outrider_storage_client::{ClientRole, JobAccess, JobStore, Limits, StoreClient};
use ring::signature::{Ed25519KeyPair, KeyPair};
use tokio::sync::watch;

use outrider_setup::fabric::FabricDir;
use outrider_terminal::CommandError;

/// Maximum number of bytes that a client sends before they are confirmed.
pub(super) const IN_FLIGHT: usize = 32 << 20;
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
const PGS: u16 = 64;

/// The identities of a new fabric.
pub(super) struct BenchIdentities {
    pub(super) id: FabricId,
    pub(super) agent: Identity,
    /// Three storage nodes.
    pub(super) nodes: Vec<Arc<Identity>>,
}

impl BenchIdentities {
    pub(super) fn create(dir: &Path) -> Result<Self, CommandError> {
        let fabric = FabricDir::create(&dir.join("fabric"))?;
        let identity = |role, name| -> Result<Identity, CommandError> {
            Ok(Identity::load(&fabric.issue(role, name, Duration::from_secs(86_400))?)?)
        };
        let nodes =
            ["s1", "s2", "s3"].into_iter().map(|name| identity(Role::Storage, name).map(Arc::new));
        Ok(Self {
            id: fabric.id().parse()?,
            agent: identity(Role::Node, "bench")?,
            nodes: nodes.collect::<Result<_, _>>()?,
        })
    }
}

/// Running storage nodes. Each keeps a replica of everything.
pub(super) struct StorageTier {
    fabric: FabricId,
    servers: Vec<StorageServer>,
    layout: watch::Sender<Layout>,
    signer: Ed25519KeyPair,
    tasks: TaskGroup,
}

/// The store of a job, with its client.
pub(super) struct OpenJob {
    client: StoreClient,
    pub(super) job: JobId,
    pub(super) store: JobStore,
}

impl OpenJob {
    pub(super) async fn close(self) {
        drop(self.store);
        self.client.shutdown(SHUTDOWN_TIMEOUT).await;
    }
}

impl StorageTier {
    /// Starts a storage node for each identity. Its data is in the subfolder of its name.
    pub(super) async fn start(
        dir: &Path,
        fabric: FabricId,
        nodes: &[Arc<Identity>],
    ) -> Result<Self, CommandError> {
        Self::start_with(dir, fabric, nodes, &|_| ()).await
    }

    /// The same with other settings.
    pub(super) async fn start_with(
        dir: &Path,
        fabric: FabricId,
        nodes: &[Arc<Identity>],
        adjust: &(dyn Fn(&mut outrider_storage::Config) + Sync),
    ) -> Result<Self, CommandError> {
        std::fs::create_dir_all(dir)?;
        let tasks = TaskGroup::new("bench");
        let signer = Ed25519KeyPair::from_pkcs8(SigningKey::generate_pkcs8().expose())
            .map_err(|e| CommandError::new(format!("no key for tickets: {e}")))?;
        let ticket_key: [u8; 32] = signer.public_key().as_ref().try_into()?;
        let mut servers = Vec::new();
        for identity in nodes {
            let name = &identity.peer().name;
            let mut config = storage_config(identity, fabric, &dir.join(name))?;
            // No backups wait for the disk meanwhile.
            config.limits.compact_rate = config::ByteSize::tib(1);
            adjust(&mut config);
            let (mut metrics, tasks) = (Metrics::new("storage", name), tasks.child(name));
            let server = StorageServer::start(&config, Arc::clone(identity), &mut metrics, tasks);
            let server = Box::pin(server).await?;
            server.ticket_key.send_replace(Some(ticket_key));
            servers.push(server);
        }
        let copies = u16::try_from(servers.len())?;
        let row = |pg: u16| (0..copies).map(|n| (n + pg) % copies).collect();
        let layout = Layout {
            epoch: LayoutEpoch(1),
            replicas: u8::try_from(copies)?,
            min_durable: u8::try_from(copies / 2 + 1)?,
            nodes: servers.iter().map(|server| server.described.clone()).collect(),
            pgs: (0..PGS).map(row).collect(),
            ..Layout::default()
        };
        for server in &servers {
            server.layout.send_replace(layout.clone());
        }
        Ok(Self { fabric, servers, layout: watch::channel(layout).0, signer, tasks })
    }

    /// The first node.
    pub(super) fn first(&self) -> &StorageServer {
        &self.servers[0]
    }

    /// Makes clients reach the first node at another address.
    pub(super) fn reach_at(&self, address: SocketAddr) {
        self.layout.send_modify(|layout| layout.nodes[0].addresses = vec![address.to_string()]);
    }

    /// Opens the store of a new job.
    pub(super) fn open(
        &self,
        agent: &Identity,
        domain: DomainId,
        operations: Operations,
    ) -> Result<OpenJob, CommandError> {
        let job = JobId::random();
        let ticket = Ticket {
            operations,
            fabric: self.fabric,
            job,
            vm: VmGuid::random(),
            domain,
            lease_epoch: LeaseEpoch(1),
            not_after_unix_ms: u64::MAX,
            host: agent.peer().name.clone(),
            quota: 0,
        };
        let limits = Limits { in_flight: IN_FLIGHT, ..Limits::default() };
        let layout = self.layout.subscribe();
        let client = StoreClient::new(agent, self.fabric, layout, ClientRole::Agent, limits)?;
        let ticket = ticket.sign(&self.signer).into();
        let store = client.open_job(JobAccess { job, ticket, lease_epoch: LeaseEpoch(1) });
        Ok(OpenJob { client, job, store })
    }

    /// Collects everything but these trees. Returns the bytes that were freed on the first node.
    /// The last `late` trees are committed during the run, so only its second mark finds them.
    pub(super) async fn keep_only(
        &self,
        agent: &Identity,
        sealer: &Sealer,
        trees: &[Link],
        late: usize,
    ) -> Result<u64, CommandError> {
        let commit = async |trees: &[Link]| {
            let manifest = sealer.seal_links(&Links::Manifest(trees.to_vec()))?;
            let opened = self.open(agent, sealer.domain(), Operations::BACKUP)?;
            opened.store.put(manifest.clone()).await?;
            opened.store.barrier().await?;
            opened.close().await;
            Ok::<_, CommandError>(manifest.id())
        };
        let first = commit(&trees[..trees.len() - late]).await?;
        collect(self.first(), GcStep::Mark, [first].into()).await?;
        let second = if late == 0 { first } else { commit(trees).await? };
        collect(self.first(), GcStep::Condemn, [first].into()).await?;
        Ok(collect(self.first(), GcStep::Sweep, [first, second].into()).await?.freed_bytes)
    }

    /// Stops all nodes.
    pub(super) async fn stop(self) -> Result<(), CommandError> {
        for server in self.servers {
            server.shutdown().await;
        }
        let report = self.tasks.shutdown(SHUTDOWN_TIMEOUT).await;
        if report.is_clean() { Ok(()) } else { Err(CommandError::new(report.to_string())) }
    }
}

/// Lets a node take one step of a GC run, and waits for it. The first step begins a new
/// GC run.
pub(super) async fn collect(
    server: &StorageServer,
    step: GcStep,
    manifests: Arc<[ChunkId]>,
) -> Result<GcProgress, CommandError> {
    let collection = server.orders.borrow().collection + u64::from(step == GcStep::Mark);
    server.orders.send_replace(GcOrder {
        collection,
        step,
        manifests,
        layout: LayoutEpoch(1),
        ..GcOrder::default()
    });
    let mut progress = server.progress.clone();
    let ended = progress.wait_for(|now| {
        now.collection == collection && (now.reached >= step || !now.problem.is_empty())
    });
    let now = ended.await?.clone();
    match now.problem.is_empty() {
        true => Ok(now),
        false => {
            Err(CommandError::new("garbage collection makes no progress").because(now.problem))
        }
    }
}

/// The configuration of a storage node that serves this process alone.
fn storage_config(
    identity: &Identity,
    fabric: FabricId,
    data: &Path,
) -> Result<outrider_storage::Config, CommandError> {
    let mut table = toml::Table::new();
    let texts = [
        ("name", identity.peer().name.clone()),
        ("identity_dir", identity.dir().display().to_string()),
        ("fabric", fabric.to_string()),
        ("data_dir", data.display().to_string()),
        ("listen", "127.0.0.1:0".to_owned()),
    ];
    for (key, value) in texts {
        table.insert(key.to_owned(), value.into());
    }
    table.insert("coordinators".to_owned(), toml::Value::Array(vec!["localhost:1".into()]));
    let config = config::parse(Path::new("bench"), &toml::to_string(&table)?, |_| None)?;
    // A configuration names some, but the benchmark has none.
    Ok(outrider_storage::Config { coordinators: Vec::new(), ..config })
}
