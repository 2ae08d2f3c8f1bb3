//! Storage nodes with their real server inside this process, and a client that uses them over QUIC.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_process::config;
use outrider_process::identity::{Identity, SigningKey};
use outrider_process::metrics::Metrics;
use outrider_process::tasks::TaskGroup;
use outrider_proto::ids::{DomainId, FabricId, JobId, LayoutEpoch, LeaseEpoch, VmGuid};
use outrider_proto::layout::Layout;
use outrider_proto::ticket::{Operations, Ticket};
use outrider_storage::StorageServer;
use outrider_storage_client::{ClientRole, JobAccess, JobStore, Limits, StoreClient};
use ring::signature::{Ed25519KeyPair, KeyPair};
use tokio::sync::watch;

use crate::report::Failure;

/// Maximum number of bytes that a client sends before they are confirmed.
pub(super) const IN_FLIGHT: usize = 32 << 20;
const GRACE: Duration = Duration::from_secs(5);
const PGS: u16 = 64;

/// Running storage nodes. Each keeps a copy of everything.
pub(super) struct Tier {
    fabric: FabricId,
    servers: Vec<StorageServer>,
    layout: watch::Sender<Layout>,
    signer: Ed25519KeyPair,
    tasks: TaskGroup,
}

/// The store of a job, with its client.
pub(super) struct Opened {
    client: StoreClient,
    pub(super) job: JobId,
    pub(super) store: JobStore,
}

impl Opened {
    pub(super) async fn close(self) {
        drop(self.store);
        self.client.shutdown(GRACE).await;
    }
}

impl Tier {
    /// Starts a storage node for each identity. Its data is in the subfolder of its name.
    pub(super) async fn start(
        dir: &Path,
        fabric: FabricId,
        nodes: &[Arc<Identity>],
    ) -> Result<Self, Failure> {
        std::fs::create_dir_all(dir)?;
        let tasks = TaskGroup::new("bench");
        let signer = Ed25519KeyPair::from_pkcs8(SigningKey::generate_pkcs8().expose())
            .map_err(|e| Failure::new(format!("no key for tickets: {e}")))?;
        let ticket_key: [u8; 32] = signer.public_key().as_ref().try_into()?;
        let mut servers = Vec::new();
        for identity in nodes {
            let name = &identity.peer().name;
            let config = storage_config(identity, fabric, &dir.join(name))?;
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

    /// The address of the first node.
    pub(super) fn address(&self) -> SocketAddr {
        self.servers[0].address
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
    ) -> Result<Opened, Failure> {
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
        };
        let limits = Limits { in_flight: IN_FLIGHT, ..Limits::default() };
        let layout = self.layout.subscribe();
        let client = StoreClient::new(agent, self.fabric, layout, ClientRole::Agent, limits)?;
        let ticket = ticket.sign(&self.signer).into();
        let store = client.open_job(JobAccess { job, ticket, lease_epoch: LeaseEpoch(1) });
        Ok(Opened { client, job, store })
    }

    /// Stops all nodes.
    pub(super) async fn stop(self) -> Result<(), Failure> {
        for server in self.servers {
            server.shutdown().await;
        }
        let report = self.tasks.shutdown(GRACE).await;
        if report.is_clean() { Ok(()) } else { Err(Failure::new(report.to_string())) }
    }
}

/// The configuration of a storage node that serves this process alone.
pub(super) fn storage_config(
    identity: &Identity,
    fabric: FabricId,
    data: &Path,
) -> Result<outrider_storage::Config, Failure> {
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
