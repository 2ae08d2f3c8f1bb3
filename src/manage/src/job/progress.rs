//! Progress of jobs: bars on a terminal, plain lines elsewhere.

use std::collections::HashMap;
use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use outrider_client::has_ended;
use outrider_proto::rpc;
use outrider_terminal::output::{bytes, plain};

/// Progress bars on a terminal; otherwise one line per change of state. Nothing with `--json`.
pub(super) struct Progress {
    bars: Option<MultiProgress>,
    lines: bool,
    jobs: HashMap<String, (ProgressBar, String)>,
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

    pub(super) fn update(&mut self, job: &rpc::Job) {
        let stats = job.stats.unwrap_or_default();
        let phase = if job.phase.is_empty() || has_ended(job) { &job.state } else { &job.phase };
        let name = plain(if job.target_name.is_empty() { &job.vm_name } else { &job.target_name });
        let (bar, said) = self.jobs.entry(job.job_id.clone()).or_insert_with(|| {
            let bar = ProgressBar::new(0);
            let style = ProgressStyle::with_template(
                "{prefix:.bold} [{bar:24}] {bytes}/{total_bytes} {bytes_per_sec} {msg}",
            );
            bar.set_style(
                style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> "),
            );
            let bar = match &self.bars {
                Some(bars) => bars.add(bar),
                None => ProgressBar::hidden(),
            };
            bar.set_prefix(name.to_string());
            (bar, String::new())
        });
        let mut message = match job.host.as_str() {
            "" => phase.clone(),
            host => format!("{phase} on {host}"),
        };
        if !job.reason.is_empty() && !has_ended(job) {
            message = format!("{message}: {}", job.reason);
        }
        // With a length of at least 1, the bar of a job that has not started is empty, not full.
        bar.set_length(job.total_bytes.max(stats.read_bytes).max(1));
        bar.set_position(stats.read_bytes);
        let goes_on = job.total_bytes > stats.read_bytes && !has_ended(job);
        bar.set_message(match bar.eta().as_secs() {
            left if left > 0 && goes_on => {
                let left = humantime::format_duration(Duration::from_secs(left));
                format!("{left} left, {message}")
            }
            _ => message.clone(),
        });
        if *said != message {
            // Each ticking bar has a thread, and a group may have thousands of waiting jobs.
            match self.bars.is_some() && !job.host.is_empty() && !has_ended(job) {
                true => bar.enable_steady_tick(Duration::from_millis(250)),
                false => bar.disable_steady_tick(),
            }
            if self.lines {
                let sent = bytes(stats.sent_bytes);
                eprintln!("{name}: {message} (read {}, sent {sent})", bytes(stats.read_bytes));
            }
            *said = message;
        }
        if has_ended(job) {
            bar.finish();
        }
    }

    pub(super) fn finish(self) {
        for (bar, _) in self.jobs.into_values() {
            bar.finish();
        }
    }
}
