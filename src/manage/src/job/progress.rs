//! Progress of jobs: bars on a terminal, plain lines elsewhere.

use std::collections::{HashMap, HashSet};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use outrider_api as api;
use outrider_client::JobProgress;
use outrider_terminal::output::{bytes, now, plain};

use super::details;

/// How often a job that stays in one state gets another line.
const LINE_INTERVAL: Duration = Duration::from_secs(60);

/// Progress bars on a terminal; otherwise a line for each change of state, and each minute of reading.
/// Nothing with `--json`.
pub(super) struct Progress {
    bars: Option<MultiProgress>,
    lines: bool,
    jobs: HashMap<String, WatchedJob>,
}

struct WatchedJob {
    bar: ProgressBar,
    shown: ShownLines,
    last_line: Instant,
}

/// The lines of a job since it last had no reason to wait. Its parallel requests may wait for
/// different storage nodes, and report that in turns.
#[derive(Default)]
struct ShownLines(HashSet<String>);

impl ShownLines {
    /// Returns whether the line says something new.
    fn insert(&mut self, line: &str, is_waiting: bool) -> bool {
        if !is_waiting && (self.0.len() > 1 || !self.0.contains(line)) {
            self.0.clear();
        }
        self.0.insert(line.to_owned())
    }
}

impl Progress {
    pub(super) fn new(json: bool) -> Self {
        let terminal = std::io::stderr().is_terminal();
        Self {
            bars: (terminal && !json).then(MultiProgress::new),
            lines: !terminal && !json,
            jobs: HashMap::new(),
        }
    }

    pub(super) fn update(&mut self, job: &api::Job) {
        let stats = job.stats.unwrap_or_default();
        let phase = if job.phase.is_empty() || job.has_ended() { &job.state } else { &job.phase };
        let name = if job.target_name.is_empty() { &job.vm_name } else { &job.target_name };
        let name = details::label(name);
        let WatchedJob { bar, shown, last_line } =
            self.jobs.entry(job.job_id.clone()).or_insert_with(|| {
                let bar = ProgressBar::new(0);
                let style = ProgressStyle::with_template(if job.scan.is_some() {
                    "{prefix:.bold} [{bar:24}] {pos}/{len} points {msg}"
                } else {
                    "{prefix:.bold} [{bar:24}] {bytes}/{total_bytes} {bytes_per_sec} {msg}"
                });
                bar.set_style(
                    style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> "),
                );
                let bar = match &self.bars {
                    Some(bars) => bars.add(bar),
                    None => ProgressBar::hidden(),
                };
                bar.set_prefix(name.clone());
                WatchedJob { bar, shown: ShownLines::default(), last_line: Instant::now() }
            });
        let mut message = match job.host.as_str() {
            "" => phase.clone(),
            host => format!("{phase} on {host}"),
        };
        let is_waiting = !job.reason.is_empty() && !job.has_ended();
        if is_waiting {
            message = format!("{message}: {}", job.reason);
        }
        let message = plain(&message).into_owned();

        let progress = JobProgress::of(job, now());
        let done_bytes = progress.map_or(stats.read_bytes, |progress| progress.done_bytes);
        // With a length of at least 1, the bar of a job that has not started is empty, not full.
        bar.set_length(progress.map_or(done_bytes.max(1), |progress| progress.total_bytes));
        bar.set_position(done_bytes);
        bar.set_message(match progress.and_then(|progress| progress.time_left) {
            Some(left) => format!("{} left, {message}", humantime::format_duration(left)),
            None => message.clone(),
        });
        if let Some(scan) = &job.scan {
            bar.set_length(scan.counts.points);
            bar.set_position(scan.counts.done_points);
            bar.set_message(format!("{}, {message}", bytes(job.read_bytes)));
        }

        let is_new = shown.insert(&message, is_waiting);
        if is_new {
            // Each ticking bar has a thread, and a group may have thousands of waiting jobs.
            match self.bars.is_some() && !job.host.is_empty() && !job.has_ended() {
                true => bar.enable_steady_tick(Duration::from_millis(250)),
                false => bar.disable_steady_tick(),
            }
            if self.lines && job.scan.is_none() {
                let sent = bytes(job.sent_bytes);
                eprintln!("{name}: {message} (read {}, sent {sent})", bytes(job.read_bytes));
                *last_line = Instant::now();
            }
        }
        let is_due = !is_waiting && last_line.elapsed() >= LINE_INTERVAL;
        let has_line =
            if job.scan.is_some() { is_new || is_due } else { progress.is_some() && is_due };
        if self.lines && has_line {
            eprintln!("{name}: {message} ({})", details::progress(job, now()));
            *last_line = Instant::now();
        }
        if job.has_ended() {
            bar.finish();
        }
    }

    pub(super) fn finish(self) {
        for job in self.jobs.into_values() {
            job.bar.finish();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_shown_once_in_an_outage() {
        let mut shown = ShownLines::default();
        let mut lines = vec!["runs", "runs", "s1", "s2", "s1", "s2", "runs", "runs", "s1"];
        lines.retain(|line| shown.insert(line, *line != "runs"));
        assert_eq!(lines, ["runs", "s1", "s2", "runs", "s1"]);
    }
}
