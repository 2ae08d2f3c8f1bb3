//! Gives an operator read access to a recovery point.

use outrider_postgres::WalFile;
use outrider_proto::ids::{DomainId, PointId, VmKey};
use outrider_proto::layout::Layout;
use outrider_proto::status::status;
use outrider_proto::workload::HistoryShape;
use outrider_proto::{error_code, rpc};
use outrider_raft::ProposeError;
use outrider_state::points::Point;
use outrider_state::retention::RetentionChange;
use outrider_state::{Change, Outcome, State};
use tonic::Status;

use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names, no_keys, view};
use crate::api::{proposal, refused};
use crate::identity::keys::{KeyRing, wrapped};
use crate::leader::{Leader, operator_ticket};
use outrider_control::sessions::wire_layout;

impl OperatorService {
    /// Returns ticket, keys and layout, and records the access in the audit log.
    pub async fn grant_access(
        &self,
        r: rpc::ReadAccessRequest,
    ) -> Result<rpc::ReadAccessReply, Status> {
        let peer = self.caller.clone();
        let point = self.read(|state| find(state, &r).map(Option::<&_>::cloned))?;
        let access = grant(&self.leader, point.as_ref(), &peer.name).await?;
        // One recovery reads thousands of WAL files, which would displace the rest of the audit log.
        let is_noted = |point: &Point| {
            let is_read = |state: &State, id: &PointId| {
                state.retention.readers.get(id).is_some_and(|until| *until > self.now())
            };
            point.vm.profile().history == HistoryShape::Log
                && self.read(|state| {
                    state.points.of(&point.vm).any(|it| it.id != point.id && is_read(state, &it.id))
                })
        };
        if let Some(point) = point.filter(|point| !is_noted(point)) {
            self.note("read recovery point", &point.vm_name).await?;
        }
        Ok(access)
    }
}

/// Like [`choose`], for the point or the VM that the request names.
pub(in crate::api) fn find<'s>(
    state: &'s State,
    r: &rpc::ReadAccessRequest,
) -> Result<Option<&'s Point>, Status> {
    match r.vm.as_str() {
        "" => names::point(state, &r.point_id, "").map(Some).map_err(named),
        vm => choose(state, &names::vm_with_points(state, vm).map_err(named)?, r),
    }
}

/// The point of a VM or stream that a request asks for. `None`: a WAL file outside the archived log.
pub(in crate::api) fn choose<'s>(
    state: &'s State,
    vm: &VmKey,
    r: &rpc::ReadAccessRequest,
) -> Result<Option<&'s Point>, Status> {
    let lacks =
        |what: &str| status(&error_code::UNKNOWN_POINT, format!("{:?} has no {what}", r.vm));
    if r.wal_file.is_empty() {
        let what = if r.before_unix_ms.is_some() {
            "recovery point before that time"
        } else {
            "recovery point"
        };
        return state
            .latest_before(vm, r.before_unix_ms.unwrap_or(u64::MAX))
            .map(Some)
            .ok_or_else(|| lacks(what));
    }
    let (archive, file) = (vm.wal_archive(), r.wal_file.parse::<WalFile>());
    let file = file.map_err(|error| Status::invalid_argument(error.to_string()))?;
    if let Some(point) = state.wal_file(&archive, &r.wal_file) {
        return Ok(Some(point));
    }
    state.points.of(&archive).next().ok_or_else(|| lacks("WAL archive"))?;
    if state.is_unconfirmed() {
        return Err(Status::failed_precondition(
            "the coordinators were recovered, and may not list all WAL files yet: check the archive, and run `outrider fabric confirm-recovery`",
        ));
    }
    state
        .wal_archive(&archive)
        .check_absent(file)
        .map(|()| None)
        .map_err(|gap| status(&error_code::WAL_GAP, gap.to_string()))
}

/// The answer for what [`choose`] has found. The point is not removed while it is being read.
pub(in crate::api) async fn grant(
    leader: &Leader,
    point: Option<&Point>,
    reader: &str,
) -> Result<rpc::ReadAccessReply, Status> {
    let Some(point) = point else {
        return Ok(rpc::ReadAccessReply { end_of_wal: true, ..Default::default() });
    };
    let access = read_access(leader, point, reader)?;
    let read_ms =
        u64::try_from(leader.settings().retention.read_time.as_millis()).unwrap_or(u64::MAX);
    let until_ms = leader.member().clock().unix_millis().saturating_add(read_ms);
    let read = RetentionChange::Read { point: point.id, until_ms };
    match leader.propose(Change::Retention(Box::new(read))).await {
        Ok(Outcome::Refused(refusal)) => return Err(refused(&refusal)),
        // While some coordinators run a release without deletion, nothing is removed.
        Ok(_) | Err(ProposeError::Behind(_)) => {}
        Err(error) => return Err(proposal(leader, error)),
    }
    tracing::info!(operator = reader, point_id = %point.id, "read access given");
    Ok(access)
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
        end_of_wal: false,
    })
}
