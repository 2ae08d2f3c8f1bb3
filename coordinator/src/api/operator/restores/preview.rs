//! Adds to a plan what only the host knows: the files that it would delete, and what it lacks.

use std::time::Duration;

use outrider_proto::rpc;
use tokio::time::Instant;

use crate::access::actor;
use crate::api::operator::OperatorService;

/// How long a plan waits for its hosts.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(20);
/// For gRPC clients that announce no deadline. The command line before 0.3.0 gives up soon after.
const SHORT_PREVIEW_TIMEOUT: Duration = Duration::from_secs(5);

impl OperatorService {
    pub(super) fn preview_deadline(&self) -> Instant {
        let is_short = self.caller.has_unknown_deadline;
        Instant::now() + if is_short { SHORT_PREVIEW_TIMEOUT } else { PREVIEW_TIMEOUT }
    }

    /// Previews the restores of one host. Trial imports are slow, so they get the remaining time.
    pub(super) async fn host_previews(
        &self,
        host: &str,
        requests: Vec<rpc::RestoreRequest>,
        deadline: Instant,
    ) -> Vec<rpc::RestorePreview> {
        let mut previews = Vec::new();
        for request in &requests {
            previews.push(self.host_preview(request.clone(), deadline, false).await);
        }
        if self.read(|state| state.hosts.get(host).is_none_or(|it| it.hypervisor != "hyperv")) {
            return previews;
        }
        let mut longest = Duration::from_secs(1);
        for (preview, request) in previews.iter_mut().zip(requests) {
            if preview.effects.is_none() || !preview.obstacles.is_empty() {
                continue;
            }
            let began = Instant::now();
            let tried = match began + longest * 2 < deadline {
                true => Some(self.host_preview(request, deadline, true).await),
                false => None,
            };
            longest = longest.max(began.elapsed());
            let skipped = "Hyper-V has not validated the VM in time; the restore does that first.";
            match tried.filter(|it| it.effects.is_some()) {
                Some(tried) => *preview = tried,
                None => preview.remarks.push(skipped.into()),
            }
        }
        previews
    }

    pub(super) async fn host_preview(
        &self,
        request: rpc::RestoreRequest,
        deadline: Instant,
        with_trial: bool,
    ) -> rpc::RestorePreview {
        let answer = match self.read(|state| super::job(state, request)) {
            Ok(job) => {
                self.leader
                    .preview_restore(&job, actor::scope().is_confined(), deadline, with_trial)
                    .await
            }
            Err(_) => None,
        };
        let mut preview = answer.unwrap_or_default();
        if preview.effects.is_none() && preview.obstacles.is_empty() {
            preview.remarks.push(
                "The host has not checked this plan, so it lists no files: plan again with fewer VMs, or upgrade its agent if that is older than 0.3.0."
                    .into(),
            );
        }
        preview
    }
}
