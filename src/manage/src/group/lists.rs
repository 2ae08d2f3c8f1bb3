//! Checks the entries that an edit drops from the lists of a group.

use outrider_api as api;
use outrider_settings::value::period;
use outrider_terminal::CommandError;
use outrider_terminal::output::ListEdit;

/// The options that accept dropped entries.
#[derive(Debug, Clone, Copy)]
pub(super) struct Consent {
    pub(super) replace: bool,
    pub(super) reduce_protection: bool,
}

/// `new` is the group as the coordinators preview it, so both are in the stored spelling.
pub(super) fn accept_dropped(
    old: &api::Group,
    new: &api::Group,
    consent: Consent,
) -> Result<(), CommandError> {
    // A dropped pattern leaves VMs unprotected, now or later, and one option accepts both.
    for ((option, old), (_, new)) in patterns(old).into_iter().zip(patterns(new)) {
        ListEdit { option, old, new, kind: |pattern| pattern }
            .accept("--reduce-protection", consent.reduce_protection)?;
    }

    ListEdit {
        option: "--scan-with",
        old: &old.scan_rules,
        new: &new.scan_rules,
        kind: |name| name,
    }
    .accept("--replace", consent.replace)?;

    let old_schedule = old.schedule.clone().unwrap_or_default();
    let new_schedule = new.schedule.clone().unwrap_or_default();
    let (old_rules, new_rules) = (rules(old), rules(new));
    let edit = |option, old, new, kind| ListEdit { option, old, new, kind };

    let mut edits = vec![
        edit("--except", &old.except_patterns, &new.except_patterns, |it| it),
        edit("--except-label", &old.except_label_patterns, &new.except_label_patterns, |it| it),
        edit("--blackout", &old_schedule.blackouts, &new_schedule.blackouts, |it| it),
        edit("--backup-window", &old_schedule.hours, &new_schedule.hours, |_| ""),
        edit(
            "--first-full-window",
            &old_schedule.first_full_hours,
            &new_schedule.first_full_hours,
            |_| "",
        ),
    ];
    // One interval in the place of another is a change of a value.
    if old.schedule.is_some() || new.schedule.is_some() {
        edits.push(edit("--schedule or --every", &old_rules, &new_rules, kind_of_rule));
    }
    edits.into_iter().try_for_each(|edit| edit.accept("--replace", consent.replace))
}

fn patterns(group: &api::Group) -> [(&'static str, &[String]); 6] {
    [
        ("--match", &group.name_patterns),
        ("--host", &group.host_patterns),
        ("--cluster", &group.cluster_patterns),
        ("--label", &group.label_patterns),
        ("--folder", &group.folder_patterns),
        ("--cluster-group", &group.cluster_group_patterns),
    ]
}

/// A rule for full backups does not stand in for that of the regular ones.
fn kind_of_rule(rule: &str) -> &str {
    if rule.starts_with("full") { "full" } else { "" }
}

/// The rules of the group's calendar, or its interval as a rule.
fn rules(group: &api::Group) -> Vec<String> {
    if let Some(schedule) = &group.schedule {
        return schedule.rules.clone();
    }

    match group.policy.every_ms {
        0 => Vec::new(),
        every_ms => vec![format!("every {}", period(every_ms))],
    }
}
