//! The calls of agents for their streams.

use std::sync::Arc;

use outrider_postgres::WalFile;
use outrider_process::runtime::tasks::TaskSpawner;
use outrider_proto::ids::{VmGuid, VmKey, VmRole};
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::rpc::streams_server::{Streams, StreamsServer};
use outrider_proto::source::{WAL_SUFFIX, check_stream_name, is_guest};
use outrider_raft::caller;
use outrider_state::facts::BackupKind;
use outrider_state::inventory::vms::VmReport;
use outrider_state::{Change, Refusal, State};
use tonic::{Request, Response, Status};

use super::AgentService;
use crate::api::operator::points::read_access;
use crate::leader::{Leader, backup};

const MAX_STREAMS_PER_HOST: usize = 200;

impl AgentService {
    pub(crate) fn streams(leader: Arc<Leader>, tasks: TaskSpawner) -> StreamsServer<Self> {
        StreamsServer::new(Self { leader, tasks })
    }

    fn stream_key(&self, host: &str, name: &str) -> Result<VmKey, Status> {
        let realm = self.read(|state| state.hosts.get(host).map(|host| host.realm.clone()));
        let realm = realm.ok_or_else(|| {
            Status::unavailable(format!("the agent of {host} has not connected yet"))
        })?;
        Ok(VmKey {
            realm,
            guid: VmGuid::of_stream(self.leader.settings().fabric, host, name),
            role: VmRole::Primary,
        })
    }

    async fn list_stream(&self, host: &str, report: VmReport) -> Result<(), Status> {
        let is_current = self.read(|state| match state.vms.get(&report.vm) {
            Some(known) => Ok(known.shows(&report) && known.is_workable()),
            None => check_new(state, host, &report.name).map(|()| false),
        })?;
        if !is_current {
            let placed = Change::VmPlaced { vm: report.vm.clone(), host: host.to_owned() };
            self.propose(Change::Many(vec![Change::VmSeen(Box::new(report)), placed])).await?;
        }
        Ok(())
    }
}

/// A host must not fill the state, nor pass its data off as that of another VM or stream.
fn check_new(state: &State, host: &str, name: &str) -> Result<(), Status> {
    let own = state
        .vms
        .iter()
        .filter(|(key, vm)| !key.profile().is_inventoried && vm.host.as_deref() == Some(host));
    if own.count() >= MAX_STREAMS_PER_HOST {
        return Err(Status::failed_precondition(format!(
            "host {host} has {MAX_STREAMS_PER_HOST} streams: use the same name for each backup of a source, and remove others with `outrider vm forget`"
        )));
    }
    if state.vms.values().any(|vm| vm.name == name) {
        return Err(Status::failed_precondition(format!(
            "a VM or another host's stream is called {name:?}: choose another name, or remove that one with `outrider vm forget`"
        )));
    }
    Ok(())
}

#[tonic::async_trait]
impl Streams for AgentService {
    async fn open_stream(
        &self,
        request: Request<rpc::OpenStreamRequest>,
    ) -> Result<Response<rpc::OpenStreamReply>, Status> {
        let host = caller::require(&request, Role::Node)?.name;
        let rpc::OpenStreamRequest { name, has_command, start_job, wal_file } =
            request.into_inner();
        check_stream_name(&name).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let is_wal = !wal_file.is_empty();
        if is_wal {
            wal_file
                .parse::<WalFile>()
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        self.prove().await?;
        let mut key = self.stream_key(&host, &name)?;
        self.list_stream(&host, VmReport::of_stream(key.clone(), name.clone(), !has_command))
            .await?;
        if is_wal {
            key = key.wal_archive();
            self.list_stream(&host, VmReport::of_stream(key.clone(), name + WAL_SUFFIX, true))
                .await?;
        }
        let mut active = self.read(|state| state.jobs.active(&key).map(|job| job.id));
        if start_job {
            if let Some(job) = active {
                return Err(crate::api::refused(&Refusal::Busy { vm: key, job }));
            }
            let group = self.read(|state| state.group_of(&key).map(|(id, _)| id));
            // A full backup would have the storage nodes read each chunk that they confirm.
            let job =
                backup(key.clone(), group, BackupKind::Incremental, &format!("sent by {host}"));
            active = Some(job.id);
            self.propose(Change::CreateJob(Box::new(job))).await?;
        }
        let hash =
            self.read(|state| Some(state.wal_file(&key, &wal_file)?.disks.first()?.id.clone()));
        Ok(Response::new(rpc::OpenStreamReply {
            archived_hash: hash.unwrap_or_default(),
            job_id: active.map(|id| id.to_string()).unwrap_or_default(),
        }))
    }

    async fn read_stream(
        &self,
        request: Request<rpc::ReadAccessRequest>,
    ) -> Result<Response<rpc::ReadAccessReply>, Status> {
        let host = caller::require(&request, Role::Node)?.name;
        // With shared keys, its ticket would also open the points of others.
        if !is_guest(&host) {
            return Err(Status::failed_precondition(format!(
                "only a guest reads streams through its agent, and {host} is none: use an operator's identity instead of --agent"
            )));
        }
        self.prove().await?;
        let request = request.into_inner();
        let key = self.stream_key(&host, &request.vm)?;
        let point = self
            .read(|state| read_access::choose(state, &key, &request).map(Option::<&_>::cloned))?;
        if point.as_ref().is_some_and(|point| {
            !self.read(|state| {
                state.may_have_keys(&host, point.domain) && state.suspicion(point).is_none()
            })
        }) {
            return Err(Status::failed_precondition(
                "that recovery point is suspect, or does not have this guest's keys: restore it as an operator",
            ));
        }
        let access = read_access::grant(&self.leader, point.as_ref(), &host).await?;
        Ok(Response::new(rpc::ReadAccessReply { wrapped_keys: Vec::new(), ..access }))
    }
}
