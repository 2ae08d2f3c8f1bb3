//! What commands say about a recovery point before they use it.

use outrider_proto::model::vm_key;
use outrider_proto::rpc;
use outrider_terminal::output;

/// Names the flaws of a recovery point. The name of a VM never means a doubtful one, so the operator
/// has accepted them by its id. Reads of a damaged point fail only where they reach the lost data.
pub(crate) fn warn_of(point: Option<&rpc::Point>) {
    for missing in point.into_iter().flat_map(outrider_api::text::missing_disks) {
        output::note(missing);
    }
    if let Some(point) = point.filter(|point| !point.damage.is_empty()) {
        let rpc::Point { point_id, damage, remedy, .. } = point;
        let label = damage_label(point);
        output::note(format!("recovery point {point_id} is {label}: {damage}; {remedy}"));
    }
    if let Some(point) = point.filter(|point| !point.suspicion.is_empty()) {
        output::note(format!("recovery point {} is suspect: {}", point.point_id, point.suspicion));
    }
    if let Some(point) = point.filter(|point| !point.change_warning.is_empty()) {
        output::note(&point.change_warning);
    }
}

/// What to call a point that lacks data. It is damaged only if all storage nodes have answered.
pub(crate) fn damage_label(point: &rpc::Point) -> &'static str {
    if point.damage_unconfirmed { "unreadable" } else { "damaged" }
}

/// Says which recovery point a restore takes, and what is wrong with it.
pub(crate) fn announce(point: Option<&rpc::Point>) {
    // One recovery reads many runs of WAL files.
    let is_log = |it: &rpc::Point| vm_key("Point", it.vm.as_ref()).is_ok_and(|vm| vm.is_log());
    if let Some(point) = point.filter(|it| !is_log(it)) {
        eprintln!("{}", using(point));
    }
    warn_of(point);
}

/// The line that names a recovery point, its VM and its time.
pub(crate) fn using(point: &rpc::Point) -> String {
    let vm = vm_key("Point", point.vm.as_ref());
    format!(
        "using recovery point {} of {:?} ({}), taken {}",
        point.point_id,
        point.vm_name,
        vm.map(|vm| output::plain(&vm.to_string()).into_owned()).unwrap_or_default(),
        output::time(point.taken_unix_ms)
    )
}
