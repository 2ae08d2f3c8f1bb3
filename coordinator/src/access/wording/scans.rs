//! The words for scans and their rules.

use outrider_state::State;
use outrider_state::scans::{NewScan, ScanChange, rules};

use super::{Wording, names};

pub(super) fn scan(state: &State, change: &ScanChange) -> Wording {
    match change {
        ScanChange::StoreRules { name, .. } => ("store scan rules", name.clone()),
        ScanChange::RemoveRules { name } => ("remove scan rules", name.clone()),
        ScanChange::Start(new) => ("scan", subject(state, new)),
        ScanChange::Cancel { scan, .. } => ("cancel job", names::job(state, *scan)),
        ScanChange::Fail { scan, .. } => ("end scan", names::job(state, *scan)),
        ScanChange::Advance(_) => ("advance scans", String::new()),
    }
}

fn subject(state: &State, new: &NewScan) -> String {
    let point_count: usize = new.vms.iter().map(|(_, points)| points.len()).sum();

    let points = match new.vms.as_slice() {
        [(_, points)] if new.group.is_empty() && point_count == 1 => {
            names::point(state, &points[0])
        }
        [(vm, _)] if new.group.is_empty() => {
            format!("{} ({point_count} recovery points)", names::vm(state, vm))
        }
        _ => format!("group {} ({point_count} recovery points)", new.group),
    };
    format!("{points} with {}", rules::combined(&new.rule_sets).name)
}
