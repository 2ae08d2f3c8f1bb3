//! The calls that plan and start rollbacks. A rollback is planned as a restore in place.

use outrider_api as api;
use outrider_state::jobs::RollbackScope;
use tonic::Status;

use super::many_vms;
use super::request::RestoreCall;
use crate::api::operator::OperatorService;

impl OperatorService {
    pub async fn plan_rollback(
        &self,
        request: api::RollbackRequest,
        skip_preview: bool,
    ) -> Result<api::RestorePlanAnswer, Status> {
        self.plan_one(self.rollback_of_one(request)?, skip_preview).await
    }

    pub async fn roll_back(&self, request: api::RollbackRequest) -> Result<api::JobAnswer, Status> {
        self.start_one(self.rollback_of_one(request)?).await
    }

    pub async fn plan_rollbacks(
        &self,
        request: api::BulkRollbackRequest,
        skip_preview: bool,
    ) -> Result<api::BulkRestorePlanAnswer, Status> {
        self.plan_many(rollback_of_many(request)?, skip_preview).await
    }

    pub async fn start_rollbacks(
        &self,
        request: api::BulkRollbackRequest,
    ) -> Result<api::StartedRestores, Status> {
        self.start_many(rollback_of_many(request)?).await
    }

    fn rollback_of_one(&self, request: api::RollbackRequest) -> Result<RestoreCall, Status> {
        let scope = scope_of(&request);

        self.one_vm(request.into_restore(), Some(scope))
    }
}

fn rollback_of_many(request: api::BulkRollbackRequest) -> Result<RestoreCall, Status> {
    let scope = scope_of(&request.options);
    let restores = api::BulkRestoreRequest {
        group: request.group,
        vms: api::BulkRestoreVm::list(&request.vms, &request.point_ids),
        before_unix_ms: request.before_unix_ms,
        before_change: request.before_change,
        last_clean: request.last_clean,
        options: request.options.into_restore(),
        will_confirm: request.will_confirm,
        ..api::BulkRestoreRequest::default()
    };

    many_vms(restores, Some(scope))
}

fn scope_of(request: &api::RollbackRequest) -> RollbackScope {
    if request.quick { RollbackScope::TrackedChanges } else { RollbackScope::Everything }
}
