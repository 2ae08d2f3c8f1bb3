//! Describes the plan of a restore in text lines, for a dry run and for its job.

use outrider_api as api;
use outrider_proto::ids::VmKey;
use outrider_terminal::output::{bytes, millis};

/// The lines of an outline, each with its label. `vm` is the id of the VM whose point is restored.
pub fn outline_lines(
    outline: &api::RestoreOutline,
    vm: &str,
    vm_name: &str,
) -> Vec<(&'static str, String)> {
    if outline.intent == "rollback" {
        return rollback_lines(outline);
    }

    // A VM is replaced only under its own name, so only ids tell another VM from this one.
    let replaces_itself =
        vm.parse::<VmKey>().is_ok_and(|vm| vm.guid.to_string() == outline.replaces);
    let replaces_namesake = !outline.replaces.is_empty() && !replaces_itself;
    let shown = |id: &str| if replaces_namesake { id.to_owned() } else { format!("{vm_name:?}") };

    let mut lines = vec![("intent", intent(outline).to_owned()), ("guid", guid(outline))];

    if !outline.folder.is_empty() {
        lines.push(("folder", format!("{} gets the VM's definition", outline.folder)));
    }
    lines.extend(outline.disks.iter().map(|disk| ("disk", disk_place(disk))));
    lines.push(("network", network(outline)));

    match outline.cluster_role.as_str() {
        "keep" => lines.push(("role", "keeps the cluster role that it had, if any".to_owned())),
        "create" => lines.push(("role", "becomes a cluster role".to_owned())),
        _ => {}
    }
    if !outline.replaces.is_empty() {
        lines.push(("stops", replaced_vm(outline, &shown(&outline.replaces))));
        lines.push(("stores", stored_state(outline)));
    }

    lines.push(("power", if outline.starts { "is started" } else { "stays off" }.to_owned()));
    if !outline.continues.is_empty() {
        lines.push(("history", format!("continues that of VM {}", shown(&outline.continues))));
    } else if outline.intent != "test" {
        lines.push(("history", "begins its own".to_owned()));
    }
    lines
}

fn rollback_lines(outline: &api::RestoreOutline) -> Vec<(&'static str, String)> {
    let compared = if outline.quick { "what change tracking names" } else { "all data" };
    let power = if outline.starts { "is started" } else { "stays off" };

    let mut lines = vec![
        ("intent", "roll the disks back; the VM keeps its configuration".to_owned()),
        ("guid", outline.guid.clone()),
        ("compares", compared.to_owned()),
        ("stops", "the VM is turned off".to_owned()),
        ("stores", stored_state(outline)),
        ("power", power.to_owned()),
    ];
    let work = outline.estimate.map(|estimate| rollback_work(estimate, outline.starts));
    lines.extend(work.map(|work| ("expected", work)));
    lines
}

/// What becomes of the present state of the VM that is overwritten.
fn stored_state(outline: &api::RestoreOutline) -> String {
    let Some(plan) = outline.way_back else {
        let fate = if outline.keeps_replaced_disks { "stays in its files" } else { "is discarded" };
        return format!("nothing; the VM's present state {fate}");
    };

    let expected =
        plan.expected_bytes.map(|size| format!("about {} at its usual rate, ", bytes(size)));
    format!(
        "the VM's present state, as a {}way back: what has changed since its last backup, \
         {}at most {}",
        if plan.is_held { "held " } else { "" },
        expected.unwrap_or_default(),
        bytes(plan.max_bytes)
    )
}

/// What a rollback reads and writes, and how long that takes.
fn rollback_work(estimate: api::RollbackEstimate, starts: bool) -> String {
    let time = if starts { "the VM is off for" } else { "this takes" };

    format!(
        "reads about {}, writes about {} plus what has changed since the last backup; {time} \
         about {}",
        bytes(estimate.read_bytes),
        bytes(estimate.write_bytes),
        millis(estimate.downtime_ms)
    )
}

/// One disk, with its destination and its size.
fn disk_place(disk: &api::DiskPlace) -> String {
    let destination = if !disk.path.is_empty() {
        disk.path.clone()
    } else if !disk.folder.is_empty() {
        disk.folder.clone()
    } else {
        format!("a new folder on {}", disk.volume)
    };

    format!("{destination}: {}, takes up to {}", bytes(disk.size_bytes), bytes(disk.needed_bytes))
}

fn intent(outline: &api::RestoreOutline) -> &str {
    match outline.intent.as_str() {
        "replace" => "replace the VM",
        "recover" => "recover the lost VM",
        "copy" => "create a copy",
        "test" => "test the recovery point",
        other => other,
    }
}

fn guid(outline: &api::RestoreOutline) -> String {
    if outline.guid.is_empty() { "a new one".to_owned() } else { outline.guid.clone() }
}

fn network(outline: &api::RestoreOutline) -> String {
    if outline.disconnect {
        return "disconnected".to_owned();
    }

    let choices = outline.switches.iter().map(|(from, to)| format!("{from} to {to}"));
    let choices = Vec::from_iter(choices).join(", ");
    if choices.is_empty() { "as in the recovery point".to_owned() } else { choices }
}

fn replaced_vm(outline: &api::RestoreOutline, vm: &str) -> String {
    let disks = if outline.keeps_replaced_disks {
        "its disks are kept"
    } else {
        "its disks are deleted at the end"
    };

    format!("VM {vm} is turned off and removed with its checkpoints; {disks}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outline_names_the_place_of_each_disk_and_what_is_stopped() {
        let disk = |volume: &str, path: &str| api::DiskPlace {
            volume: volume.into(),
            path: path.into(),
            ..api::DiskPlace::default()
        };
        let outline = api::RestoreOutline {
            intent: "replace".into(),
            disks: vec![disk("V1", "V1/sql/os.vhdx"), disk("V2", "")],
            replaces: "old".into(),
            ..api::RestoreOutline::default()
        };

        let lines = outline_lines(&outline, "", "sql");

        let has_line = |label: &str, start: &str| {
            lines.iter().any(|(other, text)| *other == label && text.starts_with(start))
        };
        assert!(has_line("disk", "V1/sql/os.vhdx:"), "{lines:?}");
        assert!(has_line("disk", "a new folder on V2:"), "{lines:?}");
        assert!(has_line("stops", "VM old is turned off"), "{lines:?}");

        let replaces = "5d3c1f0a-7b1e-4c55-9a41-0e6f2b8d9c17".to_owned();
        let own_vm = format!("east/{replaces}");
        let outline = api::RestoreOutline { replaces, continues: own_vm.clone(), ..outline };
        let lines = outline_lines(&outline, &own_vm, "sql");
        assert_eq!(lines.iter().filter(|(_, text)| text.contains("VM \"sql\"")).count(), 2);
    }
}
