//! Records verifications of recovery points, and signs the report about them.

use std::collections::{BTreeMap, BTreeSet};

use outrider_api::verification::{PointVerification, RestoreTimes, VerificationReport, VerifiedVm};
use outrider_process::runtime::blocking;
use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::rpc;
use outrider_state::points::Point;
use outrider_state::points::verification::{VerificationLevel, VerificationResult};
use outrider_state::{Change, State};
use tonic::Status;

use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names, no_keys};

/// Longest reason of a failure that is stored, characters.
const MAX_FAILURE_CHARS: usize = 500;

impl OperatorService {
    pub async fn record_verification(
        &self,
        r: rpc::RecordVerificationRequest,
    ) -> Result<rpc::RecordVerificationReply, Status> {
        let level = [VerificationLevel::Presence, VerificationLevel::Content]
            .into_iter()
            .find(|l| l.name() == r.level);
        let level = level.ok_or_else(|| {
            Status::invalid_argument("operators record the levels presence and content only")
        })?;
        let point = self.read(|state| names::point(state, &r.point_id, "").map(|point| point.id));
        let check = VerificationResult {
            at_ms: self.leader.member().clock().unix_millis(),
            took_ms: r.took_ms,
            by: format!("operator/{}", self.caller.name),
            failure: r.failure.chars().take(MAX_FAILURE_CHARS).collect(),
        };
        self.propose(Change::Verified { point: point.map_err(named)?, level, check }).await?;
        Ok(rpc::RecordVerificationReply {})
    }

    pub async fn verification_report(
        &self,
        request: rpc::VerificationReportRequest,
    ) -> Result<rpc::SignedReport, Status> {
        let keys = self.leader.keys().ok_or_else(no_keys)?;
        let state = self.read(State::clone);
        let group = match request.group.as_str() {
            "" => None,
            name => Some(names::group(&state, name).map_err(named)?),
        };
        let (fabric, now_ms) = (self.leader.settings().fabric.to_string(), self.now());
        // This takes long in a large fabric.
        let made =
            blocking::spawn(move || serde_json::to_value(report(&state, group, fabric, now_ms)));
        let report = made.await.map_err(|error| Status::internal(error.to_string()))?;
        let (report, signature) =
            keys.sign_report(&report.map_err(|error| Status::internal(error.to_string()))?);
        Ok(rpc::SignedReport { report, signature, public_key: keys.ticket_public() })
    }
}

/// The last result of a point at each level.
pub(crate) fn of_point(state: &State, point: &Point) -> Vec<rpc::Verification> {
    let checks = state.verifications.points.get(&point.id).into_iter().flatten();
    checks.map(|(level, check)| check.to_wire(*level)).collect()
}

fn add_restore(times: &mut RestoreTimes, restore: Option<&VerificationResult>) {
    times.vms += 1;
    if let Some(restore) = restore {
        times.measured += 1;
        times.sum_ms = times.sum_ms.saturating_add(restore.took_ms);
        times.longest_ms = times.longest_ms.max(restore.took_ms);
    }
}

/// Describes the VMs of a group, or all VMs that have a group or a recovery point.
fn report(
    state: &State,
    only: Option<GroupId>,
    fabric: String,
    made_unix_ms: u64,
) -> VerificationReport {
    let with_points = state.points.values().map(|point| &point.vm);
    let mut keys: BTreeSet<&VmKey> = with_points.collect();
    keys.retain(|key| !state.vms.contains_key(*key) && !state.workloads.is_branch(key));
    keys.extend(state.listed().map(|(key, _)| key));
    let (mut vms, mut total) = (Vec::new(), RestoreTimes::default());
    let mut groups: BTreeMap<String, RestoreTimes> = BTreeMap::new();
    for key in keys {
        let (id, group) = state.group_of(key).map(|(id, group)| (id, group.name.as_str())).unzip();
        let history = state.history(key);
        if only.is_some() && only != id || group.is_none() && history.is_empty() {
            continue;
        }
        let restore = state.verifications.restores.get(key);
        add_restore(&mut total, restore);
        if let Some(group) = group {
            add_restore(groups.entry(group.to_owned()).or_default(), restore);
        }
        let newest = history.last();
        let name = state.vms.get(key).map(|vm| &vm.name).or(newest.map(|point| &point.vm_name));
        vms.push(VerifiedVm {
            vm: key.to_string(),
            name: name.cloned(),
            group: group.map(str::to_owned),
            points: history.len(),
            damaged_points: history.iter().filter(|point| state.missing(&point.id) > 0).count(),
            newest_point_id: newest.map(|point| point.id.to_string()),
            verified: last_checks(state, &history),
            restore_ms: restore.map(|check| check.took_ms),
            restored_unix_ms: restore.map(|check| check.at_ms),
        });
    }
    vms.sort_by(|a, b| a.name.cmp(&b.name));
    let group = only.and_then(|id| state.groups.get(&id)).map(|group| group.name.clone());
    VerificationReport { format: 1, fabric, made_unix_ms, group, vms, groups, total }
}

/// For each level, the last result among these points.
fn last_checks(state: &State, points: &[&Point]) -> BTreeMap<String, PointVerification> {
    let mut all = Vec::new();
    for point in points {
        let checks = state.verifications.points.get(&point.id).into_iter().flatten();
        all.extend(checks.map(|(level, check)| (*level, check, *point)));
    }
    all.sort_by_key(|(_, check, _)| check.at_ms);
    let mut last = BTreeMap::new();
    for (level, check, point) in all {
        let (point_id, result) = (point.id.to_string(), (&check.to_wire(level)).into());
        last.insert(
            level.name().to_owned(),
            PointVerification { point_id, taken_unix_ms: point.taken_ms, result },
        );
    }
    last
}
