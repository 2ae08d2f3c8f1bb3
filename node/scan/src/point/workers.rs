//! The threads that scan files. Each takes a run of consecutive files, so that its reads are
//! sequential and the journal gets few events.

use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};

use outrider_files::diff::DiffFile;
use parking_lot::{Mutex, RwLock};

use super::Scan;
use super::journal::{Journal, JournalEvent, Treatment};
use super::results::Results;
use crate::file::{FileScanner, Verdict};

/// A run ends with this many files, or bytes.
const RUN_FILES: usize = 128;
const RUN_BYTES: u64 = 4 << 20;

/// A file to scan.
pub(super) struct Job<'p> {
    pub(super) file: DiffFile<'p>,
    /// The entries of the lists of names that match it.
    pub(super) names: Vec<String>,
    /// Shared by the hard links of one file.
    pub(super) verdict: Option<Arc<OnceLock<Verdict>>>,
}

#[derive(Default)]
struct Run<'p> {
    /// The number of its first file.
    start: u64,
    jobs: Vec<Job<'p>>,
    bytes: u64,
}

pub(super) struct Workers<'a> {
    scan: &'a Scan<'a>,
    scanner: &'a FileScanner<'a>,
    journal: &'a Journal,
    results: &'a Mutex<Results>,
    /// A suspect holds it exclusively.
    company: RwLock<()>,
}

impl<'a> Workers<'a> {
    pub(super) fn new(
        scan: &'a Scan<'a>,
        scanner: &'a FileScanner<'a>,
        journal: &'a Journal,
        results: &'a Mutex<Results>,
    ) -> Self {
        Self { scan, scanner, journal, results, company: RwLock::new(()) }
    }

    /// Scans the jobs that `plan` submits, and returns when all are done.
    pub(super) fn run<'p, T>(self, plan: impl FnOnce(&mut dyn FnMut(Job<'p>)) -> T) -> T {
        // One waiting run for each thread keeps all busy, and the reads close together.
        let (sender, receiver) = sync_channel::<Run<'p>>(self.scan.limits.threads);
        let receiver = Arc::new(Mutex::new(receiver));
        let workers = &self;

        std::thread::scope(move |scope| {
            for receiver in std::iter::repeat_n(receiver, workers.scan.limits.threads) {
                scope.spawn(move || {
                    let next_run = || receiver.lock().recv();
                    while let Ok(run) = next_run() {
                        let _shared = workers.company.read();
                        workers.scan_run(run);
                    }
                });
            }

            let send = |run: Run<'p>| {
                if !run.jobs.is_empty() {
                    sender.send(run).expect("the workers outlast the sender");
                }
            };
            let mut run = Run::default();
            let mut number = 0;
            let planned = plan(&mut |job| {
                let treatment = workers.journal.treatment(number);
                if treatment != Treatment::Scan || run.is_full() {
                    send(std::mem::take(&mut run));
                }
                match treatment {
                    Treatment::Scan => run.push(number, job),
                    Treatment::ScanAlone => {
                        let _alone = workers.company.write();
                        workers.scan_run(Run { start: number, jobs: vec![job], bytes: 0 });
                    }
                    Treatment::Clean => workers.scan.activity.count_file(job.file.size),
                    Treatment::GivenUp(reason) => workers.give_up(job, reason),
                }
                number += 1;
            });
            send(run);
            drop(sender);
            planned
        })
    }

    fn scan_run(&self, run: Run) {
        let files = run.start..run.start + run.jobs.len() as u64;
        (self.scan.record)(JournalEvent::Begun(files.clone()));

        let mut are_clean = true;
        for job in run.jobs {
            let verdict = self.verdict_on(&job);
            self.scan.activity.count_file(job.file.size);
            if !verdict.rules.is_empty() || verdict.unfinished.is_some() {
                are_clean = false;
                let path = job.file.path();
                self.results.lock().add_verdict(&path, job.file.size, verdict);
            }
        }

        (self.scan.record)(JournalEvent::Finished { files, are_clean });
    }

    fn verdict_on(&self, job: &Job) -> Verdict {
        let mut verdict = match &job.verdict {
            _ if !self.scan.rules.need_content() => Verdict::default(),
            Some(shared) => shared.get_or_init(|| self.scanner.scan(&job.file)).clone(),
            None => self.scanner.scan(&job.file),
        };

        if verdict.rules.is_empty() && !job.names.is_empty() {
            verdict.sha256 = self.scanner.sha256(&job.file);
        }
        verdict.rules.extend_from_slice(&job.names);
        verdict
    }

    fn give_up(&self, job: Job, reason: &str) {
        let unfinished = Some(reason.to_owned());
        let verdict = Verdict { rules: job.names, sha256: String::new(), unfinished };
        self.results.lock().add_verdict(&job.file.path(), job.file.size, verdict);
    }
}

impl<'p> Run<'p> {
    fn is_full(&self) -> bool {
        self.jobs.len() >= RUN_FILES || self.bytes >= RUN_BYTES
    }

    fn push(&mut self, number: u64, job: Job<'p>) {
        if self.jobs.is_empty() {
            self.start = number;
        }
        self.bytes = self.bytes.saturating_add(job.file.size);
        self.jobs.push(job);
    }
}
