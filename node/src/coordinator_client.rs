//! The interface between jobs and the coordinators' leader. It is a trait, so that jobs can be
//! tested without coordinators.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_process::net::leader::LeaderClient;
use outrider_process::telemetry::propagate::InjectTrace;
use outrider_proto::error_code::ErrorClass;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::{
    AskReply, AskRequest, BindReply, BindRequest, CommitReply, CommitRequest, Duty, FinishRequest,
    FoldClaimsReply, FoldClaimsRequest, OfferRestoreRequest, RaiseIncarnationRequest,
    RecordDutyRequest, RelayReply, RelayRequest, StoreWayBackReply, StoreWayBackRequest,
    UpdateDutyRequest,
};
use outrider_proto::{error_code, status};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// An error of a request to the coordinator.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CoordinatorError {
    /// Another lease holds the job, or the VM moved.
    #[error("the coordinator reports the job as superseded: {reason}")]
    Superseded {
        /// The coordinator's reason.
        reason: String,
    },
    /// The coordinator refused the request.
    #[error("the coordinator refused to {doing}: {reason}")]
    Refused {
        /// The requested action.
        doing: &'static str,
        /// The coordinator's reason.
        reason: String,
    },
    /// There is no leader, or it does not answer; the outcome is unknown.
    #[error("no coordinator could {doing}: {reason}")]
    Unavailable {
        /// The requested action.
        doing: &'static str,
        /// The last failure.
        reason: String,
    },
}

/// The calls of a job. Each is idempotent, so it can be repeated when its outcome is unknown.
#[async_trait]
pub trait Coordinator: Send + Sync + 'static {
    /// Records a cleanup task, before the checkpoint is created.
    async fn record_duty(&self, request: RecordDutyRequest) -> Result<Duty, CoordinatorError>;
    /// Reports the new state of a cleanup task.
    async fn update_duty(&self, request: UpdateDutyRequest) -> Result<Duty, CoordinatorError>;
    /// Replaces many claims with one.
    async fn fold_claims(
        &self,
        request: FoldClaimsRequest,
    ) -> Result<FoldClaimsReply, CoordinatorError>;
    /// Commits the recovery point.
    async fn commit(&self, request: CommitRequest) -> Result<CommitReply, CoordinatorError>;
    /// Binds the recovery point to a reference point.
    async fn bind(&self, request: BindRequest) -> Result<BindReply, CoordinatorError>;
    /// Returns what the coordinators have recorded about the VM and the job.
    async fn ask(&self, request: AskRequest) -> Result<AskReply, CoordinatorError>;
    /// Clears the bindings before the agent writes to a disk; returns the new incarnation.
    async fn raise_incarnation(
        &self,
        request: RaiseIncarnationRequest,
    ) -> Result<u64, CoordinatorError>;
    /// Says whether another host may continue the restore.
    async fn offer_restore(&self, request: OfferRestoreRequest) -> Result<(), CoordinatorError>;
    /// Has the state of a VM stored that the restore discards, and says how far that has got.
    async fn store_way_back(
        &self,
        request: StoreWayBackRequest,
    ) -> Result<StoreWayBackReply, CoordinatorError>;
    /// Reads a point whose keys this guest may not have.
    async fn relay(&self, request: RelayRequest) -> Result<RelayReply, CoordinatorError>;
    /// Reports the outcome of the attempt and ends it.
    async fn finish(&self, request: FinishRequest) -> Result<(), CoordinatorError>;
}

/// The coordinators over gRPC.
pub struct GrpcCoordinator {
    leader: Arc<LeaderClient>,
    timeout: Duration,
}

type Client = AgentClient<InterceptedService<Channel, InjectTrace>>;

impl GrpcCoordinator {
    /// Sends calls to the current leader, and retries each for up to `timeout`.
    #[must_use]
    pub fn new(leader: Arc<LeaderClient>, timeout: Duration) -> Self {
        Self { leader, timeout }
    }

    async fn call<Q, A, F, Fut>(
        &self,
        doing: &'static str,
        request: Q,
        call: F,
    ) -> Result<A, CoordinatorError>
    where
        Q: Clone,
        F: Fn(Client, Q) -> Fut,
        Fut: Future<Output = Result<tonic::Response<A>, Status>>,
    {
        let answer = self
            .leader
            .call(self.timeout, |channel| {
                let call =
                    call(AgentClient::with_interceptor(channel, InjectTrace), request.clone());
                async move { call.await.map(tonic::Response::into_inner) }
            })
            .await;
        answer.map_err(|status| classify(doing, &status))
    }
}

/// What the status of a failed call means for a job.
#[must_use]
pub fn classify(doing: &'static str, failure: &Status) -> CoordinatorError {
    let reason = failure.message().to_owned();
    let class = status::detail(failure).and_then(|d| error_code::find(&d.code)).map(|c| c.class);
    match (class, failure.code()) {
        (Some(ErrorClass::Superseded), _) | (None, Code::Aborted) => {
            CoordinatorError::Superseded { reason }
        }
        (Some(ErrorClass::Retry), _)
        | (None, Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Cancelled) => {
            CoordinatorError::Unavailable { doing, reason }
        }
        _ => CoordinatorError::Refused { doing, reason },
    }
}

#[async_trait]
impl Coordinator for GrpcCoordinator {
    async fn record_duty(&self, request: RecordDutyRequest) -> Result<Duty, CoordinatorError> {
        const DOING: &str = "record the cleanup task to remove a checkpoint";
        let reply =
            self.call(DOING, request, |mut c, q| async move { c.record_duty(q).await }).await?;
        reply.duty.ok_or(CoordinatorError::Refused {
            doing: DOING,
            reason: "no cleanup task in its answer".into(),
        })
    }

    async fn update_duty(&self, request: UpdateDutyRequest) -> Result<Duty, CoordinatorError> {
        const DOING: &str = "update a cleanup task";
        let reply =
            self.call(DOING, request, |mut c, q| async move { c.update_duty(q).await }).await?;
        reply.duty.ok_or(CoordinatorError::Refused {
            doing: DOING,
            reason: "no cleanup task in its answer".into(),
        })
    }

    async fn fold_claims(
        &self,
        request: FoldClaimsRequest,
    ) -> Result<FoldClaimsReply, CoordinatorError> {
        self.call("fold receipts", request, |mut c, q| async move { c.fold_claims(q).await }).await
    }

    async fn commit(&self, request: CommitRequest) -> Result<CommitReply, CoordinatorError> {
        self.call("commit a recovery point", request, |mut c, q| async move { c.commit(q).await })
            .await
    }

    async fn bind(&self, request: BindRequest) -> Result<BindReply, CoordinatorError> {
        self.call("bind a reference point", request, |mut c, q| async move { c.bind(q).await })
            .await
    }

    async fn ask(&self, request: AskRequest) -> Result<AskReply, CoordinatorError> {
        self.call("look up a VM", request, |mut c, q| async move { c.ask(q).await }).await
    }

    async fn raise_incarnation(
        &self,
        request: RaiseIncarnationRequest,
    ) -> Result<u64, CoordinatorError> {
        let reply = self
            .call("raise a VM's incarnation", request, |mut c, q| async move {
                c.raise_incarnation(q).await
            })
            .await?;
        Ok(reply.incarnation)
    }

    async fn offer_restore(&self, request: OfferRestoreRequest) -> Result<(), CoordinatorError> {
        const DOING: &str = "record whether another host may continue a restore";
        self.call(DOING, request, |mut c, q| async move { c.offer_restore(q).await }).await?;
        Ok(())
    }

    async fn store_way_back(
        &self,
        request: StoreWayBackRequest,
    ) -> Result<StoreWayBackReply, CoordinatorError> {
        const DOING: &str = "store the VM's present state";
        self.call(DOING, request, |mut c, q| async move { c.store_way_back(q).await }).await
    }

    async fn relay(&self, request: RelayRequest) -> Result<RelayReply, CoordinatorError> {
        const DOING: &str = "read the recovery point";
        self.call(DOING, request, |mut c, q| async move { c.relay(q).await }).await
    }

    async fn finish(&self, request: FinishRequest) -> Result<(), CoordinatorError> {
        self.call("end an attempt", request, |mut c, q| async move { c.finish(q).await }).await?;
        Ok(())
    }
}
