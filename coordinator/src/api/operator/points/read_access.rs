//! Gives an operator read access to a recovery point.

use outrider_proto::ids::DomainId;
use outrider_proto::layout::Layout;
use outrider_proto::rpc;
use outrider_raft::ProposeError;
use outrider_state::points::Point;
use outrider_state::retention::RetentionChange;
use outrider_state::{Change, Outcome, State};
use tonic::{Request, Response, Status};

use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names, no_keys, view};
use crate::api::{proposal, refused};
use crate::identity::keys::{KeyRing, wrapped};
use crate::leader::{Leader, operator_ticket};
use outrider_control::sessions::wire_layout;

impl OperatorService {
    /// Returns ticket, keys and layout, and records the access in the audit log.
    pub(crate) async fn grant_access(
        &self,
        request: Request<rpc::ReadAccessRequest>,
    ) -> Result<Response<rpc::ReadAccessReply>, Status> {
        let peer = self.enter(&request).await?;
        let r = request.into_inner();
        let point =
            self.read(|state| names::point(state, &r.point_id, "").cloned()).map_err(named)?;
        let access = read_access(&self.leader, &point, &peer.name)?;
        let now = self.leader.member().clock().unix_millis();
        // The point must not be removed while it is being read. While some coordinators run a
        // release without deletion, nothing is removed anyway.
        let read_ms = self.leader.settings().retention.read_time.as_millis();
        let until_ms = now.saturating_add(u64::try_from(read_ms).unwrap_or(u64::MAX));
        let read = RetentionChange::Read { point: point.id, until_ms };
        match self.leader.propose(Change::Retention(Box::new(read))).await {
            Ok(Outcome::Refused(refusal)) => return Err(refused(&refusal)),
            Ok(_) | Err(ProposeError::Behind(_)) => {}
            Err(error) => return Err(proposal(&self.leader, error)),
        }
        self.note("read recovery point", &point.vm_name).await?;
        tracing::info!(operator = peer.name, point_id = %point.id, "read access given");
        Ok(Response::new(access))
    }
}

/// What the holder of the certificate `reader` needs to read a point.
pub(crate) fn read_access(
    leader: &Leader,
    point: &Point,
    reader: &str,
) -> Result<rpc::ReadAccessReply, Status> {
    let (keys, now) = (leader.keys().ok_or_else(no_keys)?, leader.member().clock().unix_millis());
    let (fabric, layout) = (leader.settings().fabric, leader.layout());
    let ticket = operator_ticket(fabric, keys, point, reader, now);
    leader.member().replica().read(|state| reply(state, point, keys, point.domain, &layout, ticket))
}

/// Adds to a ticket the point, the layout and the keys of `domain`.
pub(crate) fn reply(
    state: &State,
    point: &Point,
    keys: &KeyRing,
    domain: Option<DomainId>,
    layout: &Layout,
    ticket: Vec<u8>,
) -> Result<rpc::ReadAccessReply, Status> {
    let domain = keys.domain(state.keys.as_ref(), domain);
    let domain = domain.map_err(|error| Status::data_loss(error.to_string()))?;
    Ok(rpc::ReadAccessReply {
        point: Some(view::point(state, point)),
        ticket,
        keys: Some(domain.keys.as_ref().into()),
        layout: wire_layout(layout),
        wrapped_keys: wrapped(state.keys.as_ref(), point.domain),
    })
}
