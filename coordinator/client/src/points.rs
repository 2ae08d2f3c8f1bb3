//! Recovery points: lists, restores, imports and verifications.

use std::time::Duration;

use outrider_proto::rpc;
use outrider_proto::rpc::imports_client::ImportsClient;
use outrider_proto::rpc::operator_client::OperatorClient;
use outrider_proto::rpc::plans_client::PlansClient;
use outrider_proto::rpc::restores_client::RestoresClient;
use outrider_proto::rpc::verifications_client::VerificationsClient;
use tonic::Status;

use super::Operator;
use crate::call::{ask, ask_once};

/// How long the leader may wait for the hosts that check a plan.
const PREVIEW_TIME: Duration = Duration::from_secs(20);

impl Operator {
    /// Recovery points of one VM, or of all if `vm` is empty.
    pub async fn points(&self, vm: &str) -> Result<Vec<rpc::Point>, Status> {
        let request = rpc::ListPointsRequest { vm: vm.to_owned() };
        Ok(ask!(self, list_points, request)?.points)
    }

    /// Returns what a restore would do, without starting it.
    pub async fn plan_restore(
        &self,
        request: rpc::RestoreRequest,
    ) -> Result<rpc::RestorePlan, Status> {
        let timeout = self.plan_timeout(Some(&request));
        let call = |channel| {
            let request = with_deadline(request.clone(), timeout);
            async move { PlansClient::new(channel).plan_restore(request).await }
        };
        Ok(self.leader.call(timeout, call).await?.into_inner())
    }

    /// Starts the restore of a VM.
    pub async fn restore(&self, request: rpc::RestoreRequest) -> Result<rpc::Job, Status> {
        ask_once!(self, restore, request)
    }

    /// Starts a restore of files by a host.
    pub async fn restore_files(
        &self,
        request: rpc::RestoreFilesRequest,
    ) -> Result<rpc::Job, Status> {
        ask_once!(self, RestoresClient, restore_files, request)
    }

    /// Starts the restore of one disk.
    pub async fn restore_disk(&self, request: rpc::RestoreDiskRequest) -> Result<rpc::Job, Status> {
        ask_once!(self, RestoresClient, restore_disk, request)
    }

    /// Returns what a restore of many VMs would do, without starting it.
    pub async fn plan_restores(
        &self,
        request: rpc::RestoresRequest,
    ) -> Result<rpc::RestoresPlan, Status> {
        let timeout = self.plan_timeout(request.options.as_ref());
        let call = |channel| {
            let request = with_deadline(request.clone(), timeout);
            let mut client =
                RestoresClient::new(channel).max_decoding_message_size(crate::MAX_REPLY_BYTES);
            async move { client.plan_restores(request).await }
        };
        Ok(self.leader.call(timeout, call).await?.into_inner())
    }

    fn plan_timeout(&self, options: Option<&rpc::RestoreRequest>) -> Duration {
        match options.is_some_and(|options| !options.skip_preview) {
            true => self.timeout.saturating_add(PREVIEW_TIME),
            false => self.timeout,
        }
    }

    /// Starts the restores of many VMs. Repeating the call restores nothing twice.
    pub async fn start_restores(
        &self,
        request: rpc::RestoresRequest,
    ) -> Result<rpc::RestoresPlan, Status> {
        ask_once!(self, RestoresClient, start_restores, request)
    }

    /// Returns the ticket and keys for an import.
    pub async fn begin_import(
        &self,
        request: rpc::BeginImportRequest,
    ) -> Result<rpc::ImportAccess, Status> {
        ask!(self, ImportsClient, begin_import, request)
    }

    /// Commits an imported recovery point.
    pub async fn commit_import(
        &self,
        request: rpc::CommitImportRequest,
    ) -> Result<rpc::CommitReply, Status> {
        ask!(self, ImportsClient, commit_import, request)
    }

    /// Stores the result of a verification with its recovery point.
    pub async fn record_verification(
        &self,
        request: rpc::RecordVerificationRequest,
    ) -> Result<rpc::RecordVerificationReply, Status> {
        ask!(self, VerificationsClient, record_verification, request)
    }

    /// The signed report of verifications.
    pub async fn verification_report(
        &self,
        request: rpc::VerificationReportRequest,
    ) -> Result<rpc::SignedReport, Status> {
        ask!(self, VerificationsClient, verification_report, request)
    }

    /// The ticket, keys and layout for reading a recovery point.
    pub async fn read_access(&self, point_id: &str) -> Result<rpc::ReadAccessReply, Status> {
        self.find_readable(rpc::ReadAccessRequest {
            point_id: point_id.to_owned(),
            ..Default::default()
        })
        .await
    }

    /// Like [`Self::read_access`], for a point that the coordinators choose.
    pub async fn find_readable(
        &self,
        request: rpc::ReadAccessRequest,
    ) -> Result<rpc::ReadAccessReply, Status> {
        ask!(self, read_access, request)
    }
}

fn with_deadline<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}
