//! Describes a job in text lines.

use outrider_api as api;
use outrider_client::JobProgress;
use outrider_proto::error_code::CHECKPOINT_FAILED;
use outrider_terminal::CommandError;
use outrider_terminal::output::{self, bytes, millis};

use super::results;

/// All lines that describe a job.
pub(super) fn all(job: &api::Job) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = |name: &str, text: String| {
        if !text.is_empty() {
            lines.push(format!("{name:<12}{}", output::plain(&text)));
        }
    };
    line("job", job.job_id.clone());
    line("kind", kind(job).to_owned());
    if !job.vm.is_empty() {
        line("vm", format!("{} ({})", job.vm_name, job.vm));
    }
    line("target", job.target_name.clone());
    line("host", job.assigned_host.clone());
    line("starts vm", job.starts_vm.map_or("", |starts| if starts { "yes" } else { "no" }).into());
    line("state", job.state.clone());
    line("reason", job.reason.clone());
    line("created", output::time(job.created_unix_ms));
    line("cause", job.why.clone());
    line("rules", job.scan.as_ref().map(|scan| scan.rules.clone()).unwrap_or_default());
    let outline_lines = |outline| super::outline_lines(outline, &job.vm, &job.vm_name);
    for (label, text) in job.outline.iter().flat_map(outline_lines) {
        line(label, text);
    }
    if job.has_ended() {
        line("ended", output::time(job.ended_unix_ms));
        line("results", results(job));
    }
    line("read", format!("{}, sent {}", bytes(job.read_bytes), bytes(job.sent_bytes)));
    line("progress", progress(job, output::now()));
    if !job.point_id.is_empty() {
        line("point", point(job));
        line("taken", point_time(job));
        line("damage", job.point_damage.clone());
    }
    for (label, text) in way_back(job) {
        line(label, text);
    }
    for reason in &job.reasons {
        let is_omitted = job.omitted_disks.iter().any(|disk| disk.message == *reason);
        let label = if job.warnings.contains(reason) { "warning" } else { "because" };
        line(if is_omitted { "missing" } else { label }, reason.clone());
    }
    for warning in job.warnings.iter().filter(|warning| !job.reasons.contains(warning)) {
        line("warning", warning.clone());
    }
    line("error", job.error_code.clone());
    for attempt in &job.attempts {
        let ended = match attempt.ended_unix_ms {
            0 => "continues".to_owned(),
            ended => {
                let took = millis(ended.saturating_sub(attempt.started_unix_ms));
                format!("{} after {took}", output::or_dash(&attempt.end))
            }
        };
        let began = output::time(attempt.started_unix_ms);
        line(
            "attempt",
            format!("{} on {}, {began}: {ended}", attempt.number, output::or_dash(&attempt.host)),
        );
        for step in job.steps.iter().filter(|step| step.lease_epoch == attempt.lease_epoch) {
            let waits = if step.waits.is_empty() { "" } else { "; waits: " };
            line(
                "",
                format!(
                    "{} {}{waits}{}",
                    output::time(step.started_unix_ms),
                    step.phase,
                    step.waits
                ),
            );
        }
    }
    for command in &job.commands {
        let took = millis(command.duration_ms);
        line(
            "command",
            format!(
                "{} ({}) on {}: {} after {took}",
                command.name, command.when, command.host, command.end
            ),
        );
        for output in command.output.lines() {
            line("", output.to_owned());
        }
    }
    lines
}

/// A rollback is of the kind `restore` for programs, but not for operators.
pub(super) fn kind(job: &api::Job) -> &str {
    if job.job_type == api::JobType::Rollback { "rollback" } else { &job.kind }
}

/// How much of a running job is done, and the time left at the rate of its attempt.
pub(super) fn progress(job: &api::Job, now_ms: u64) -> String {
    if let Some(api::ScanSummary { counts, .. }) = &job.scan {
        let scanned = bytes(counts.scanned_bytes);
        return format!("{} of {} recovery points, {scanned}", counts.done_points, counts.points);
    }

    let Some(progress) = JobProgress::of(job, now_ms) else { return String::new() };
    let done = format!("{} of {}", bytes(progress.done_bytes), bytes(progress.total_bytes));
    match progress.time_left {
        Some(left) => format!("{done}, about {} left", humantime::format_duration(left)),
        None => done,
    }
}

/// The name that begins a job's lines. Only a verification of the fabric's storage has none.
pub(super) fn label(name: &str) -> String {
    if name.is_empty() { "storage".to_owned() } else { output::plain(name).to_string() }
}

/// The result of a successful job, with its warnings.
pub(super) fn result(job: &api::Job) -> Vec<String> {
    let creates_vm = matches!(job.job_type, api::JobType::Restore | api::JobType::InstantRecovery)
        && !job.target_name.is_empty();
    let name = if creates_vm || job.vm_name.is_empty() { &job.target_name } else { &job.vm_name };
    let name = label(name);
    let mut lines = match (job.kind.as_str(), job.point_id.is_empty()) {
        ("backup", false) => vec![format!("{name}: recovery point {}", point(job))],
        _ => vec![format!("{name}: {} {}", kind(job), job.state)],
    };
    if job.kind == "restore" && !job.reason.is_empty() {
        lines.push(format!("  {}", output::plain(&job.reason)));
    }
    lines.extend(way_back(job).into_iter().map(|(label, text)| format!("  {label}: {text}")));
    if !job.point_damage.is_empty() {
        let label = if job.damage_unconfirmed { "UNREADABLE" } else { "DAMAGED" };
        lines.push(format!("  {label}: {}", job.point_damage));
    }
    // The reasons why an incremental backup read everything.
    let full = job.backup_kind == "incremental" && job.point_kind != "incremental";
    let reasons =
        job.reasons.iter().skip(1).filter(|reason| full && !job.warnings.contains(reason));
    let labels = std::iter::once("because").chain(std::iter::repeat("note"));
    lines.extend(labels.zip(reasons).map(|(label, reason)| format!("  {label}: {reason}")));
    lines.extend(job.warnings.iter().map(|warning| format!("  warning: {warning}")));
    lines
}

/// Reports a job that has not succeeded.
pub fn failure(job: &api::Job) -> CommandError {
    let name = if job.vm_name.is_empty() { &job.target_name } else { &job.vm_name };
    let what = format!("the {} of {name:?} ended as {}", kind(job), job.state);
    let mut failure = CommandError::new(what);
    if !job.reason.is_empty() {
        failure = failure.because(&job.reason);
    }

    // The hypervisor's refusals share this code, whose remedy is about backups.
    if job.error_code == CHECKPOINT_FAILED.code && job.kind == "restore" {
        failure = failure.hint(format!("`outrider job show {}` has the details.", job.job_id));
    }
    if job.error_code.is_empty() { failure } else { failure.with_code(&job.error_code) }
}

/// How to undo a rollback or a replacement, in labelled lines.
pub fn way_back(job: &api::Job) -> Vec<(&'static str, String)> {
    let Some(way_back) = &job.way_back else { return Vec::new() };
    let keeping = match way_back.kept_until_unix_ms {
        0 => "held".to_owned(),
        until_ms => format!("kept until {}", output::time(until_ms)),
    };

    let mut lines = vec![
        ("way back", format!("recovery point {}, {keeping}", way_back.point_id)),
        ("to undo", way_back.command.clone()),
    ];
    for id in &way_back.earlier_point_ids {
        lines.push((
            "earlier",
            format!("recovery point {id} has the state before an earlier attempt"),
        ));
    }
    lines
}

/// When the job's recovery point was taken, and whether it is gone.
fn point_time(job: &api::Job) -> String {
    let time = match job.point_taken_unix_ms {
        0 => "at an unknown time".to_owned(),
        taken_ms => output::time(taken_ms),
    };

    if job.point_exists { time } else { format!("{time}; the point is not in the fabric now") }
}

/// The recovery point of a backup with its kind and consistency.
fn point(job: &api::Job) -> String {
    let id = &job.point_id;
    match (job.point_kind.as_str(), job.consistency.as_str()) {
        ("", _) | (_, "") => id.clone(),
        (kind, "off") => format!("{id} ({kind}, powered off)"),
        (kind, consistency) => format!("{id} ({kind}, {consistency} consistency)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_rate_of_the_attempt() {
        let mut job = api::Job {
            attempts: vec![api::JobAttempt {
                started_unix_ms: 1_000,
                ..api::JobAttempt::default()
            }],
            stats: Some(api::BackupStats { read_bytes: 1 << 30, ..api::BackupStats::default() }),
            total_bytes: 4 << 30,
            ..api::Job::default()
        };
        let reported = progress(&job, 11_000);
        assert!(
            reported.starts_with("1.0 GiB of 4.0 GiB") && reported.ends_with("about 30s left"),
            "{reported}"
        );
        job.stats = None;
        assert!(!progress(&job, 11_000).contains("left"), "nothing is known yet");
        job.ended_unix_ms = 12_000;
        assert_eq!(progress(&job, 13_000), "");
    }
}
