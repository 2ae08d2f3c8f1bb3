//! Gives an operator read access to a recovery point.

use outrider_api as api;
use outrider_control::sessions::wire_layout;
use outrider_postgres::FetchAnswer;
use outrider_proto::ids::{DomainId, PointId, VmKey};
use outrider_proto::layout::Layout;
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_state::points::Point;
use outrider_state::retention::RetentionChange;
use outrider_state::{Change, Outcome, Refusal, State};
use tonic::Status;

use super::{database, view};
use crate::access::reads;
use crate::api::operator::refusals::{self, named};
use crate::api::operator::{OperatorService, names, no_keys};
use crate::api::{proposal, refused};
use crate::identity::keys::{KeyRing, wrapped};
use crate::leader::{Leader, operator_ticket};

impl OperatorService {
    /// Returns ticket, keys and layout, and records the access in the audit log.
    pub async fn grant_access(
        &self,
        request: api::ReadAccessRequest,
    ) -> Result<api::ReadAccess, Status> {
        let request = rpc::ReadAccessRequest::from(request);
        let now_ms = self.now();
        let answer =
            self.read_copy(|state| find(state, &request, database::doubt(state), now_ms))?;
        if let FetchAnswer::Point(id) = answer {
            self.record_read(id).await?;
        }

        let access = grant(&self.leader, &request, answer, &self.caller.name).await?;
        Ok(api::ReadAccess { access: api::Encoded(access) })
    }

    /// Makes sure that an audit entry covers the caller's read of a point.
    pub async fn record_read(&self, id: PointId) -> Result<(), Status> {
        let point = self.read(|state| state.points.get(&id).cloned());
        let point = point.ok_or_else(|| refused(&Refusal::UnknownPoint(id)))?;

        let recorded = reads::record(&self.leader, &point, self.read_purpose.as_deref()).await;
        recorded.map_err(|error| proposal(&self.leader, error))
    }

    /// The operations for a verification, unless the caller has named its command.
    pub(in crate::api::operator) fn verifying(&self, command: String, level: &str) -> Self {
        if self.read_purpose.is_some() {
            return self.clone();
        }
        let purpose = api::ReadPurpose::new(api::ReadAction::Verify, level);
        self.reading(api::ReadPurpose { command, ..purpose })
    }
}

/// Like [`choose`], for the point or the VM that the request names.
pub(in crate::api) fn find(
    state: &State,
    r: &rpc::ReadAccessRequest,
    doubt: Option<&str>,
    now_ms: u64,
) -> Result<FetchAnswer, Status> {
    let reads_log = !r.wal_file.is_empty() || !r.log_query.is_empty();
    if !r.vm.is_empty() && (reads_log || r.point_id.is_empty()) {
        let vm = names::vm_to_restore(state, &r.vm).map_err(named)?;

        if !reads_log && state.points.of(&vm).next().is_none() {
            return Err(named(names::no_points(state, &r.vm)));
        }
        return choose(state, &vm, r, doubt, now_ms);
    }
    let point = names::point(state, &r.point_id, &r.vm).map_err(named)?;
    let r = rpc::ReadAccessRequest { point_id: point.id.to_string(), ..r.clone() };
    choose(state, &point.vm, &r, doubt, now_ms)
}

/// What a request asks for of a workload. `doubt`: why the state may lack points. `now_ms` is 0
/// where no further WAL is expected.
pub(in crate::api) fn choose(
    state: &State,
    vm: &VmKey,
    r: &rpc::ReadAccessRequest,
    doubt: Option<&str>,
    now_ms: u64,
) -> Result<FetchAnswer, Status> {
    let named = r.point_id.parse().ok().and_then(|id| state.points.get(&id));
    let named = named.filter(|it| it.vm == *vm || it.vm == vm.wal_archive()).map(|it| it.id);
    if !r.log_query.is_empty() {
        return database::answer(state, vm, named, r, doubt, now_ms).map(FetchAnswer::Text);
    }
    if named.is_none() && !r.wal_file.is_empty() {
        return database::fetch(state, vm, r, doubt);
    }
    if let Some(id) = named {
        return Ok(FetchAnswer::Point(id));
    }

    let choice = state.choose_point(vm, r.before_unix_ms.unwrap_or(u64::MAX)).ok_or_else(|| {
        let when = if r.before_unix_ms.is_some() { " before that time" } else { "" };
        status(&error_code::UNKNOWN_POINT, format!("{:?} has no recovery point{when}", r.vm))
    })?;
    let point = choice.beyond_doubt().map_err(|doubt| refusals::named(doubt.into()))?;
    Ok(FetchAnswer::Point(point.id))
}

pub(in crate::api) fn point_of<'s>(state: &'s State, answer: &FetchAnswer) -> Option<&'s Point> {
    if let FetchAnswer::Point(id) = answer { state.points.get(id) } else { None }
}

/// The reply for what [`choose`] has found. No point is removed while it is being read.
pub(in crate::api) async fn grant(
    leader: &Leader,
    request: &rpc::ReadAccessRequest,
    answer: FetchAnswer,
    reader: &str,
) -> Result<rpc::ReadAccessReply, Status> {
    let replica = leader.member().replica();
    match answer {
        FetchAnswer::End => Ok(rpc::ReadAccessReply { end_of_wal: true, ..Default::default() }),
        FetchAnswer::Text(text) => {
            for point in replica.read(|state| database::open_runs(state, request, &text)) {
                keep_for_reader(leader, point).await?;
            }
            Ok(rpc::ReadAccessReply { text, ..Default::default() })
        }
        FetchAnswer::Point(id) => {
            let point = replica.read(|state| state.points.get(&id).cloned());
            let point = point.ok_or_else(|| refused(&Refusal::UnknownPoint(id)))?;
            let access = read_access(leader, &point, reader)?;
            keep_for_reader(leader, id).await?;
            tracing::info!(operator = reader, point_id = %id, "read access given");
            Ok(access)
        }
    }
}

async fn keep_for_reader(leader: &Leader, point: PointId) -> Result<(), Status> {
    let read_ms =
        u64::try_from(leader.settings().retention.read_time.as_millis()).unwrap_or(u64::MAX);
    let until_ms = leader.member().clock().unix_millis().saturating_add(read_ms);
    // A run is opened once for each of its files.
    let is_kept = leader.member().replica().read(|state| {
        state.points.get(&point).is_some_and(|it| it.vm.is_log())
            && state.retention.readers.get(&point).is_some_and(|it| *it > until_ms - read_ms / 2)
    });
    if is_kept {
        return Ok(());
    }
    let read = RetentionChange::Read { point, until_ms };
    match leader.propose(Change::Retention(Box::new(read))).await {
        Ok(Outcome::Refused(refusal)) => Err(refused(&refusal)),
        Ok(_) => Ok(()),
        Err(error) => Err(proposal(leader, error)),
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
        ..Default::default()
    })
}
