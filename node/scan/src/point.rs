//! Scans one recovery point. With a baseline, it reads only the files that differ from it.
//!
//! The comparison of the two points gives the files in the order of the disk. [`planner`] decides
//! what each difference means, and [`workers`] scan runs of consecutive files on several threads.

mod inherited;
mod journal;
mod planner;
mod results;
mod workers;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use outrider_files::OpenedPoint;
use outrider_files::diff::{self, DiffError, Scope};
use outrider_process::causes::with_causes;
use outrider_proto::ids::PointId;
use outrider_proto::scan::{PointScan, ScanError, ScanProgress};
use parking_lot::Mutex;

use self::inherited::Inherited;
pub use self::journal::{Journal, JournalEvent};
use self::planner::Planner;
use self::results::Results;
pub use self::results::listed;
use self::workers::Workers;
use crate::file::FileScanner;
use crate::rules::Rules;

/// Bounds the work on each file.
#[derive(Debug, Clone)]
pub struct ScanLimits {
    /// The number of files that are scanned at once.
    pub threads: usize,
    /// A larger file is scanned in parts.
    pub whole_file_bytes: u64,
    /// The size of these parts.
    pub part_bytes: u64,
    /// For a small file. A large one gets more.
    pub file_timeout: Duration,
}

impl Default for ScanLimits {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            threads: (cores / 2).clamp(2, 8),
            whole_file_bytes: 512 << 20,
            // Odd, so that a part does not begin with a program inside a disk image. The modules
            // would take it for the file.
            part_bytes: (8 << 20) - 1,
            file_timeout: Duration::from_secs(60),
        }
    }
}

/// Lets another thread watch a scan.
#[derive(Debug, Default)]
pub struct Activity {
    files: AtomicU64,
    bytes: AtomicU64,
    steps: AtomicU64,
    pub(crate) open_reads: AtomicU64,
}

impl Activity {
    /// What was scanned so far.
    pub fn progress(&self) -> ScanProgress {
        let files = self.files.load(Ordering::Relaxed);
        ScanProgress { files, bytes: self.bytes.load(Ordering::Relaxed) }
    }

    /// Grows unless the scan is stuck.
    pub fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }

    /// Whether a thread waits for the content of a file.
    pub fn is_reading(&self) -> bool {
        self.open_reads.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    fn count_file(&self, bytes: u64) {
        self.files.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.step();
    }
}

/// Another point of the same VM.
#[derive(Clone, Copy)]
pub struct Baseline<'a> {
    /// Its volumes.
    pub point: &'a OpenedPoint,
    /// What the same rules have found in it.
    pub result: &'a PointScan,
}

/// The scan of one point.
pub struct Scan<'a> {
    /// What to look for.
    pub rules: &'a Rules,
    /// For each file.
    pub limits: &'a ScanLimits,
    /// What earlier attempts have done before their process ended.
    pub journal: &'a Journal,
    /// Receives the events from which the journal for a further attempt is built.
    pub record: &'a (dyn Fn(JournalEvent) + Sync),
    /// For progress and the detection of stalls.
    pub activity: &'a Activity,
}

impl Scan<'_> {
    /// The result is the same with and without a baseline, except for what was scanned. Its lists
    /// may be longer than [`listed`] leaves them. Blocks.
    ///
    /// # Errors
    /// Storage has failed, or the comparison cannot use its temporary files.
    pub fn run(
        &self,
        id: PointId,
        point: &OpenedPoint,
        baseline: Option<Baseline>,
    ) -> Result<PointScan, ScanError> {
        let is_usable = |baseline: &Baseline| {
            !self.journal.has_given_up_baseline() && inherited::can_serve(*baseline, point)
        };
        if let Some(baseline) = baseline.filter(is_usable) {
            match self.attempt(id, point, Some(baseline)) {
                Ok(Some(result)) => return Ok(result),
                Ok(None) => {}
                Err(_) if baseline.point.check().is_err() && point.check().is_ok() => {}
                Err(error) => return Err(error),
            }
        }

        let result = self.attempt(id, point, None)?;
        Ok(result.expect("without a baseline, nothing is in doubt"))
    }

    /// `None` if the baseline turns out not to vouch for each unchanged file.
    fn attempt(
        &self,
        id: PointId,
        point: &OpenedPoint,
        baseline: Option<Baseline>,
    ) -> Result<Option<PointScan>, ScanError> {
        let start = JournalEvent::Started { has_baseline: baseline.is_some() };
        let mut journal = self.journal.clone();
        journal.record(start.clone());
        (self.record)(start);
        self.activity.files.store(0, Ordering::Relaxed);
        self.activity.bytes.store(0, Ordering::Relaxed);

        let results = Mutex::new(Results::default());
        let scanner = FileScanner::new(self.rules, self.limits, self.activity);
        let workers = Workers::new(self, &scanner, &journal, &results);
        let inherited = Inherited::from(baseline.map(|baseline| baseline.result));
        let mut planner = Planner::new(self.rules, inherited, &results);

        let compared = workers.run(|submit| {
            let earlier = baseline.map(|baseline| baseline.point);
            diff::diff(earlier, point, &Scope::All, |difference| {
                self.activity.step();
                if let Some(job) = planner.plan(difference) {
                    submit(job);
                }
                Ok::<_, std::convert::Infallible>(())
            })
        });
        let totals = compared.map_err(|error| match error {
            DiffError::Storage(failure) => ScanError::Storage(with_causes(&failure)),
            DiffError::TemporaryFile(error) => {
                let folder = std::env::temp_dir();
                ScanError::Process(format!("it cannot write to {}: {error}", folder.display()))
            }
        })?;

        let is_sound = planner.finish(&totals, point);
        point.check().map_err(|failure| ScanError::Storage(with_causes(&failure)))?;
        Ok(is_sound.then(|| results.into_inner().finish(id, &totals)))
    }
}
