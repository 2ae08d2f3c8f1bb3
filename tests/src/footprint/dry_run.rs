//! Reads the output of `outrider restore --dry-run --json`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use outrider_footprint::{FileAction, Intent, Plan, PlannedDisk, RolePlan};
use serde_json::Value;

use super::{items, text};

/// The plan of each VM that has no obstacle, by the id of its recovery point.
pub(super) fn plans(dry_run: &Value, is_instant: bool) -> BTreeMap<String, Plan> {
    let whole_plan = &dry_run["plan"];
    let restores = items(&whole_plan["restores"]).chain([whole_plan]);

    restores
        .filter(|restore| {
            restore["outline"].is_object() && items(&restore["obstacles"]).count() == 0
        })
        .map(|restore| (text(&restore["point"]["point_id"]), plan(restore, is_instant)))
        .collect()
}

fn plan(restore: &Value, is_instant: bool) -> Plan {
    let outline = &restore["outline"];
    let effects = &restore["effects"];
    let optional_text = |value: &Value| Some(text(value)).filter(|text| !text.is_empty());

    let intent = match text(&outline["intent"]).as_str() {
        "replace" => Intent::Replace(text(&outline["replaces"])),
        "rollback" => Intent::RollBack(text(&outline["guid"])),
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
        is_converted: items(&effects["conversions"]).any(|line| is_about(line, disk)),
        is_instant,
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

/// A conversion names its disk by the slot, or on libvirt by its former file.
fn is_about(conversion: &Value, disk: &Value) -> bool {
    let stem = |value: &Value| PathBuf::from(text(value)).file_stem().map(ToOwned::to_owned);
    let changes_format =
        text(&conversion["to"]).ends_with(" file") && text(&conversion["from"]).contains(" file /");

    conversion["disk"] == disk["slot"]
        || changes_format && stem(&conversion["from"]) == stem(&disk["path"])
}

fn file_line(line: &Value) -> (PathBuf, FileAction) {
    let action = match text(&line["action"]).as_str() {
        "delete" => FileAction::Delete,
        "replace" => FileAction::Replace,
        "overwrite" => FileAction::Overwrite,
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
