//! The course of recent jobs, as their agents reported it: steps and transferred bytes over time.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use outrider_proto::ids::{JobId, LeaseEpoch};
use outrider_state::jobs::log::JobStep;

use super::JobProgress;

/// Together, these bound the leader's memory for timelines to some ten megabytes.
const MAX_JOBS: usize = 4_000;
const MAX_STEPS: usize = 50;
/// Bounds the size of one command.
const MAX_SAVED_AT_ONCE: usize = 100;
const MAX_SAMPLES: usize = 120;
const MAX_TEXT_CHARS: usize = 1_000;
const FIRST_SAMPLE_INTERVAL_MS: u64 = 1_000;

/// What one job has reported to this leader, over all its attempts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timeline {
    /// The latest steps, oldest first. One that began and ended between two reports is missing.
    pub steps: VecDeque<JobStep>,
    /// Spread over the whole job, oldest first.
    pub samples: Vec<TransferSample>,
    /// How often the samples were thinned out. Each time, their interval doubles.
    halvings: u32,
}

/// The counters of an attempt at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferSample {
    pub epoch: LeaseEpoch,
    pub at_ms: u64,
    pub read_bytes: u64,
    pub sent_bytes: u64,
}

/// The timelines of the jobs that began to report last.
#[derive(Debug, Default)]
pub(crate) struct Timelines {
    by_job: BTreeMap<JobId, Timeline>,
    oldest_first: VecDeque<JobId>,
    /// The jobs with steps that the state lacks.
    unsaved: BTreeSet<JobId>,
}

impl Timelines {
    pub(crate) fn get(&self, job: JobId) -> Option<&Timeline> {
        self.by_job.get(&job)
    }

    pub(super) fn take_unsaved(&mut self) -> Vec<(JobId, Vec<JobStep>)> {
        let jobs = std::iter::from_fn(|| self.unsaved.pop_first()).take(MAX_SAVED_AT_ONCE);
        jobs.filter_map(|job| Some((job, self.by_job.get(&job)?.steps.clone().into()))).collect()
    }

    /// Begins the timeline of a job, unless it has one, with the steps that earlier leaders have saved.
    pub(super) fn resume(&mut self, job: JobId, saved: &[JobStep]) {
        if let Entry::Vacant(entry) = self.by_job.entry(job) {
            entry.insert(Timeline::of(saved));
            self.oldest_first.push_back(job);
            if self.oldest_first.len() > MAX_JOBS {
                self.oldest_first.pop_front().and_then(|oldest| self.by_job.remove(&oldest));
            }
        }
    }

    pub(super) fn record(&mut self, job: JobId, epoch: LeaseEpoch, at_ms: u64, now: &JobProgress) {
        self.resume(job, &[]);
        let timeline = self.by_job.entry(job).or_default();
        let bounded = |text: &str| text.chars().take(MAX_TEXT_CHARS).collect();
        let (phase, waits) = (bounded(&now.phase), bounded(&now.waits));
        if timeline.add_step(JobStep { epoch, started_ms: at_ms, phase, waits }) {
            self.unsaved.insert(job);
        }
        let (read_bytes, sent_bytes) = (now.stats.read_bytes, now.stats.sent_bytes);
        timeline.add_sample(TransferSample { epoch, at_ms, read_bytes, sent_bytes });
    }
}

impl Timeline {
    pub(crate) fn of(steps: &[JobStep]) -> Self {
        Self { steps: steps.iter().cloned().collect(), ..Self::default() }
    }

    /// Returns whether the step is new.
    fn add_step(&mut self, step: JobStep) -> bool {
        let continues = self.steps.back().is_some_and(|last| {
            (last.epoch, &last.phase, &last.waits) == (step.epoch, &step.phase, &step.waits)
        });
        if continues || step.phase.is_empty() {
            return false;
        }
        if self.steps.len() == MAX_STEPS {
            self.steps.pop_front();
        }
        self.steps.push_back(step);
        true
    }

    /// The newest sample is always kept, so that the samples add up to what was transferred.
    fn add_sample(&mut self, sample: TransferSample) {
        let interval_ms = FIRST_SAMPLE_INTERVAL_MS << self.halvings.min(u32::BITS);
        if let [.., before, last] = self.samples[..]
            && before.epoch == sample.epoch
            && last.at_ms.saturating_sub(before.at_ms) < interval_ms
        {
            self.samples.pop();
        }
        if self.samples.len() == MAX_SAMPLES {
            self.samples = self.samples.iter().copied().step_by(2).collect();
            self.halvings += 1;
        }
        self.samples.push(sample);
    }
}

#[cfg(test)]
mod tests {
    use outrider_state::facts::RunStats;

    use super::*;

    fn report(phase: &str, read_bytes: u64) -> JobProgress {
        let stats = RunStats { read_bytes, ..RunStats::default() };
        JobProgress { phase: phase.into(), stats, ..JobProgress::default() }
    }

    #[test]
    fn a_long_job_keeps_its_steps_and_a_bounded_number_of_samples_from_start_to_end() {
        let (mut all, job) = (Timelines::default(), JobId::random());
        all.record(job, LeaseEpoch(1), 0, &report("preparing", 0));
        for second in 1..=36_000 {
            let epoch = LeaseEpoch(if second < 20_000 { 1 } else { 2 });
            all.record(job, epoch, second * 1_000, &report("running", second));
        }
        let Timeline { steps, samples, .. } = all.get(job).expect("recorded");
        let steps: Vec<_> = steps.iter().map(|s| (s.epoch.0, &*s.phase, s.started_ms)).collect();
        assert_eq!(steps, [(1, "preparing", 0), (1, "running", 1_000), (2, "running", 20_000_000)]);
        assert!((MAX_SAMPLES / 2..=MAX_SAMPLES).contains(&samples.len()), "{samples:?}");
        assert_eq!((samples[0].at_ms, samples[samples.len() - 1].read_bytes), (0, 36_000));
        assert!(samples.windows(2).all(|pair| pair[1].at_ms - pair[0].at_ms < 1_800_000));
    }

    #[test]
    fn the_oldest_job_makes_room() {
        let mut all = Timelines::default();
        let jobs: Vec<_> = (0..=MAX_JOBS).map(|_| JobId::random()).collect();
        for job in &jobs {
            all.record(*job, LeaseEpoch(1), 0, &report("running", 0));
        }
        assert_eq!((all.get(jobs[0]), all.by_job.len()), (None, MAX_JOBS));
    }
}
