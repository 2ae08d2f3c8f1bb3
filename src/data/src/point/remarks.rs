//! What lists and details say about a recovery point beside its kind.

use outrider_api as api;
use outrider_postgres::LogEntry;
use outrider_terminal::output::{self, bytes};

use crate::warnings::damage_label;

/// The kind of the point, with the remarks that matter most.
pub(super) fn remarks(kind: &str, point: &api::RecoveryPoint) -> String {
    let has_doubt = |name: &str| point.doubts.iter().any(|doubt| doubt == name);

    let mut text = kind.to_owned();
    if !point.damage.is_empty() {
        text = format!("{}, {text}", damage_label(point).to_uppercase());
    }
    if !point.suspicion.is_empty() {
        text.insert_str(0, "SUSPECT, ");
    }
    if has_doubt("infected") {
        text.insert_str(0, "INFECTED, ");
    } else if has_doubt("marked-suspect") {
        text.insert_str(0, "MARKED SUSPECT, ");
    } else if has_doubt("follows-finding") {
        text.push_str(", follows a finding or a suspect mark");
    } else if point.mark.is_some() {
        text.push_str(", marked clean");
    } else if let Some(scan) = point.scans.last() {
        let is_complete = scan.unread_volumes == 0 && scan.unread_files == 0;
        text.push_str(if is_complete { ", scanned" } else { ", scanned in part" });
    }
    if !point.hold.is_empty() {
        text.push_str(if point.hold_is_lock { ", locked" } else { ", held" });
    }
    match LogEntry::from_json(&point.log) {
        Some(LogEntry::Base(base)) => {
            let from_ms = base.consistent_ms.saturating_add(999);
            text.push_str(&format!(", recovers from {}", output::time(from_ms)));
        }
        Some(LogEntry::Run(run)) => {
            let last = point.disks.first().map_or("", |file| &file.slot);
            text.push_str(&format!(", {} WAL files up to {last}", run.segments.len()));
        }
        _ => {}
    }
    if point.unassessed {
        text.push_str(", not yet checked for unusual change");
    } else if !point.change_warning.is_empty() {
        text.push_str(", follows an unusual change");
    }
    if point.tracking_unproven {
        text.push_str(", tracking unproven");
    }
    let left_out = point.stats.map_or(0, |stats| stats.excluded_bytes);
    if left_out > 0 {
        text.push_str(&format!(", {} left out", bytes(left_out)));
    }
    match point.excluded_disks.len() {
        0 => {}
        1 => text.push_str(", 1 disk excluded"),
        disks => text.push_str(&format!(", {disks} disks excluded")),
    }

    let (damaged, missing): (Vec<_>, Vec<_>) = point
        .omitted_disks
        .iter()
        .partition(|omitted| point.disks.iter().any(|disk| disk.slot == omitted.slot));
    for (disks, flaw) in [(missing, "missing"), (damaged, "with errors")] {
        match disks.len() {
            0 => {}
            1 => text.push_str(&format!(", 1 disk {flaw}")),
            count => text.push_str(&format!(", {count} disks {flaw}")),
        }
    }
    text
}
