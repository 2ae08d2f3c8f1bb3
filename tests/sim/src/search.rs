//! Runs stories, searches seeds for failures, and shrinks what it finds.

use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::generator::generate;
use crate::report::{Coverage, Failure, Report};
use crate::story::Story;
use crate::{runtime, world};

/// A story with its result.
#[derive(Debug)]
pub struct StoryRun {
    /// The story.
    pub story: Story,
    /// Its result, which depends on nothing else.
    pub report: Report,
}

/// When a search ends.
#[derive(Debug, Clone, Copy)]
pub struct SearchLimits<'a> {
    /// Number of stories at a time.
    pub threads: usize,
    /// No story starts after this time,
    pub time: Duration,
    /// or after this many have failed.
    pub failures: usize,
    /// Only violations of this invariant count as failures.
    pub invariant: Option<&'a str>,
}

/// Runs the stories of `seeds`. Returns the sum of their reports, and those that failed.
pub fn search(
    seeds: impl Iterator<Item = u64> + Send,
    limits: SearchLimits<'_>,
) -> (Coverage, Vec<StoryRun>) {
    let (began, shared) = (Instant::now(), Mutex::new((seeds, Coverage::default(), Vec::new())));
    let next = || {
        let (seeds, _, failed) = &mut *shared.lock();
        seeds.next().filter(|_| failed.len() < limits.failures && began.elapsed() < limits.time)
    };
    let work = || {
        while let Some(seed) = next() {
            let run = StoryRun::of(generate(seed));
            let (_, coverage, failed) = &mut *shared.lock();
            coverage.add(&run.report);
            if run.report.failure.is_some()
                && limits.invariant.is_none_or(|only| run.report.violates(only))
            {
                failed.push(run);
            }
        }
    };
    std::thread::scope(|scope| (0..limits.threads).for_each(|_| drop(scope.spawn(work))));
    let (_, coverage, failed) = shared.into_inner();
    (coverage, failed)
}

impl StoryRun {
    /// Runs a story.
    #[must_use]
    pub fn of(story: Story) -> Self {
        let report = runtime::run(story.shape.seed, || world::run(story.clone())).unwrap_or_else(
            |aborted| {
                let (invariant, text) = ("nothing panics or hangs".to_owned(), aborted.to_string());
                Report { failure: Some(Failure { invariant, text }), ..Report::default() }
            },
        );
        Self { story, report }
    }

    /// Shrinks the story to its first violation.
    #[must_use]
    pub fn shrink(self) -> Self {
        let Some(failure) = self.report.failure.clone() else { return self };
        self.shrink_to(&failure.invariant)
    }

    /// Leaves out steps for as long as this invariant fails, first many at a time.
    #[must_use]
    pub fn shrink_to(mut self, invariant: &str) -> Self {
        if !self.report.violates(invariant) {
            return self;
        }

        let mut length = self.story.steps.len();
        loop {
            length = length.min(self.story.steps.len()).div_ceil(2).max(1);
            let before = self.story.steps.len();
            for start in (0..before).step_by(length).rev() {
                let mut story = self.story.clone();
                story.steps.drain(start..story.steps.len().min(start + length));
                let shorter = Self::of(story);
                if shorter.report.violates(invariant) {
                    self = shorter;
                }
            }
            if length == 1 && self.story.steps.len() == before {
                return self;
            }
        }
    }
}

/// The text is a story file, with the events as its comments.
impl fmt::Display for StoryRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failure = self.report.failures().map(|failure| format!("VIOLATED: {failure}"));
        for event in self.report.events.iter().cloned().chain(failure) {
            event.lines().try_for_each(|line| writeln!(f, "# {line}"))?;
        }
        self.story.fmt(f)
    }
}
