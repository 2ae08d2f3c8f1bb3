//! The signed report on verifications and measured restore times.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrider_api as api;
use outrider_process::runtime::blocking;
use outrider_proto::ids::{GroupId, VmKey};
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::points::verification::VerificationResult;
use tonic::Status;

use crate::api::operator::{OperatorService, group_named, no_keys};

impl OperatorService {
    pub async fn verification_report(
        &self,
        query: api::VerificationReportQuery,
    ) -> Result<api::SignedReport, Status> {
        let keys = self.leader.keys().ok_or_else(no_keys)?;
        let state = self.read(State::clone);
        let group = match query.group.as_str() {
            "" => None,
            name => Some(group_named(&state, name)?),
        };
        let fabric = self.leader.settings().fabric.to_string();
        let now_ms = self.now();

        // This takes long in a large fabric.
        let making = blocking::spawn(move || {
            let report = report(&state, group, fabric, now_ms);
            (serde_json::to_value(&report), report)
        });
        let (json, report) = making.await.map_err(|error| Status::internal(error.to_string()))?;
        let json = json.map_err(|error| Status::internal(error.to_string()))?;

        let (signed_text, signature) = keys.sign_report(&json);
        Ok(api::SignedReport {
            report,
            signed_text,
            signature: BASE64_STANDARD.encode(signature),
            key: BASE64_STANDARD.encode(keys.ticket_public()),
        })
    }
}

fn add_restore(times: &mut api::RestoreTimes, restore: Option<&VerificationResult>) {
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
) -> api::VerificationReport {
    let with_points = state.points.values().map(|point| &point.vm);
    let mut keys: BTreeSet<&VmKey> = with_points.collect();
    keys.retain(|key| !state.vms.contains_key(*key) && !state.workloads.is_branch(key));
    keys.extend(state.listed().map(|(key, _)| key));
    let (mut vms, mut total) = (Vec::new(), api::RestoreTimes::default());
    let mut groups: BTreeMap<String, api::RestoreTimes> = BTreeMap::new();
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
        vms.push(api::VerifiedVm {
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
    api::VerificationReport { format: 1, fabric, made_unix_ms, group, vms, groups, total }
}

/// For each level, the last result among these points.
fn last_checks(state: &State, points: &[&Point]) -> BTreeMap<String, api::PointVerification> {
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
            api::PointVerification { point_id, taken_unix_ms: point.taken_ms, result },
        );
    }
    last
}
