//! The hooks that hosts have run for a job.

use outrider_proto::ids::JobId;

use super::{HookRun, Job};
use crate::State;

/// Number of command runs that a job records.
const MAX_HOOK_RUNS: usize = 8;

impl Job {
    pub(super) fn record_hooks(&mut self, runs: Vec<HookRun>) {
        self.hooks.extend(runs);
        let too_many = self.hooks.len().saturating_sub(MAX_HOOK_RUNS);
        self.hooks.drain(..too_many);
    }
}

impl State {
    /// Records hooks that a host reports after its lease has ended. A report may be repeated.
    pub(super) fn record_late_hooks(&mut self, id: JobId, mut runs: Vec<HookRun>) {
        if runs.is_empty() {
            return;
        }
        let Some(job) = self.jobs.get_mut(id) else { return };
        runs.drain(..runs.len().saturating_sub(MAX_HOOK_RUNS));
        runs.retain(|run| !job.hooks.contains(run));
        for warning in runs.iter().filter_map(failure_warning) {
            if !job.warnings.contains(&warning) {
                job.warnings.push(warning);
            }
        }
        job.record_hooks(runs);
    }

    /// Warnings about failed post-backup hooks of earlier attempts, which this attempt has not
    /// repeated on the same host.
    pub(crate) fn earlier_hook_failures(&self, id: JobId, runs: &[HookRun]) -> Vec<String> {
        let earlier = self.jobs.get(id).into_iter().flat_map(|job| &job.hooks);
        let elsewhere = earlier.filter(|earlier| runs.iter().all(|run| run.host != earlier.host));
        elsewhere.filter_map(failure_warning).collect()
    }
}

fn failure_warning(run: &HookRun) -> Option<String> {
    (!run.good && run.when == "after").then(|| {
        format!(
            "the post-backup hook {:?} failed on host {} ({}): check that what the pre-backup hook stopped runs again",
            run.name, run.host, run.end
        )
    })
}
