//! What commands say about a recovery point before they use it.

use outrider_api as api;
use outrider_proto::rpc;
use outrider_terminal::output;

/// Names the flaws of a recovery point. The name of a VM never means a doubtful one, so the operator
/// has accepted them by its id. Reads of a damaged point fail only where they reach the lost data.
pub(crate) fn warn_of(point: Option<&api::RecoveryPoint>) {
    let Some(point) = point else { return };
    let api::RecoveryPoint { point_id, damage, remedy, suspicion, change_warning, .. } = point;

    for missing in &point.missing {
        output::note(missing);
    }
    if !damage.is_empty() {
        let label = damage_label(point);
        output::note(format!("recovery point {point_id} is {label}: {damage}; {remedy}"));
    }
    if !suspicion.is_empty() {
        output::note(format!("recovery point {point_id} is suspect: {suspicion}"));
    }
    for warning in [&point.finding_warning, change_warning] {
        if !warning.is_empty() {
            output::note(warning);
        }
    }
}

/// What to call a point that lacks data. It is damaged only if all storage nodes have answered.
pub(crate) fn damage_label(point: &api::RecoveryPoint) -> &'static str {
    if point.damage_unconfirmed { "unreadable" } else { "damaged" }
}

/// Says which recovery point a restore takes, and what is wrong with it.
pub(crate) fn announce(point: Option<&api::RecoveryPoint>) {
    // One recovery reads many runs of WAL files.
    if let Some(point) = point.filter(|point| !point.is_log()) {
        eprintln!("{}", using(point));
    }
    warn_of(point);
}

/// The same for a point that this machine reads.
pub(crate) fn announce_access(access: &rpc::ReadAccessReply) {
    announce(access.point.as_ref().map(Into::into).as_ref());
}

/// The line that names a recovery point, its VM and its time.
pub(crate) fn using(point: &api::RecoveryPoint) -> String {
    format!(
        "using recovery point {} of {:?} ({}), taken {}",
        point.point_id,
        point.vm_name,
        output::plain(&point.vm),
        output::time(point.taken_unix_ms)
    )
}
