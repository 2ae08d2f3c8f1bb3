//! Tells clients where the coordinators are, and learns which of them the clients cannot reach.

use std::sync::Arc;

use outrider_process::identity::peer_of_request;
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::rpc::discovery_server::{Discovery, DiscoveryServer};
use outrider_proto::source::is_guest;
use outrider_raft::health::ClientReport;
use outrider_raft::{Member, caller};
use tonic::{Request, Response, Status};

use crate::leader::Leader;

pub(crate) struct DiscoveryService {
    leader: Arc<Leader>,
    member: Member,
}

impl DiscoveryService {
    pub(crate) fn server(leader: Arc<Leader>, member: Member) -> DiscoveryServer<Self> {
        DiscoveryServer::new(Self { leader, member })
    }
}

#[tonic::async_trait]
impl Discovery for DiscoveryService {
    async fn find_leader(
        &self,
        request: Request<rpc::FindLeaderRequest>,
    ) -> Result<Response<rpc::FindLeaderReply>, Status> {
        let (peer, member) = (peer_of_request(&request)?, &self.member);
        let rpc::FindLeaderRequest { unreachable, searching: is_searching } = request.into_inner();
        // Guests and other fabrics have no say in which coordinator leads.
        let is_member = matches!(peer.role, Role::Node | Role::Storage) && !is_guest(&peer.name);
        if is_member || peer.role == Role::Operator {
            let client = peer.to_string();
            member.note_client(ClientReport { client, is_member, is_searching, unreachable });
        }
        let coordinators =
            member.membership().members.into_keys().filter_map(|id| {
                Some(rpc::CoordinatorAddress { id, address: member.advertised(id)? })
            });
        Ok(Response::new(rpc::FindLeaderReply {
            id: self.leader.settings().id,
            leads: member.leads().is_some() && self.leader.has_term(),
            leader: super::other_leader(&self.leader).unwrap_or_default(),
            coordinators: coordinators.collect(),
            generation: member.replica().read(|state| state.generation),
        }))
    }

    async fn check_writable(
        &self,
        request: Request<rpc::CheckWritableRequest>,
    ) -> Result<Response<rpc::CheckWritableReply>, Status> {
        caller::require(&request, Role::Operator)?;
        let checked = self.member.check_writable().await;
        checked.map_err(|error| super::not_leading(&self.leader, error))?;
        Ok(Response::new(rpc::CheckWritableReply {}))
    }
}
