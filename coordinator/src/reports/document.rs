//! The protection report as an HTML document that needs no other file.

use std::collections::BTreeSet;

use jiff::Timestamp;
use maud::{DOCTYPE, Html, html};
use outrider_api::{
    AuditEntry, NOT_RECORDED, ProtectionGap, ProtectionReport, ReportedPolicy, ReportedRestore,
    ReportedThreat, VmProtection, text,
};
use outrider_proto::workload::{Objective, WorkloadKind};
use outrider_settings::value::period;

pub const MEDIA_TYPE: &str = "text/html; charset=utf-8";
const MAX_SUMMARY_ITEMS: usize = 10;
const EVENTS_TITLE: &str = "Other events";
const STYLE: &str = "body{font:14px/1.4 system-ui,sans-serif;margin:2em}table{border-collapse:collapse;width:100%}\
th,td{border-bottom:1px solid #ccc;padding:.3em .6em;text-align:left;vertical-align:top;white-space:pre-line}\
tr{break-inside:avoid}@page{size:landscape}";

pub fn file_name(report: &ProtectionReport) -> String {
    format!(
        "outrider-report-{:.10}-to-{:.10}.html",
        time(report.from_unix_ms),
        time(report.to_unix_ms.saturating_sub(1))
    )
}

/// The result in one sentence.
fn verdict(report: &ProtectionReport) -> String {
    let ProtectionReport { scheduled, throughout, since_first_backup: newer, .. } = *report;
    let share = |count| format!("{count} of {scheduled} scheduled workloads");
    match (scheduled.saturating_sub(throughout + newer), report.missed_objectives) {
        _ if report.threatened > 0 => {
            let ProtectionReport { threatened, total, .. } = report;
            let with_gaps = report.vms.iter().filter(|vm| !vm.gaps.is_empty()).count();
            let gaps =
                if with_gaps > 0 { format!(", and {with_gaps} had gaps") } else { String::new() };
            format!(
                "Not fully protected: {threatened} of {total} workloads had an unusual change or \
                 a finding{gaps}."
            )
        }
        _ if scheduled == 0 && report.vms.iter().any(|vm| vm.awaits_first_run) => {
            "No gaps, but no workload has had its first run yet.".to_owned()
        }
        _ if scheduled == 0 => "Not protected: no workload was on a schedule.".to_owned(),
        (gaps @ 1.., _) => format!("Not fully protected: {} had gaps.", share(gaps)),
        (_, missed @ 1..) => format!("No gaps, but {missed} missed a recovery objective."),
        _ if newer > 0 => {
            format!("No gaps. Protection began during this period for {}.", share(newer))
        }
        _ => format!("Protected throughout: {}.", share(throughout)),
    }
}

/// All that an auditor has to look at, one line each.
fn exceptions(report: &ProtectionReport) -> Vec<String> {
    let mut all = Vec::new();
    for vm in &report.vms {
        all.extend(vm.threats.iter().map(|found| format!("{}: {}", label(vm), threat(found))));
    }
    if report.from_unix_ms > report.asked_from_unix_ms {
        all.push(format!(
            "The history before {} UTC was no longer kept",
            time(report.from_unix_ms)
        ));
    }
    let unknown = |ms| format!("Conditions were not recorded before {} UTC", time(ms));
    all.extend(report.recorded_from_unix_ms.map(unknown));
    for failed in report.restores.iter().filter(|restore| restore.failure.is_some()) {
        let [ended, name, kind, ..] = restore(failed);
        all.push(format!("{name}: a {kind} failed at {ended} UTC"));
    }
    for vm in &report.vms {
        let mut add = |what: String| all.push(format!("{}: {what}", label(vm)));
        for gap in vm.gaps.iter().filter(|gap| gap.cause != NOT_RECORDED) {
            add(format!("{} {}", cause(gap), during(gap)));
        }
        for gap in &vm.missed_objectives {
            add(format!("missed its {} objective {}", gap.cause, during(gap)));
        }
        for target in &vm.stopped_copies {
            add(format!("no longer copied to off-site target {target}"));
        }
        if vm.throughout.is_none() && !vm.awaits_first_run {
            add("not on a schedule".to_owned());
        }
    }
    all
}

/// What was noticed and when, and how it has ended.
pub fn threat(threat: &ReportedThreat) -> String {
    let ReportedThreat { detail, outcome, reason, .. } = threat;
    let name = threat_name(threat);
    let detail = if detail.is_empty() { String::new() } else { format!(" ({detail})") };
    let (noticed, began) = (time(threat.noticed_unix_ms), time(threat.began_unix_ms));

    let end = match threat.ended_unix_ms.map(time) {
        None => "still open".to_owned(),
        Some(ended) if outcome == "expected" => format!("accepted as expected at {ended} UTC"),
        Some(ended) if outcome == "repaired" => format!("out of the VM's data since {ended} UTC"),
        Some(ended) if reason.is_empty() => format!("{outcome} at {ended} UTC"),
        Some(ended) => format!("{outcome} at {ended} UTC: {reason}"),
    };
    format!("{name}{detail} at {noticed} UTC, from the recovery point of {began} UTC on; {end}")
}

fn threat_name(threat: &ReportedThreat) -> &str {
    match threat.kind.as_str() {
        "unusual-change" => "unusual change",
        "marked" => "marked as suspect",
        other => other,
    }
}

/// Routine work, one line each. What it has cost is among the exceptions.
fn events(report: &ProtectionReport) -> Vec<String> {
    let outages =
        report.outages.iter().map(|outage| format!("No coordinator ran {}", during(outage)));
    let mut lines = Vec::from_iter(outages);
    for vm in &report.vms {
        for event in &vm.events {
            lines.push(format!("{}: {} {}", label(vm), cause(event), during(event)));
        }
    }
    lines
}

fn during(gap: &ProtectionGap) -> String {
    let length = duration(gap.to_unix_ms.saturating_sub(gap.from_unix_ms));
    format!("from {} to {} UTC ({length})", time(gap.from_unix_ms), time(gap.to_unix_ms))
}

fn cause(gap: &ProtectionGap) -> &str {
    text::condition(if gap.cause.is_empty() { "late" } else { &gap.cause })
}

fn totals(report: &ProtectionReport) -> String {
    let ProtectionReport { total, scheduled, proven, .. } = report;
    format!("Workloads: {total}; on a schedule: {scheduled}, with a proven restore: {proven}.")
}

/// The verdict, and the first exceptions and events, for a mail or a terminal.
pub fn summary(report: &ProtectionReport) -> Vec<String> {
    let mut lines = vec![verdict(report)];
    lines.extend(first_items(&exceptions(report)));

    let events = events(report);
    if !events.is_empty() {
        lines.push(format!("{EVENTS_TITLE}:"));
        lines.extend(first_items(&events));
    }
    lines.push(totals(report));
    lines
}

fn first_items(all: &[String]) -> Vec<String> {
    let mut lines =
        Vec::from_iter(all.iter().take(MAX_SUMMARY_ITEMS).map(|line| format!("- {line}")));
    if all.len() > MAX_SUMMARY_ITEMS {
        let more = all.len() - MAX_SUMMARY_ITEMS;
        lines.push(format!("- and {more} more: the HTML report has all"));
    }
    lines
}

/// Whether a workload was protected, in a few words.
pub fn outcome(vm: &VmProtection) -> String {
    let causes = vm.gaps.iter().map(cause).chain(vm.threats.iter().map(threat_name));
    let causes = Vec::from_iter(BTreeSet::from_iter(causes));
    match (vm.throughout, vm.protected_since_unix_ms) {
        (_, Some(since)) => format!("only since {} UTC", time(since)),
        (Some(true), _) => "throughout".to_owned(),
        (Some(false), _) if causes.is_empty() => "NO".to_owned(),
        (Some(false), _) => format!("NO: {}", causes.join(", ")),
        (None, _) if !vm.threats.is_empty() => format!("NO: {}", causes.join(", ")),
        (None, _) if vm.awaits_first_run => "awaits its first run".to_owned(),
        (None, _) => "not scheduled".to_owned(),
    }
}

pub fn render(report: &ProtectionReport) -> String {
    let (site, created) = (&report.installation, time(report.created_unix_ms));
    let title =
        format!("Backup report, {} to {} UTC", time(report.from_unix_ms), time(report.to_unix_ms));
    let windows = Vec::from_iter(report.vms.iter().flat_map(windows));
    let events = events(report);
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head { meta charset="utf-8"; title { (title) } style { (STYLE) } }
            body {
                h1 { (title) }
                h2 { (verdict(report)) }
                ul { @for line in exceptions(report) { li { (line) } "\n" } }
                p { (totals(report)) }
                p {
                    "Outrider " (site.version) ", fabric " (site.fabric) " at " (site.address) ". Hosts: " (site.hosts)
                    "; storage nodes: " (site.storage_nodes) "; replicas: " (site.replicas) ". Created " (created) ". All times are UTC."
                }
                @if !events.is_empty() {
                    h2 { (EVENTS_TITLE) }
                    ul { @for line in &events { li { (line) } "\n" } }
                }
                h2 { "Policies as of " (created) }
                (table(["Group", "Schedule", "Retention", "Lock", "Off-site copies",
                    "Standby hosts", "Test restores every", "Objectives"],
                    &report.policies, policy))
                h2 { "Protection in the period" }
                (table(["Workload", "Group", "Protected", "Backups", "Failed backups",
                    "Off-site copies", "Failed copies"], &report.vms, protection))
                h2 { "What could be recovered as of " (created) }
                (table(["Workload", "Condition", "Newest point", "Newest off-site copy",
                    "Immutable until", "Restore proven", "Missed objectives"],
                    &report.vms, recovery))
                @if !windows.is_empty() {
                    h2 { "Recovery windows of databases" }
                    (table(["Database", "Place", "From", "Until"], &windows, Clone::clone))
                }
                h2 { "Restores and test restores" }
                p {
                    "Downloads and database recoveries on an operator's machine are not listed: "
                    "their reads are among the changes, without a result."
                }
                (table(["Ended", "Workload", "Kind", "Measured time", "Result"],
                    &report.restores, restore))
                @if let Some(changes) = &report.changes {
                    h2 { "Who changed what" }
                    @if let Some(from_ms) = report.changes_from_unix_ms {
                        p { strong { "The audit log no longer had the entries before " (time(from_ms)) "." } }
                    }
                    (table(["Number", "Time", "Who", "Action", "Object", "Values", "Refused"],
                        changes, change))
                }
            }
        }
    };
    with_character_references(&page.into_string())
}

/// ASCII survives `>` in Windows PowerShell, whatever the code page is.
fn with_character_references(html: &str) -> String {
    let mut ascii = String::with_capacity(html.len());
    for letter in html.chars() {
        if letter.is_ascii() {
            ascii.push(letter);
        } else {
            ascii.extend(["&#", &u32::from(letter).to_string(), ";"]);
        }
    }
    ascii
}

fn table<T, const N: usize>(headers: [&str; N], rows: &[T], cells: fn(&T) -> [String; N]) -> Html {
    html! {
        @if rows.is_empty() { p { "None." } } @else {
            table {
                thead { tr { @for header in headers { th { (header) } } } }
                tbody { @for row in rows { tr { @for cell in cells(row) { td { (cell) } } } "\n" } }
            }
        }
    }
}

fn policy(policy: &ReportedPolicy) -> [String; 8] {
    let optional = |ms| if ms == 0 { "none".to_owned() } else { period(ms) };
    let copies = policy.copies.iter().map(|copy| {
        let (when, lock) =
            (lines(&copy.schedule, "after each backup"), optional(copy.immutable_for_ms));
        format!("{}: {when}; keeps {}; lock: {lock}", copy.target, copy.keep)
    });
    let paused = if policy.paused { " (paused)" } else { "" };
    [
        policy.group.clone(),
        format!("{}{paused}\n{}", lines(&policy.schedule, "on request"), policy.zone),
        policy.keep.to_string(),
        optional(policy.lock_for_ms),
        lines(&Vec::from_iter(copies), "none"),
        lines(&policy.standby_hosts, "none"),
        match policy.test_restore_after_backup {
            true => "backup".to_owned(),
            false => optional(policy.test_restore_every_ms),
        },
        lines(&policy.objectives.describe(), "none"),
    ]
}

fn protection(vm: &VmProtection) -> [String; 7] {
    let [made, failed, copied, not_copied] =
        [vm.succeeded, vm.failed, vm.copies_succeeded, vm.copies_failed].map(|n| n.to_string());
    [label(vm), vm.group.clone(), outcome(vm), made, failed, copied, not_copied]
}

/// The name, followed by the kind unless it is a VM.
fn label(vm: &VmProtection) -> String {
    match WorkloadKind::named(&vm.kind) {
        None | Some(WorkloadKind::Vm) => vm.name.clone(),
        Some(kind) => format!("{} ({})", vm.name, kind.profile().noun),
    }
}

fn recovery(vm @ VmProtection { condition, recovery, .. }: &VmProtection) -> [String; 7] {
    let is_tested = WorkloadKind::named(&vm.kind)
        .is_none_or(|kind| kind.profile().objectives.contains(&Objective::Restore));
    let optional = |ms| if ms == 0 { "none".to_owned() } else { time(ms) };
    [
        label(vm),
        text::condition(condition).to_owned(),
        optional(recovery.point_unix_ms),
        format!("{} {}", optional(recovery.copy_unix_ms), recovery.copy_target),
        optional(recovery.immutable_until_unix_ms),
        if is_tested { optional(recovery.restored_unix_ms) } else { "not applicable".into() },
        recovery.missed.join(", "),
    ]
}

fn windows(vm: &VmProtection) -> impl Iterator<Item = [String; 4]> {
    let exact = |ms: u64| {
        let time = Timestamp::from_millisecond(ms.cast_signed()).unwrap_or(Timestamp::MAX);
        time.strftime("%F %T%.3f").to_string()
    };
    vm.recovery.windows.iter().map(move |it| {
        let place = if it.target.is_empty() { "fabric" } else { &it.target };
        [vm.name.clone(), place.to_owned(), exact(it.from_unix_ms), exact(it.until_unix_ms)]
    })
}

fn restore(restore: &ReportedRestore) -> [String; 5] {
    let result = match (&restore.failure, restore.boot_check) {
        (Some(failure), _) => format!("FAILED: {failure}"),
        (None, _) if restore.is_doubtful => "restored a doubtful point: proves nothing".to_owned(),
        (None, true) => "restored and booted".to_owned(),
        (None, false) => "restored".to_owned(),
    };
    let kind = match (restore.is_standby, restore.is_test) {
        _ if restore.is_failback => "failback",
        (true, true) => "test failover",
        (true, false) => "failover",
        (false, true) => "test restore",
        (false, false) => "restore",
    };
    [
        time(restore.ended_unix_ms),
        restore.vm_name.clone(),
        kind.to_owned(),
        duration(restore.took_ms),
        result,
    ]
}

fn change(entry: &AuditEntry) -> [String; 7] {
    let AuditEntry { number, unix_ms, by, action, object, values, refused, .. } = entry.clone();
    [number.to_string(), time(unix_ms), text::audit_actor(by), action, object, values, refused]
}

fn lines(texts: &[String], otherwise: &str) -> String {
    if texts.is_empty() { otherwise.to_owned() } else { texts.join("\n") }
}

/// A measured time, rounded as in the console.
fn duration(ms: u64) -> String {
    let seconds = (ms.saturating_add(500) / 1000).max(1);
    let minutes = (seconds + 30) / 60;
    match (minutes / 60, minutes % 60) {
        _ if seconds < 60 => format!("{seconds} s"),
        (0, minutes) => format!("{minutes} min"),
        (hours @ 48.., _) => format!("{} days", (hours + 12) / 24),
        (hours, 0) => format!("{hours} h"),
        (hours, minutes) => format!("{hours} h {minutes} min"),
    }
}

fn time(unix_ms: u64) -> String {
    let stamp = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    stamp.unwrap_or(Timestamp::MAX).strftime("%Y-%m-%d %H:%M").to_string()
}
