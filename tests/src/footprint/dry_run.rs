//! Reads the output of `outrider restore --dry-run --json`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use outrider_footprint::{FileAction, Intent, Plan, PlannedDisk, RolePlan};
use serde_json::Value;

use super::{items, text};

/// The plan of each VM that has no obstacle, by the id of its recovery point.
pub(super) fn plans(dry_run: &Value) -> BTreeMap<String, Plan> {
    let whole_plan = &dry_run["plan"];
    let restores = items(&whole_plan["restores"]).chain([whole_plan]);

    restores
        .filter(|restore| {
            restore["outline"].is_object() && items(&restore["obstacles"]).count() == 0
        })
        .map(|restore| (text(&restore["point"]["point_id"]), plan(restore)))
        .collect()
}

fn plan(restore: &Value) -> Plan {
    let outline = &restore["outline"];
    let effects = &restore["effects"];
    let optional_text = |value: &Value| Some(text(value)).filter(|text| !text.is_empty());

    let intent = match text(&outline["intent"]).as_str() {
        "replace" => Intent::Replace(text(&outline["replaces"])),
        "recover" => Intent::Recover,
        "copy" => Intent::Copy,
        other => panic!("the oracle has no rules for the intent {other:?}"),
    };
    let role = match text(&outline["cluster_role"]).as_str() {
        "keep" => RolePlan::Keep,
        "create" => RolePlan::Create,
        _ => RolePlan::None,
    };

    let disks = items(&outline["disks"]).map(|disk| PlannedDisk {
        path: text(&disk["path"]).into(),
        has_chosen_folder: !text(&disk["folder"]).is_empty(),
        is_converted: items(&effects["conversions"]).any(|line| line["disk"] == disk["slot"]),
    });

    Plan {
        intent,
        name: text(&restore["name"]),
        guid: optional_text(&outline["guid"]),
        host: text(&restore["host"]),
        folder: optional_text(&outline["folder"]).map(PathBuf::from),
        disks: disks.collect(),
        role,
        starts: outline["starts"] == true,
        prevents_start: items(&effects["missing"]).any(|line| line["prevents_start"] == true),
        files: items(&effects["files"]).map(file_line).collect(),
        warnings: warnings(restore),
    }
}

fn file_line(line: &Value) -> (PathBuf, FileAction) {
    let action = match text(&line["action"]).as_str() {
        "delete" => FileAction::Delete,
        "replace" => FileAction::Replace,
        "keep" => FileAction::Keep,
        other => panic!("the oracle has no rules for the action {other:?}"),
    };
    (text(&line["path"]).into(), action)
}

fn warnings(restore: &Value) -> Vec<String> {
    let outline = &restore["outline"];
    let mut warnings: Vec<String> = items(&restore["warnings"]).map(text).collect();

    if outline["intent"] == "copy" {
        warnings.extend(items(&restore["remarks"]).map(text));
    }
    for line in items(&restore["effects"]["missing"]) {
        warnings.push(["kind", "name", "remedy"].map(|key| text(&line[key])).join(" "));
    }

    let maps_switches = outline["switches"].as_object().is_some_and(|map| !map.is_empty());
    if outline["disconnect"] == true || maps_switches {
        warnings.push("its adapters get another switch, or none".into());
    }
    warnings
}
