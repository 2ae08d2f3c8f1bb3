//! The gRPC service for storage nodes: one stream each.

use std::sync::Arc;

use outrider_control::remedies::mount_disk;
use outrider_control::sessions::Claimant;
use outrider_control::state_backups::Objection;
use outrider_process::runtime::tasks::TaskSpawner;
use outrider_proto::layout::StorageNode;
use outrider_proto::model::required;
use outrider_proto::role::Role;
use outrider_proto::rpc::storage_registry_server::{StorageRegistry, StorageRegistryServer};
use outrider_proto::rpc::storage_up::What;
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_raft::caller;
use outrider_state::storage::disks::{DiskEvent, found_empty};
use outrider_state::{Change, Outcome, Refusal};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{attach, proposal, refused};
use crate::leader::Leader;
use crate::leader::outdated::Machine;
use crate::state_backups::admission::admit;
use crate::state_backups::object;
use crate::state_backups::seal::StateBackupSealer;

pub(crate) struct StorageService {
    leader: Arc<Leader>,
    sealer: StateBackupSealer,
    tasks: TaskSpawner,
}

impl StorageService {
    pub(crate) fn server(
        leader: Arc<Leader>,
        sealer: StateBackupSealer,
        tasks: TaskSpawner,
    ) -> StorageRegistryServer<Self> {
        StorageRegistryServer::new(Self { leader, sealer, tasks })
    }

    /// Records a node in the state, and checks that the state includes all that the node holds.
    async fn register(&self, node: &StorageNode, hello: &rpc::StorageHello) -> Result<(), Status> {
        let leader = &self.leader;
        let (generation, is_known) = leader.member().replica().read(|state| {
            let known = state.storage.nodes.get(&node.name);
            let known = known.map(|known| StorageNode { online: node.online, ..known.clone() });
            let has_layout = !state.storage.layout.pgs.is_empty();
            (has_layout.then_some(state.generation), known.as_ref() == Some(node))
        });
        if let Some(found) = generation.filter(|own| *own < hello.generation) {
            let refusal = Refusal::Recovered { current: hello.generation, found };
            tracing::error!(storage = node.name, %refusal, "this coordinator dates from before a recovery");
            object(leader, &node.name, Objection::Recovered);
            return Err(refused(&refusal));
        }
        if !is_known {
            let seen = leader.propose(Change::StorageSeen(Box::new(node.clone()))).await;
            if let Outcome::Refused(refusal) = seen.map_err(|error| proposal(leader, error))? {
                return Err(refused(&refusal));
            }
        }
        if hello.is_empty {
            self.check_empty(&node.name).await?;
        }
        admit(leader, &self.sealer, node, hello.holds_data).await.map_err(|objection| {
            if objection == Objection::Ahead {
                let why =
                    "the coordinators are taking over the state backup on this node; try again";
                return status(&error_code::NO_LEADER, why);
            }
            let (what, next) = objection.describe(&node.name);
            status(&error_code::DENIED, format!("{what}; {next}"))
        })
    }

    /// Refuses a node that has started without the data that it held.
    async fn check_empty(&self, node: &str) -> Result<(), Status> {
        let (leader, replica) = (&self.leader, self.leader.member().replica());
        let awaits_disk = || replica.read(|state| state.storage.awaits_disk(node));
        if !awaits_disk() && replica.read(|state| state.expects_data_on(node)) {
            let change =
                Change::StorageDisk { node: node.to_owned(), event: DiskEvent::FoundEmpty };
            leader.propose(change).await.map_err(|error| proposal(leader, error))?;
        }
        if awaits_disk() {
            let message = format!("{}; {}", found_empty(node), mount_disk(node).text);
            return Err(status(&error_code::STORAGE_EMPTY, message));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl StorageRegistry for StorageService {
    type AttachStream = ReceiverStream<Result<rpc::StorageDown, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<rpc::StorageUp>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let peer = caller::require(&request, Role::Storage)?;
        let life = attach::certificate_life(&request);
        let mut up = request.into_inner();
        let Some(What::Hello(hello)) = up.message().await?.and_then(|m| m.what) else {
            return Err(Status::invalid_argument("the first message must be StorageHello"));
        };
        let node = required("StorageHello", "node", hello.node.as_ref())?;
        let node = StorageNode { online: false, ..StorageNode::try_from(node)? };
        caller::same_name(&peer, &node.name)?;
        let leader = &self.leader;
        attach::check_release(leader, Machine::StorageNode(&node.name), &hello.version)?;
        let term = attach::check(leader, &peer, Claimant::Storage(&node)).await?;
        self.register(&node, &hello).await?;
        let (session, downlink) =
            leader.attach_storage(term, &node, &hello).ok_or_else(|| attach::not_leader(leader))?;
        attach::record_certificate(leader, &peer, life);
        let (leader, stop) = (Arc::clone(leader), self.tasks.token());
        self.tasks.spawn("storage session", async move {
            loop {
                let message = tokio::select! {
                    () = stop.cancelled() => break,
                    () = session.closed.cancelled() => break,
                    message = up.message() => message,
                };
                let Ok(Some(rpc::StorageUp { what: Some(message) })) = message else { break };
                leader.storage_message(&session, message);
            }
            leader.detach(&session);
        });
        Ok(Response::new(ReceiverStream::new(downlink)))
    }
}
