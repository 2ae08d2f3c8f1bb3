//! A fabric on loopback: a CA, coordinators in this process, and certificates for simulated
//! members.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_api as api;
use outrider_client::Operator;
use outrider_console::{ConsoleFrontend, SitePaths};
use outrider_coordinator::{Config, CoordinatorError, run};
use outrider_harness::config::{FabricConfig, MemberConfig, table, text};
use outrider_harness::relay::Relay;
use outrider_process::identity::Identity;
use outrider_process::identity::ca::FabricCa;
use outrider_process::secret::kek::KeyEncryptionKey;
use outrider_proto::ids::FabricId;
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::rpc::raft_client::RaftClient;
use outrider_reader::ConsoleFiles;
use outrider_settings::group::GroupSettings;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use toml::toml;
use tonic::transport::{Channel, Endpoint};

use crate::fake::{DEADLINE, eventually};
use crate::member_client::MemberClient;

/// Outlasts a test, because the fake agents send heartbeats only when they are told to.
const LEASE: Duration = Duration::from_secs(60);

const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The role that a test calls as.
#[derive(Clone, Copy)]
pub(crate) enum Caller {
    Operator,
    Node(&'static str),
}

/// Maximum number of clusters at a time, because elections need a machine that is not overloaded.
static ROOM: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(2);

pub(crate) struct Fabric {
    _room: tokio::sync::SemaphorePermit<'static>,
    pub(crate) id: FabricId,
    ca: FabricCa,
    dir: tempfile::TempDir,
    members: BTreeMap<u64, Member>,
    addresses: BTreeMap<u64, SocketAddr>,
    /// The relays between members, if they do not connect directly.
    relays: BTreeMap<u64, Relay>,
    /// A member whose configuration lists no other member.
    pub(crate) alone: Option<u64>,
    lease: Duration,
}

struct Member {
    token: CancellationToken,
    task: JoinHandle<Result<(), CoordinatorError>>,
}

impl Fabric {
    /// Starts `count` coordinators and waits until they serve.
    pub(crate) async fn start(count: u64) -> Self {
        Self::start_apart(count, None).await
    }

    /// Like [`Self::start`], with a one-way delay of `distance` between members.
    pub(crate) async fn start_apart(count: u64, distance: Option<Duration>) -> Self {
        Self::start_with(count, distance, LEASE).await
    }

    /// Like [`Self::start_apart`], with leases of this duration.
    pub(crate) async fn start_with(
        count: u64,
        distance: Option<Duration>,
        lease: Duration,
    ) -> Self {
        let room = ROOM.acquire().await.expect("never closed");
        let id = FabricId::random();
        let ca = FabricCa::create(&id.to_string()).expect("a CA");
        let dir = tempfile::tempdir().expect("a directory");
        let kek = KeyEncryptionKey::generate();
        std::fs::write(dir.path().join("kek"), kek.to_text().expose()).expect("written");
        // All ports must be known before the first coordinator starts.
        let addresses: BTreeMap<u64, _> = (1..=count).map(|id| (id, free_address())).collect();
        let mut relays = BTreeMap::new();
        if let Some(distance) = distance {
            for (id, address) in &addresses {
                relays.insert(*id, Relay::start(*address, distance).await.expect("a free port"));
            }
        }
        let members = BTreeMap::new();
        let mut fabric =
            Self { _room: room, id, ca, dir, members, addresses, relays, alone: None, lease };
        let mut starting = Vec::new();
        for id in 1..=count {
            starting.push(fabric.launch(id));
        }
        for ready in starting {
            ready.await.expect("the coordinator serves");
        }
        eventually("all take part", async || {
            for id in 1..=count {
                if !fabric.known(id).await["remembers"].as_bool()? {
                    return None;
                }
            }
            Some(())
        })
        .await;
        eventually("the fabric reaches its level", async || {
            for id in 1..=count {
                let facts = fabric.observed(id).await;
                if facts["reached"] != facts["level"] {
                    return None;
                }
            }
            Some(())
        })
        .await;
        fabric
    }

    /// Starts another coordinator. It finds the others through its configuration and is not a
    /// member yet.
    pub(crate) async fn start_new(&mut self, id: u64) {
        self.reserve(id, free_address());
        self.launch(id).await.expect("the coordinator serves");
    }

    /// Sets the address of another coordinator, which does not run yet.
    pub(crate) fn reserve(&mut self, id: u64, address: SocketAddr) {
        self.addresses.insert(id, address);
    }

    /// Runs a copy of a member's machine at another address, with the folder from
    /// [`Self::copy_disk`]. Returns the error with which it ends.
    pub(crate) async fn run_copy(&self, id: u64) -> CoordinatorError {
        let data_dir = self.dir.path().join(format!("copy-{id}"));
        let config = Config { listen: free_address(), data_dir, ..self.config(id) };
        let ended = run(config, None, oneshot::channel().0, CancellationToken::new()).await;
        ended.expect_err("it does not go on")
    }

    fn launch(&mut self, id: u64) -> oneshot::Receiver<outrider_process::net::ports::Ready> {
        let (ready, serves) = oneshot::channel();
        let token = CancellationToken::new();
        let console = ConsoleFrontend::boxed(Arc::new(ConsoleFiles), SitePaths::default());
        let task = tokio::spawn(run(self.config(id), Some(console), ready, token.clone()));
        self.members.insert(id, Member { token, task });
        serves
    }

    fn config(&self, id: u64) -> Config {
        let name = format!("c{id}");
        let (identity, data) = (self.identity_dir(Role::Coordinator, &name), self.data_dir(id));
        let member =
            MemberConfig { name: &name, identity: &identity, data: &data, observability: ANY_PORT };
        let listed =
            self.addresses.iter().filter(|(other, _)| self.alone != Some(id) || **other == id);
        let coordinators = listed.map(|(id, address)| {
            (*id, self.relays.get(id).map_or(*address, Relay::address).to_string())
        });
        let mut more = toml! {
            console = { enabled = false }
            limits = { back_off = "50ms" }
            // The simulated storage nodes do not accept state backups.
            copies = { every = "0s", look = "0s" }
        };
        let millis = |time: Duration| text(format!("{}ms", time.as_millis()));
        let lease = [
            ("duration", millis(self.lease)),
            ("renew", millis(self.lease / 3)),
            ("cutoff", millis(self.lease * 2 / 3)),
        ];
        more.extend(table([("lease", table(lease).into()), ("listen", text(self.addresses[&id]))]));
        let shared =
            FabricConfig { fabric: self.id.to_string(), coordinators: coordinators.collect() };
        let config = shared.coordinator(id, &member, &self.dir.path().join("kek"), more);
        config.try_into().expect("a coordinator's configuration")
    }

    fn identity_dir(&self, role: Role, name: &str) -> PathBuf {
        let dir = self.dir.path().join(format!("{role}-{name}"));
        if !dir.exists() {
            let issued = self.ca.issue(role, name, Duration::from_secs(3600)).expect("issued");
            issued.save(&dir).expect("saved");
        }
        dir
    }

    pub(crate) fn identity(&self, role: Role, name: &str) -> Arc<Identity> {
        Arc::new(Identity::load(&self.identity_dir(role, name)).expect("loaded"))
    }

    /// The relay through which other members reach this one.
    pub(crate) fn relay(&self, id: u64) -> &Relay {
        &self.relays[&id]
    }

    pub(crate) fn address(&self, id: u64) -> String {
        self.addresses[&id].to_string()
    }

    pub(crate) fn others(&self, id: u64) -> Vec<u64> {
        self.members.keys().copied().filter(|other| *other != id).collect()
    }

    pub(crate) async fn channel(&self, id: u64, identity: &Identity) -> Channel {
        self.try_channel(id, identity).await.expect("connected")
    }

    async fn try_channel(
        &self,
        id: u64,
        identity: &Identity,
    ) -> Result<Channel, tonic::transport::Error> {
        Endpoint::from_shared(format!("https://{}", self.addresses[&id]))
            .expect("an address")
            .tls_config(identity.tonic_client_tls(Role::Coordinator))
            .expect("TLS")
            .connect()
            .await
    }

    /// An operator's client of one member. `None` while the member is not running.
    pub(crate) async fn try_operator_at(&self, id: u64) -> Option<MemberClient> {
        self.try_channel(id, &self.caller(Caller::Operator)).await.ok().map(MemberClient)
    }

    pub(crate) async fn operator_as(&self, id: u64, caller: Caller) -> MemberClient {
        MemberClient(self.channel(id, &self.caller(caller)).await)
    }

    pub(crate) async fn operator_at(&self, id: u64) -> MemberClient {
        self.operator_as(id, Caller::Operator).await
    }

    /// Waits for a leader. The client stays with that member.
    pub(crate) async fn operator_at_leader(&self) -> MemberClient {
        self.operator_at(self.leader().await).await
    }

    /// Waits for a leader, and returns the client of the command line.
    pub(crate) async fn operator(&self) -> Operator {
        let leader = self.address(self.leader().await);

        Operator::new(vec![leader], self.caller(Caller::Operator), DEADLINE)
    }

    pub(crate) async fn raft_as(
        &self,
        id: u64,
        caller: Caller,
    ) -> Result<tonic::Response<rpc::RaftMessage>, tonic::Status> {
        let mut client = RaftClient::new(self.channel(id, &self.caller(caller)).await);
        client.vote(rpc::RaftMessage { version: 1, body: b"{}".to_vec() }).await
    }

    fn caller(&self, caller: Caller) -> Arc<Identity> {
        match caller {
            Caller::Operator => self.identity(Role::Operator, "ann"),
            Caller::Node(name) => self.identity(Role::Node, name),
        }
    }

    /// Waits for a member that provably leads, and returns its id.
    pub(crate) async fn leader(&self) -> u64 {
        eventually("there is a leader", async || {
            for id in self.members.keys() {
                let reply = self.operator_at(*id).await.status().await;
                if reply.is_ok_and(|status| !status.stale && status.leader_id == *id) {
                    return Some(*id);
                }
            }
            None
        })
        .await
    }

    /// Asks the leader once to create a group of all VMs.
    pub(crate) async fn create_group(&self, name: &str) -> Result<(), tonic::Status> {
        let settings = GroupSettings {
            name: Some(name.to_owned()),
            name_patterns: Some(vec!["*".into()]),
            ..GroupSettings::default()
        };

        self.operator_at_leader().await.call(api::group_calls::create(), &settings).await.map(drop)
    }

    pub(crate) async fn group_names(&self) -> Vec<String> {
        let groups = self.operator().await.groups().await.expect("answers");

        groups.into_iter().map(|group| group.name).collect()
    }

    /// Starts a backup of a VM.
    pub(crate) async fn back_up(&self, vm: &str) -> Result<api::Job, tonic::Status> {
        let request = api::BackupRequest { vm: vm.to_owned(), ..Default::default() };

        Ok(self.operator().await.run_backup(request).await?.remove(0))
    }

    /// Waits until a VM is placed on the host.
    pub(crate) async fn vm_on(&self, name: &str, host: &str) {
        eventually("the VM is placed", async || {
            let vms = self.operator().await.vms("").await.ok()?;
            vms.iter().any(|vm| vm.name == name && vm.host == host).then_some(())
        })
        .await;
    }

    pub(crate) async fn job(&self, id: &str) -> api::Job {
        self.operator().await.job(id).await.expect("answers")
    }

    /// Waits until a job has this state.
    pub(crate) async fn job_in(&self, id: &str, state: &str) {
        eventually(&format!("the job is {state}"), async || {
            (self.job(id).await.state == state).then_some(())
        })
        .await;
    }

    /// Tells a member to stop, and does not wait for it.
    pub(crate) fn interrupt(&self, id: u64) {
        self.members[&id].token.cancel();
    }

    /// Stops a member.
    pub(crate) async fn stop(&mut self, id: u64) {
        if let Some(member) = self.members.remove(&id) {
            member.token.cancel();
            ended(member.task).await.expect("a clean end");
        }
    }

    /// Restarts a stopped member. It may not be ready until others run.
    pub(crate) async fn start_again(&mut self, id: u64) {
        self.launch(id).await.expect("the coordinator serves again");
    }

    /// Deletes the data folder of a stopped member.
    pub(crate) fn lose_disk(&self, id: u64) {
        assert!(!self.members.contains_key(&id), "end it first");
        std::fs::remove_dir_all(self.data_dir(id)).expect("removed");
    }

    /// Copies the data folder of a stopped member, like a snapshot of its machine.
    pub(crate) fn copy_disk(&self, id: u64) {
        assert!(!self.members.contains_key(&id), "end it first");
        copy(&self.data_dir(id), &self.dir.path().join(format!("copy-{id}")));
    }

    /// Replaces the data folder of a stopped member with its copy.
    pub(crate) fn put_copy_back(&self, id: u64) {
        self.lose_disk(id);
        copy(&self.dir.path().join(format!("copy-{id}")), &self.data_dir(id));
    }

    /// Names of the files in a member's data folder.
    pub(crate) fn files(&self, id: u64) -> Vec<String> {
        let entries = std::fs::read_dir(self.data_dir(id)).expect("a folder");
        entries.map(|e| e.expect("an entry").file_name().into_string().expect("text")).collect()
    }

    pub(crate) fn data_dir(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("data-{id}"))
    }

    /// The latest term that a member has seen, and the index of its last entry.
    pub(crate) async fn standing(&self, id: u64) -> (u64, Option<u64>) {
        let known = self.known(id).await;
        (known["term"].as_u64().expect("a term"), known["last_log"].as_u64())
    }

    /// What a member reports about itself to other members.
    pub(crate) async fn known(&self, id: u64) -> serde_json::Value {
        let identity = self.identity(Role::Coordinator, "c1");
        let mut client = RaftClient::new(self.channel(id, &identity).await);
        let question = rpc::RaftMessage { version: 1, body: Vec::new() };
        let answer = client.standing(question).await.expect("answers").into_inner().body;
        serde_json::from_slice(&answer).expect("JSON")
    }

    async fn observed(&self, id: u64) -> serde_json::Value {
        let identity = self.identity(Role::Coordinator, "c1");
        let mut client = RaftClient::new(self.channel(id, &identity).await);
        let question = rpc::RaftMessage { version: 1, body: Vec::new() };
        let answer = client.observe(question).await.expect("answers").into_inner().body;
        serde_json::from_slice(&answer).expect("JSON")
    }

    pub(crate) async fn restart_all(&mut self) {
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in &ids {
            self.stop(*id).await;
        }
        let serving: Vec<_> = ids.iter().map(|id| self.launch(*id)).collect();
        for ready in serving {
            ready.await.expect("the coordinator serves again");
        }
    }

    pub(crate) async fn restart_with_wrong_kek(&mut self) -> CoordinatorError {
        self.stop(1).await;
        let kek = KeyEncryptionKey::generate();
        std::fs::write(self.dir.path().join("kek"), kek.to_text().expose()).expect("written");
        let _ = self.launch(1).await;
        let member = self.members.remove(&1).expect("launched");
        ended(member.task).await.expect_err("refuses")
    }

    pub(crate) async fn shutdown(mut self) {
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            self.stop(id).await;
        }
    }
}

async fn ended<T>(member: JoinHandle<T>) -> T {
    let ended = tokio::time::timeout(DEADLINE, member).await;
    ended.expect("the member ends in time").expect("no panic")
}

fn free_address() -> SocketAddr {
    outrider_process::net::ports::unused([127, 0, 0, 1].into()).expect("a port")
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("made");
    for entry in std::fs::read_dir(from).expect("a folder") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy(&path, &target);
        } else {
            std::fs::copy(&path, &target).expect("copied");
        }
    }
}
