//! Formats groups, their members and their runs as tables and JSON.

use std::collections::HashMap;
use std::time::Duration;

use outrider_api as api;
use outrider_proto::quantity::{duration_words, rate_words};
use outrider_terminal::output;
use serde::Serialize;

/// Maximum number of runs in a printed preview; JSON has all that the coordinator lists.
const MAX_PRINTED_RUNS: usize = 40;

/// What a command prints about a change of a group.
#[derive(Serialize)]
struct GroupOutput<'a> {
    group: &'a api::Group,
    moved: &'a [api::GroupMove],
    copy_loss: Option<&'a api::CopyLoss>,
    #[serde(skip_serializing_if = "Option::is_none")]
    changed: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    runs: Option<&'a [api::PlannedRun]>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_more_runs: bool,
    #[serde(flatten)]
    effect: &'a api::RetentionEffect,
}

impl<'a> GroupOutput<'a> {
    fn new(
        group: &'a api::Group,
        copy_loss: Option<&'a api::CopyLoss>,
        effect: &'a api::GroupChangeEffect,
    ) -> Self {
        let api::GroupChangeEffect { moves, retention, .. } = effect;

        Self {
            group,
            moved: moves,
            copy_loss,
            changed: None,
            runs: None,
            has_more_runs: false,
            effect: retention,
        }
    }
}

pub(super) fn saved(saved: &api::SavedGroup, json: bool) {
    changed(&saved.group.group, saved.copy_loss.as_ref(), &saved.effect, json);
}

/// Shows the changed group, and the VMs that moved to another group as a result.
pub(super) fn changed(
    group: &api::Group,
    copy_loss: Option<&api::CopyLoss>,
    effect: &api::GroupChangeEffect,
    json: bool,
) {
    if json {
        let changed = Some(!effect.unchanged);
        let result = GroupOutput { changed, ..GroupOutput::new(group, copy_loss, effect) };
        return output::result(true, &result);
    }

    println!("{}  {}", group.group_id, group.name);
    for vm in effect.moves.iter().filter(|vm| !vm.from.is_empty()) {
        eprintln!("{}", moved(vm));
    }
    super::effect::print(&effect.retention);
}

/// Shows the schedule with its time zone, and the next run.
pub(super) fn runs(group: &api::Group) {
    let next = match (group.paused_by.as_str(), group.next_run_unix_ms) {
        ("", 0) => String::new(),
        ("", next_ms) => format!("; its next run is at {}", output::time(next_ms)),
        (by, _) => format!(", but {by} has paused it"),
    };
    eprintln!("it runs {}{next}", schedule(group));
}

pub(super) fn planned_deletion(plan: &api::DeletedGroup, json: bool) {
    if json {
        let result = GroupOutput::new(&plan.group.group, plan.copy_loss.as_ref(), &plan.effect);
        return output::result(true, &result);
    }

    for vm in &plan.effect.moves {
        match vm.to.as_str() {
            "" => println!("{:?} would be in no group", vm.name),
            to => println!("{:?} would move to group {to:?}", vm.name),
        }
    }
    eprintln!("nothing was changed; its VMs have {} recovery points", plan.points_kept);
}

pub(super) fn list(groups: &[api::Group]) {
    let rows = groups.iter().map(|g| {
        let next = match g.paused_by.as_str() {
            "" => output::time(g.next_run_unix_ms),
            by => format!("paused by {by}"),
        };
        [
            g.name.clone(),
            g.workloads.len().to_string(),
            output::or_dash(&patterns(g)),
            schedule(g),
            next,
            g.skipped_runs.to_string(),
            g.group_id.clone(),
        ]
    });
    let headers = ["group", "vms", "match", "runs", "next run", "skipped", "id"];
    output::right(output::table(headers, rows.collect()), &[1, 5]).print();
}

/// The patterns that choose the group's VMs, in addition to names.
fn patterns(g: &api::Group) -> String {
    let parts = [
        ("", &g.name_patterns),
        ("on ", &g.host_patterns),
        ("in ", &g.cluster_patterns),
        ("with label ", &g.label_patterns),
        ("in folder ", &g.folder_patterns),
        ("in cluster group ", &g.cluster_group_patterns),
        ("not ", &g.except_patterns),
        ("not with label ", &g.except_label_patterns),
    ];
    let parts = parts.into_iter().filter(|(_, patterns)| !patterns.is_empty());
    let parts: Vec<_> =
        parts.map(|(what, patterns)| format!("{what}{}", patterns.join(", "))).collect();
    parts.join("; ")
}

/// Describes in words when a group runs.
fn schedule(g: &api::Group) -> String {
    let Some(schedule) = &g.schedule else {
        return match g.policy.every_ms {
            0 => "when asked".to_owned(),
            ms => format!("every {}", humantime::format_duration(Duration::from_millis(ms))),
        };
    };
    let mut text = format!("{} ({})", schedule.rules.join("; "), schedule.zone);
    if !schedule.hours.is_empty() {
        text.push_str(&format!(", only {}", schedule.hours.join("; ")));
    }
    if !schedule.first_full_hours.is_empty() {
        text.push_str(&format!(", first full {}", schedule.first_full_hours.join("; ")));
    }
    if schedule.stop_at_end {
        text.push_str(", stopped when the window closes");
    }
    if !schedule.blackouts.is_empty() {
        text.push_str(&format!(", not {}", schedule.blackouts.join(", ")));
    }
    text
}

/// Describes in a sentence how a VM changes its group.
fn moved(m: &api::GroupMove) -> String {
    match (m.from.as_str(), m.to.as_str()) {
        ("", to) => format!("{} comes into group {to:?}", m.name),
        (from, "") => format!(
            "{} leaves group {from:?} and joins no other, so its scheduled backups stop",
            m.name
        ),
        (from, to) => format!("{} leaves group {from:?} for {to:?}", m.name),
    }
}

/// Says what a change needs that its dry run did not.
pub(super) fn needs(consents: &[api::Consent]) {
    for consent in consents {
        output::note(match consent {
            api::Consent::ReduceProtection => "this change needs --reduce-protection",
            api::Consent::LongLock => "this change needs --long-lock",
            api::Consent::SecondOperator => "a second operator has to agree to this retention",
        });
    }
}

pub(super) fn preview_as_json(preview: &api::GroupPreview) {
    let result =
        GroupOutput::new(&preview.group.group, preview.copy_loss.as_ref(), &preview.effect);

    let has_more_runs = preview.has_more_runs;
    output::result(true, &GroupOutput { runs: Some(&preview.runs), has_more_runs, ..result });
}

pub(super) fn preview(preview: &api::GroupPreview, vms: &[api::Vm]) {
    let api::GroupPreview { effect, runs, .. } = preview;
    let group = &preview.group.group;

    let vms_by_key: HashMap<_, _> = vms.iter().map(|vm| (&vm.vm, vm)).collect();
    let former_groups: HashMap<_, _> = effect.moves.iter().map(|it| (&it.vm, &it.from)).collect();
    let members = group.workloads.iter().map(|key| {
        let vm = vms_by_key.get(key);
        [
            vm.map(|vm| vm.name.clone()).unwrap_or_default(),
            vm.map(|vm| output::or_dash(&vm.host)).unwrap_or_default(),
            former_groups.get(key).map_or_else(|| "-".to_owned(), |from| output::or_dash(from)),
            key.clone(),
        ]
    });
    match group.workloads.len() {
        0 => println!("no VM matches now, except any that an earlier group has (see --order)"),
        count => {
            println!("{count} {}\n", if count == 1 { "VM" } else { "VMs" });
            output::table(["vm", "host", "leaves group", "id"], members.collect()).print();
        }
    }
    for api::GroupOverlap { group, vm_count, .. } in &preview.overlaps {
        println!("matching VMs that stay in group {group:?}, which comes first: {vm_count}");
    }
    for moved in effect.moves.iter().filter(|moved| moved.to != group.name) {
        println!("{}", self::moved(moved));
    }
    super::effect::print(&effect.retention);
    if !group.remarks.is_empty() {
        println!("\nremarks: {}", group.remarks);
    }
    if !group.own_policies.is_empty() {
        let own = |vm: &&api::Vm| group.own_policies.iter().any(|own| own.vm == vm.vm);
        let names: Vec<_> = vms.iter().filter(own).map(|vm| vm.name.as_str()).collect();
        println!("\nwith a policy of their own: {}", names.join(", "));
    }
    if group.lock_for_ms > 0 {
        let time = duration_words(Duration::from_millis(group.lock_for_ms));
        println!("\nnew recovery points are locked for {time}");
    }
    if group.policy.bandwidth_limit > 0 {
        println!("\nits backups share at most {}", rate_words(group.policy.bandwidth_limit));
    }
    if !group.objectives.is_empty() {
        println!("\nobjectives: {}", group.objectives.describe().join(", "));
    }
    if !group.scan_rules.is_empty() {
        println!("\nnew recovery points are scanned with: {}", group.scan_rules.join(", "));
    }
    if group.own_keys {
        println!("\nencrypted with keys of its own");
    }
    println!("\nruns: {}", schedule(group));
    for run in runs.iter().take(MAX_PRINTED_RUNS) {
        println!("  {}  {}", output::time(run.at_unix_ms), run.kind);
    }
    if preview.has_more_runs {
        println!("  ... more than {0} in all; --json lists the first {0}", runs.len());
    } else if runs.len() > MAX_PRINTED_RUNS {
        println!("  ... {} in all; --json lists them", runs.len());
    }
    if !group.paused_by.is_empty() {
        println!("  none: paused by {}", group.paused_by);
    }
}
