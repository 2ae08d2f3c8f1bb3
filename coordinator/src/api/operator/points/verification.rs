//! Verifies recovery points, and records the results.

use outrider_api as api;
use outrider_proto::error_code::STORAGE_UNREACHABLE;
use outrider_proto::ids::JobId;
use outrider_proto::ids::PointId;
use outrider_proto::rpc;
use outrider_proto::status::{detailed, status};
use outrider_state::points::Point;
use outrider_state::points::verification::{VerificationLevel, VerificationResult};
use outrider_state::{Change, State};
use tonic::Status;

use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names};

/// Longest reason of a failure that is stored, characters.
const MAX_FAILURE_CHARS: usize = 500;

impl OperatorService {
    pub async fn record_verification(
        &self,
        point: &str,
        result: api::NewVerification,
    ) -> Result<api::Empty, Status> {
        let point = self.visible_point(point)?;
        let level = match result.level {
            api::StoredLevel::Presence => VerificationLevel::Presence,
            api::StoredLevel::Content => VerificationLevel::Content,
        };
        let check = VerificationResult {
            at_ms: self.now(),
            took_ms: result.took_ms,
            by: format!("operator/{}", self.caller.name),
            failure: result.failure.chars().take(MAX_FAILURE_CHARS).collect(),
        };

        self.verifying(JobId::random().to_string(), level.name()).record_read(point).await?;
        self.propose(Change::Verified { point, level, check }).await?;
        Ok(api::Empty {})
    }

    /// Starts or continues the verification of a point's content, for callers that cannot read
    /// storage themselves. The call that finds it complete records its result.
    pub async fn verify_point(
        &self,
        point: &str,
        request: api::VerifyPointRequest,
    ) -> Result<api::PointVerificationProgress, Status> {
        let now_ms = self.now();
        let started_unix_ms = Some(request.started_unix_ms).filter(|ms| *ms > 0).unwrap_or(now_ms);
        let point = self.visible_point(point)?;
        let point_id = point.to_string();

        // With the point in its id, no other verification can pass for this one.
        let id = format!("{point_id}-{started_unix_ms}");
        let operator = self.verifying(id.clone(), VerificationLevel::Content.name());
        operator.record_read(point).await?;

        let request =
            api::VerifyStorageRequest { id, point_id: point_id.clone(), ..Default::default() };
        let api::StorageVerification { nodes, damaged_points, .. } =
            operator.verify_storage(request).await?.verification;

        let absent =
            nodes.iter().find(|node| ["offline", "too old", "cut off"].contains(&&*node.state));
        if let Some(api::NodeVerification { node, state, .. }) = absent {
            return Err(unverified(
                format!("the recovery point is not verified: storage node {node} is {state}"),
                "Start it, or check its network, and verify again.",
            ));
        }

        let ended = nodes.iter().all(|node| node.state == "done");
        let mut failure = String::new();
        if ended {
            failure = match damaged_points.first() {
                Some(point) if point.damage_unconfirmed => {
                    let hint = "Start all storage nodes, and verify again.";
                    return Err(unverified(point.damage.clone(), hint));
                }
                Some(point) => format!("{}; {}", point.damage, point.remedy),
                None => self.missing_replicas(&point_id).await?,
            };
            let result = api::NewVerification {
                level: api::StoredLevel::Content,
                failure: failure.clone(),
                took_ms: now_ms.saturating_sub(started_unix_ms),
            };
            operator.record_verification(&point_id, result).await?;
        }

        Ok(api::PointVerificationProgress {
            started_unix_ms,
            read_bytes: nodes.iter().map(|node| node.bytes).sum(),
            total_bytes: nodes.iter().map(|node| node.total_bytes).sum(),
            ended,
            failure,
        })
    }

    /// Describes what the storage nodes lack of a point. Empty if it is durable.
    async fn missing_replicas(&self, point_id: &str) -> Result<String, Status> {
        let api::ReplicaCount { reachable, wanted, unreachable_nodes, .. } =
            self.count_replicas(point_id).await?;
        if let Some(node) = unreachable_nodes.first() {
            let message =
                format!("the recovery point is not verified: storage node {node} is unreachable");
            return Err(status(&STORAGE_UNREACHABLE, message));
        }

        if reachable >= self.read(|state| u32::from(state.storage.layout.min_durable)) {
            return Ok(String::new());
        }
        Ok(format!(
            "a part of it has {reachable} of {wanted} replicas; `outrider storage verify` repairs \
             what one node still has"
        ))
    }

    fn visible_point(&self, id: &str) -> Result<PointId, Status> {
        self.read_copy(|state| names::point(state, id, "").map(|point| point.id)).map_err(named)
    }
}

fn unverified(message: String, hint: &str) -> Status {
    let detail = rpc::ErrorDetail { message, hint: hint.to_owned(), ..Default::default() };

    detailed(&STORAGE_UNREACHABLE, detail)
}

/// The last result of a point at each level.
pub(crate) fn of_point(state: &State, point: &Point) -> Vec<rpc::Verification> {
    let checks = state.verifications.points.get(&point.id).into_iter().flatten();
    checks.map(|(level, check)| check.to_wire(*level)).collect()
}
