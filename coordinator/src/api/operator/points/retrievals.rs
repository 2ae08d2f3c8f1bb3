//! Lets a storage node import a recovery point from a target. Unlike an operator's machine it gets no
//! keys: the chunks and pages keep their ids, and the leader seals the two records that change.

use std::sync::Arc;

use outrider_process::runtime::tasks::TaskSpawner;
use outrider_proto::ids::{JobId, LeaseEpoch, PointId, WriterId};
use outrider_proto::manifest::Manifest;
use outrider_proto::model::{parse, required};
use outrider_proto::record::Record;
use outrider_proto::role::Role;
use outrider_proto::root::Root;
use outrider_proto::rpc;
use outrider_proto::rpc::retrievals_server::{Retrievals, RetrievalsServer};
use outrider_proto::seal::Sealer;
use outrider_raft::caller;
use outrider_state::State;
use outrider_state::offsite::{OffsiteCopy, Target};
use outrider_state::points::imports::job_of;
use tonic::{Request, Response, Status};

use super::imports::{ImportSource, invalid};
use crate::api::operator::{OperatorService, no_keys};
use crate::api::{MAX_MESSAGE, leading, refused};
use crate::leader::Leader;

impl OperatorService {
    pub(crate) fn retrievals(leader: Arc<Leader>, tasks: TaskSpawner) -> RetrievalsServer<Self> {
        RetrievalsServer::new(Self::new(leader, tasks)).max_decoding_message_size(MAX_MESSAGE)
    }
}

#[tonic::async_trait]
impl Retrievals for OperatorService {
    async fn begin_retrieval(
        &self,
        request: Request<rpc::BeginRetrievalRequest>,
    ) -> Result<Response<rpc::RetrievalAccess>, Status> {
        let node = caller::require(&request, Role::Storage)?;
        leading(&self.leader).await?;
        let (r, state) = (request.into_inner(), self.read(State::clone));
        let id = parse("BeginRetrievalRequest", "point_id", &r.point_id)?;
        let (source, expected) = match state.points.get(&id).filter(|_| state.missing(&id) > 0) {
            Some(damaged) => (ImportSource::of_point(damaged), damaged.manifest),
            None => {
                wanted(&state, id).map(|(_, it)| (ImportSource::of_copy(id, it), it.manifest))?
            }
        };
        let record = Record::decode(r.manifest.into()).map_err(invalid)?;
        let ring = self.leader.keys().ok_or_else(no_keys)?;
        let domain =
            ring.domain(state.keys.as_ref(), Some(record.header().domain)).map_err(invalid)?;
        let sealer =
            Sealer::new(domain.keys, WriterId::of(self.leader.settings().fabric, &node.name));
        let mut manifest = Manifest::open(&sealer, &record).map_err(invalid)?;
        if record.id() != expected || manifest.point != id {
            return Err(Status::data_loss(
                "the target has returned the manifest of another recovery point",
            ));
        }
        let listed = source.listed(&state).map_err(|refusal| refused(&refusal))?;
        let (point, epoch) = match listed {
            Some(point) => (point.id, LeaseEpoch(0)),
            None => self.attempt_import(id).await?,
        };
        let mut access = rpc::RetrievalAccess {
            point_id: point.to_string(),
            job_id: job_of(point).to_string(),
            lease_epoch: epoch.0,
            ticket: ring.sign(&self.import_ticket(
                &source,
                (point, epoch),
                sealer.domain(),
                node.name,
            )),
            ..rpc::RetrievalAccess::default()
        };
        if listed.is_none() {
            // As in every import, each attempt has a manifest of its own.
            (manifest.point, manifest.job) = (point, JobId::random());
            let record = manifest.seal(&sealer).map_err(invalid)?;
            let root = Root::of_import(&manifest, record.id(), job_of(point), epoch);
            access.root = root.seal(&sealer).map_err(invalid)?.bytes().to_vec();
            access.manifest = record.bytes().to_vec();
        }
        Ok(Response::new(access))
    }

    async fn commit_retrieval(
        &self,
        request: Request<rpc::CommitImportRequest>,
    ) -> Result<Response<rpc::CommitReply>, Status> {
        caller::require(&request, Role::Storage)?;
        leading(&self.leader).await?;
        let (r, state) = (request.into_inner(), self.read(State::clone));
        let source = required("CommitImportRequest", "source", r.source.as_ref())?;
        let id = parse("Point", "point_id", &source.point_id)?;
        let (target, copy) = wanted(&state, id)?;
        let origin = format!("retrieved from target {:?}", target.settings.name);
        self.commit_imported(r, &ImportSource::of_copy(id, copy), &origin).await.map(Response::new)
    }
}

/// The copy of a point that an operator has asked for.
fn wanted(state: &State, id: PointId) -> Result<(&Target, &OffsiteCopy), Status> {
    let is_wanted = |target: &&Target| {
        target.retrievals.get(&id).is_some_and(|retrieval| retrieval.end.is_none())
    };
    let mut targets = state.offsite.targets.values().filter(is_wanted);
    targets.find_map(|target| Some((target, target.copies_of(id).next()?.2))).ok_or_else(|| {
        Status::failed_precondition(format!(
            "recovery point {id} is not to be retrieved from any target"
        ))
    })
}
