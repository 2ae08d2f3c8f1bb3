//! The server side of the `Raft` service.

use std::time::{Duration, Instant};

use openraft::raft::{AppendEntriesRequest, InstallSnapshotRequest, VoteRequest};
use outrider_proto::role::Role;
use outrider_proto::rpc::RaftMessage;
use outrider_proto::rpc::raft_server::Raft as RaftRpc;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::{Request, Response, Status};

use crate::admission::AdmissionRefusal;
use crate::generation::FormerGeneration;
use crate::network::VERSION;
use crate::outdated::{Outdated, can_read};
use crate::store::{decode, encode};
use crate::{Member, Types, caller, network};

/// openraft queues requests without a bound while it waits for the disk. They are refused once a
/// write has taken this long.
const MAX_DISK_WAIT: Duration = Duration::from_secs(10);

/// Serves requests of other members.
pub struct RaftService {
    member: Member,
}

enum SenderRelease {
    Current,
    Outdated(Outdated),
    Unknown,
}

impl RaftService {
    pub fn server(member: Member) -> outrider_proto::rpc::raft_server::RaftServer<Self> {
        outrider_proto::rpc::raft_server::RaftServer::new(Self { member })
            .max_decoding_message_size(network::MAX_MESSAGE_LEN)
            .max_encoding_message_size(network::MAX_MESSAGE_LEN)
    }

    fn raft(&self) -> Result<&crate::Raft, Status> {
        if self.member.log().flushes().running_for(Instant::now()) > MAX_DISK_WAIT {
            return Err(Status::unavailable("the disk of this coordinator's data_dir hangs"));
        }
        Ok(self.member.raft())
    }

    /// The body of a request that can change this member's vote or log.
    fn open_order(&self, request: Request<RaftMessage>) -> Result<Vec<u8>, Status> {
        let sender = caller::require(&request, Role::Coordinator)?.name;
        match self.judge_sender(&sender, &request) {
            SenderRelease::Current => body(request),
            SenderRelease::Outdated(why) => Err(outdated(&why)),
            SenderRelease::Unknown => Err(outdated(&Outdated::of_unknown_coordinator(&sender))),
        }
    }

    /// The body of a question. Members ask each other before they know each other's release.
    fn open_question(&self, request: Request<RaftMessage>) -> Result<Vec<u8>, Status> {
        let sender = caller::require(&request, Role::Coordinator)?.name;
        match self.judge_sender(&sender, &request) {
            SenderRelease::Current | SenderRelease::Unknown => body(request),
            SenderRelease::Outdated(why) => Err(outdated(&why)),
        }
    }

    /// Judges by the level that the request states, or else by the sender's last answer.
    fn judge_sender(&self, name: &str, request: &Request<RaftMessage>) -> SenderRelease {
        let reached = self.member.reached_level();
        let header = request.metadata().get(network::LEVEL_HEADER);
        let stated_level = header.and_then(|value| value.to_str().ok()?.parse().ok());
        if stated_level.is_some_and(|level| can_read(level, reached)) {
            return SenderRelease::Current;
        }

        let Some(facts) = self.member.network().facts_of(name) else {
            return SenderRelease::Unknown;
        };
        Outdated::of_coordinator(facts.id, &facts, reached)
            .map_or(SenderRelease::Current, SenderRelease::Outdated)
    }
}

#[tonic::async_trait]
impl RaftRpc for RaftService {
    async fn append(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let body = self.open_order(request)?;
        let request: AppendEntriesRequest<Types> = parse(&body)?;
        self.member.admits_term(request.vote.leader_id.term).map_err(former)?;
        let admission = self.member.admission();
        admission.takes(request.vote.leader_id.term).map_err(refused)?;
        let entries = request.entries.iter().map(|entry| entry.log_id);
        self.member.check_foreign_vote(&request.vote).map_err(refused)?;
        admission
            .agrees(&request.vote, request.prev_log_id.into_iter().chain(entries))
            .map_err(refused)?;
        self.member.note_heartbeat(&request.vote);
        let appended = self.raft()?.append_entries(request).await;
        if appended.as_ref().is_ok_and(openraft::raft::AppendEntriesResponse::is_success) {
            self.member.leader_seen().send_if_modified(|seen| !std::mem::replace(seen, true));
        }
        answer(&appended)
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let body = self.open_order(request)?;
        let request: VoteRequest<u64> = parse(&body)?;
        self.member.admits_term(request.vote.leader_id.term).map_err(former)?;
        self.member.admission().votes().map_err(refused)?;
        answer(&self.raft()?.vote(request).await)
    }

    async fn install_snapshot(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        let body = self.open_order(request)?;
        let request: InstallSnapshotRequest<Types> = parse(&body)?;
        self.member.admits_term(request.vote.leader_id.term).map_err(former)?;
        let admission = self.member.admission();
        admission.takes(request.vote.leader_id.term).map_err(refused)?;
        self.member.check_foreign_vote(&request.vote).map_err(refused)?;
        admission.agrees(&request.vote, request.meta.last_log_id).map_err(refused)?;
        answer(&self.raft()?.install_snapshot(request).await)
    }

    async fn standing(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.open_question(request)?;
        let metrics = self.member.raft().metrics();
        let known = self.member.admission().known(&metrics.borrow());
        answer(&known)
    }

    async fn take_over(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.open_order(request)?;
        self.member.take_over().await.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
        answer(&())
    }

    async fn observe(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        if let Ok(sender) = decode(&self.open_question(request)?) {
            self.member.network().addresses().note(sender);
        }
        Ok(answer(&self.member.facts())?.map(crate::peers::padded))
    }
}

fn former(why: FormerGeneration) -> Status {
    Status::failed_precondition(why.to_string())
}

fn refused(why: AdmissionRefusal) -> Status {
    Status::unavailable(why.to_string())
}

fn outdated(why: &Outdated) -> Status {
    Status::failed_precondition(why.to_string())
}

fn body(request: Request<RaftMessage>) -> Result<Vec<u8>, Status> {
    let message = request.into_inner();
    if message.version != VERSION {
        return Err(Status::unimplemented(format!(
            "Raft message of version {}; this member speaks {VERSION}: run one release on all members",
            message.version
        )));
    }
    Ok(message.body)
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Status> {
    decode(body)
        .map_err(|error| Status::invalid_argument(format!("Raft message is malformed: {error}")))
}

fn answer<T: Serialize>(result: &T) -> Result<Response<RaftMessage>, Status> {
    Ok(Response::new(RaftMessage { version: VERSION, body: encode(result) }))
}
