//! Recovery points as members and operators see them.

use outrider_api as api;
use outrider_control::protection::damage::harm;
use outrider_control::protection::flaws::{change_warning, doubts, finding_warning};
use outrider_control::wire;
use outrider_proto::ids::VmKey;
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::points::test_restores::{TestRestoreRecord, TestRestoreResult};
use outrider_state::workloads::Lineage;

use crate::api::operator::findings;
use crate::api::operator::targets::view::copies_of;

pub(crate) fn recovery_point(state: &State, point: &Point) -> api::RecoveryPoint {
    let remedies = harm(state, point).map(|(_, advice)| advice.remedies).unwrap_or_default();

    api::RecoveryPoint {
        remedies,
        doubts: doubts(state, point),
        scans: findings::view::scan_results(state, point, false),
        open_findings: state.findings_in(point).into_iter().filter(|own| own.is_open()).count(),
        mark: state.mark_of(point).map(findings::view::mark),
        ..(&self::point(state, point)).into()
    }
}

pub(crate) fn point(state: &State, point: &Point) -> rpc::Point {
    let (damage, api::Advice { text: remedy, .. }) = harm(state, point).unwrap_or_default();
    let last = state.test_restores.get(&point.vm).filter(|last| last.point == point.id);
    rpc::Point {
        proof: last.map(|last| proof(state, &point.vm, last)),
        verified: super::verification::of_point(state, point),
        copies: copies_of(state, point.id),
        missing_places: state.missing(&point.id),
        damage_unconfirmed: state.is_damage_unconfirmed(&point.id),
        verdict: Some(state.verdict(&point.id)).filter(|it| !it.is_empty()).map(Into::into),
        suspicion: state.suspicion(point).unwrap_or_default(),
        change_warning: change_warning(state, point).unwrap_or_default(),
        finding_warning: finding_warning(state, point).unwrap_or_default(),
        unassessed: state.is_unassessed(point),
        way_back_of: point.way_back.map(|mark| mark.restore.to_string()).unwrap_or_default(),
        damage,
        remedy,
        point_id: point.id.to_string(),
        vm: Some((&point.vm).into()),
        vm_name: point.vm_name.clone(),
        taken_of: point.taken_of.as_ref().map(ToString::to_string).unwrap_or_default(),
        lineage: state.workloads.lineage(point.origin()).map(Lineage::to_json).unwrap_or_default(),
        manifest_id: point.manifest.to_string(),
        job_id: point.job.to_string(),
        taken_unix_ms: point.taken_ms,
        committed_unix_ms: point.committed_ms,
        commit_number: point.number,
        log: point.log_entry().map(|it| it.to_json()).unwrap_or_default(),
        consistency: wire::consistency(point.consistency).into(),
        kind: wire::backup_kind(point.kind).into(),
        stats: Some(wire::stats(&point.stats)),
        reasons: point.reasons.to_vec(),
        omitted: omitted(point),
        disks_only: point.content.encode(&point.reasons).to_owned(),
        incarnation: point.incarnation.0,
        checkpoint_id: point.checkpoint.clone(),
        tracking_unproven: point.tracking_unproven,
        disks: point.disks.iter().map(wire::disk).collect(),
        excluded_disks: point.excluded_disks.iter().map(wire::disk).collect(),
        hosts: point.hosts.to_vec(),
        parent_point_id: point.parent.map(|p| p.to_string()).unwrap_or_default(),
    }
}

pub(crate) fn proof(state: &State, vm: &VmKey, proof: &TestRestoreRecord) -> rpc::Proof {
    let (result, why) = match &proof.result {
        TestRestoreResult::Passed => ("proven", ""),
        TestRestoreResult::Failed(why) => ("failed", why.as_str()),
        TestRestoreResult::Cancelled(by) => ("cancelled", by.as_str()),
    };
    rpc::Proof {
        job_id: proof.job.to_string(),
        point_id: proof.point.to_string(),
        result: result.to_owned(),
        why: why.to_owned(),
        began_unix_ms: proof.began_ms,
        ended_unix_ms: proof.ended_ms,
        disks_only: !proof.boot,
        proven_unix_ms: state.proven_test_ms(vm).unwrap_or_default(),
    }
}

fn omitted(point: &Point) -> Vec<rpc::OmittedDisk> {
    point.omitted_disks().iter().map(Into::into).collect()
}
