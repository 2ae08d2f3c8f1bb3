//! Members whose release is too old, and what a coordinator leaves for its next release.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use outrider_api as api;
use outrider_proto::error_code::{MEMBER_OUTDATED, NOT_LEADER};
use outrider_proto::layout::StorageNode;
use outrider_proto::role::Role;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::raft_client::RaftClient;
use outrider_proto::rpc::raft_server::{Raft, RaftServer};
use outrider_proto::rpc::storage_registry_client::StorageRegistryClient;
use outrider_proto::rpc::streams_client::StreamsClient;
use outrider_proto::rpc::{self, RaftMessage, agent_up, storage_up};
use outrider_raft::RaftStore;
use outrider_state::levels::{FLOOR, LEVEL};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::code;
use crate::fabric::Fabric;
use crate::fake::{Agent, eventually};

async fn status(fabric: &Fabric) -> api::FabricStatus {
    fabric.operator().await.status().await.expect("the leader answers")
}

/// The alarms `member-outdated`, as `outrider status` prints them.
async fn outdated_alarms(fabric: &Fabric) -> Vec<String> {
    let mut alarms = status(fabric).await.alarms;
    alarms.retain(|alarm| alarm.contains("is refused: the oldest release"));
    alarms
}

async fn attach_old_agent(fabric: &Fabric, coordinator: u64) -> Status {
    let channel = fabric.channel(coordinator, &fabric.identity(Role::Node, "hv1")).await;
    let hello = rpc::Hello {
        host: "hv1".into(),
        realm: "cluster".into(),
        version: "0.5.0".into(),
        hypervisor: "hyperv".into(),
        ..rpc::Hello::default()
    };
    let first = rpc::AgentUp { what: Some(agent_up::What::Hello(hello)) };
    AgentClient::new(channel).attach(tokio_stream::once(first)).await.expect_err("too old")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_agent_is_refused_by_name_until_it_is_upgraded() {
    let fabric = Fabric::start(3).await;
    let leader = fabric.leader().await;

    let refusal = attach_old_agent(&fabric, leader).await;
    assert_eq!(code(&refusal), MEMBER_OUTDATED.code);
    assert!(refusal.message().starts_with("host hv1 runs Outrider 0.5.0"), "{refusal}");
    let redirect = attach_old_agent(&fabric, fabric.others(leader)[0]).await;
    assert_eq!(code(&redirect), NOT_LEADER.code);
    assert_eq!(redirect.message(), refusal.message());

    let channel = fabric.channel(leader, &fabric.identity(Role::Node, "hv1")).await;
    let stream = rpc::OpenStreamRequest { name: "dump".into(), ..Default::default() };
    let opened = StreamsClient::new(channel).open_stream(stream).await;
    assert_eq!(code(&opened.expect_err("too old")), MEMBER_OUTDATED.code);

    let alarms = outdated_alarms(&fabric).await;
    assert!(matches!(&alarms[..], [alarm] if alarm.contains("host hv1")), "{alarms:?}");
    let reply = status(&fabric).await;
    assert_eq!((reply.hosts_up, reply.hosts_down), (0, 0), "nothing is recorded");

    let _agent = Agent::attach(&fabric, "hv1", 2).await;
    assert_eq!(outdated_alarms(&fabric).await, Vec::<String>::new());
    fabric.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_storage_node_is_refused_and_not_registered() {
    let fabric = Fabric::start(1).await;
    let channel =
        fabric.channel(fabric.leader().await, &fabric.identity(Role::Storage, "s1")).await;
    let node = StorageNode {
        name: "s1".into(),
        addresses: vec!["127.0.0.1:1".into()],
        zone: "s1".into(),
        capacity_bytes: 1,
        receipt_key: vec![1; 32],
        incarnation: outrider_proto::ids::NodeIncarnation(1),
        online: false,
    };
    let version = "0.4.0".to_owned();
    let hello = rpc::StorageHello { node: Some((&node).into()), version, ..Default::default() };
    let first = rpc::StorageUp { what: Some(storage_up::What::Hello(hello)) };

    let attached = StorageRegistryClient::new(channel).attach(tokio_stream::once(first)).await;
    assert_eq!(code(&attached.expect_err("too old")), MEMBER_OUTDATED.code);

    let alarms = outdated_alarms(&fabric).await;
    let expected = "storage node s1 runs Outrider 0.4.0";
    assert!(matches!(&alarms[..], [alarm] if alarm.contains(expected)), "{alarms:?}");
    assert_eq!(status(&fabric).await.storage, []);
    fabric.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_coordinator_gets_no_entry_and_no_vote_and_catches_up_after_its_upgrade() {
    let mut fabric = Fabric::start(3).await;
    let leader = fabric.leader().await;
    let id = fabric.others(leader)[0];
    fabric.stop(id).await;
    let unreachable = async || {
        let members = status(&fabric).await.members;
        members.iter().any(|member| member.id == id && member.role == "unreachable").then_some(())
    };
    eventually("the stop is noticed", unreachable).await;

    let identity = fabric.identity(Role::Coordinator, &format!("c{id}"));
    let orders = Arc::new(AtomicUsize::new(0));
    let listener = tokio::net::TcpListener::bind(fabric.address(id)).await.expect("bound");
    let stop = CancellationToken::new();
    let server = Server::builder()
        .tls_config(identity.tonic_server_tls())
        .expect("TLS")
        .add_service(RaftServer::new(OldCoordinator { id, orders: Arc::clone(&orders) }))
        .serve_with_incoming_shutdown(TcpIncoming::from(listener), stop.clone().cancelled_owned());
    let server = tokio::spawn(server);

    let alarm = eventually("the alarm", async || outdated_alarms(&fabric).await.pop()).await;
    assert!(alarm.contains(&format!("coordinator {id} runs Outrider 0.5.0")), "{alarm}");
    assert!(alarm.contains("stop all coordinators, upgrade them together"), "{alarm}");
    let members = status(&fabric).await.members;
    assert!(members.iter().any(|member| member.id == id && member.role == "outdated"));
    fabric.create_group("all").await.expect("two are a quorum");

    let leader = fabric.leader().await;
    let (term, last_log) = fabric.standing(leader).await;
    let vote = json!({ "leader_id": { "term": term + 100, "node_id": id }, "committed": true });
    let body = json!({ "vote": vote, "entries": [] }).to_string().into_bytes();
    let message = RaftMessage { version: 1, body };
    let mut client = RaftClient::new(fabric.channel(leader, &identity).await);
    for answer in [
        client.vote(message.clone()).await,
        client.append(message.clone()).await,
        client.take_over(message).await,
    ] {
        let refusal = answer.expect_err("too old");
        assert!(refusal.message().contains("upgrade them together"), "{refusal}");
    }
    assert!(fabric.standing(leader).await.0 < term + 100);

    stop.cancel();
    server.await.expect("no panic").expect("served");
    assert_eq!(orders.load(Ordering::SeqCst), 0);

    fabric.start_again(id).await;
    eventually("it catches up", async || (fabric.standing(id).await.1 >= last_log).then_some(()))
        .await;
    fabric.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_stops_in_order_leaves_no_entry_to_replay() {
    let mut fabric = Fabric::start(1).await;
    fabric.create_group("all").await.expect("created");
    fabric.stop(1).await;

    let whole_log = RaftStore::look(&fabric.data_dir(1)).expect("readable").applied.state;
    let snapshot = RaftStore::open(&fabric.data_dir(1), 1).expect("opens").replica;
    assert_eq!(snapshot.read(|state| (state.members.level, state.groups.len())), (LEVEL, 1));
    assert_eq!(snapshot.read(|state| state.groups.clone()), whole_log.groups);
    fabric.shutdown().await;
}

/// Answers like a coordinator of 0.5.0, and counts the requests that would change its log or vote.
struct OldCoordinator {
    id: u64,
    orders: Arc<AtomicUsize>,
}

type Answer = Result<Response<RaftMessage>, Status>;

impl OldCoordinator {
    fn count_order(&self) -> Answer {
        self.orders.fetch_add(1, Ordering::SeqCst);
        Err(Status::unavailable("only counted"))
    }
}

#[tonic::async_trait]
impl Raft for OldCoordinator {
    async fn observe(&self, _: Request<RaftMessage>) -> Answer {
        let facts = json!({
            "id": self.id,
            "name": format!("c{}", self.id),
            "release": "0.5.0",
            "level": FLOOR - 1,
            "takes_part": true,
        });
        Ok(Response::new(RaftMessage { version: 1, body: facts.to_string().into_bytes() }))
    }

    async fn standing(&self, _: Request<RaftMessage>) -> Answer {
        Err(Status::unavailable("not simulated"))
    }

    async fn append(&self, _: Request<RaftMessage>) -> Answer {
        self.count_order()
    }

    async fn vote(&self, _: Request<RaftMessage>) -> Answer {
        self.count_order()
    }

    async fn install_snapshot(&self, _: Request<RaftMessage>) -> Answer {
        self.count_order()
    }

    async fn take_over(&self, _: Request<RaftMessage>) -> Answer {
        self.count_order()
    }
}
