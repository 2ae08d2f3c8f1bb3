//! Reads one file within the memory limit, and applies the rules to its content.

mod parts;

use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use outrider_files::diff::DiffFile;
use outrider_process::causes::with_causes;
use outrider_proto::scan::GuestPath;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};

use self::parts::FileParts;
use crate::point::{Activity, ScanLimits};
use crate::rules::{FileContext, Rules, YaraOutcome};

/// Bytes per read.
const READ_BYTES: usize = 4 << 20;
/// Each thread may hold a file of this size. Only one at a time holds a larger one.
const MAX_SMALL_FILE: u64 = 32 << 20;
/// How much of a file in parts the rules see before its scan, in bytes.
const HEAD_BYTES: u64 = 4096;
/// A file gets one more second for this many bytes.
const MIN_RATE: u64 = 4 << 20;
/// A file with more bytes in holes is not hashed.
const MAX_HASHED_HOLES: u64 = 16 << 30;

/// What the rules say about the content of a file.
#[derive(Debug, Clone, Default)]
pub(crate) struct Verdict {
    pub(crate) rules: Vec<String>,
    /// Empty unless a rule has matched.
    pub(crate) sha256: String,
    /// Why more rules may match, as a clause.
    pub(crate) unfinished: Option<String>,
}

/// Shared by the threads that scan one point.
pub(crate) struct FileScanner<'a> {
    rules: &'a Rules,
    limits: &'a ScanLimits,
    activity: &'a Activity,
    large_file: Mutex<()>,
}

impl<'a> FileScanner<'a> {
    pub(crate) fn new(rules: &'a Rules, limits: &'a ScanLimits, activity: &'a Activity) -> Self {
        Self { rules, limits, activity, large_file: Mutex::new(()) }
    }

    /// A failure of storage also makes the verdict unfinished, so the caller must check the point.
    pub(crate) fn scan(&self, file: &DiffFile) -> Verdict {
        let path = self.rules.content_rules_use_path().then(|| file.path());
        let scanned = if file.size <= self.limits.whole_file_bytes {
            self.scan_whole(file, path.as_ref())
        } else {
            self.scan_in_parts(file, path.as_ref())
        };

        scanned.unwrap_or_else(|reason| Verdict { unfinished: Some(reason), ..Verdict::default() })
    }

    /// Empty if the file cannot be read.
    pub(crate) fn sha256(&self, file: &DiffFile) -> String {
        let mut context = Context::new(&SHA256);
        let hashed = self.hash(file, |bytes| context.update(bytes));
        hashed.map(|()| hex::encode(context.finish())).unwrap_or_default()
    }

    fn scan_whole(&self, file: &DiffFile, path: Option<&GuestPath>) -> Result<Verdict, String> {
        let _turn = (file.size > MAX_SMALL_FILE).then(|| self.large_file.lock());
        let mut bytes = vec![0; file.size as usize];
        self.read(file, 0, &mut bytes)?;

        let context = FileContext { path, size: file.size, head: &bytes };
        let timeout = self.timeout(file.size);
        let yara = self.rules.yara.as_ref().map(|yara| yara.scan(&context, &bytes, timeout));
        let YaraOutcome { mut rules, unfinished } = yara.unwrap_or_default();

        let mut digests = self.rules.hashes.digests();
        digests.update(&bytes);
        rules.extend(digests.listed_hash());

        let sha256 = (!rules.is_empty()).then(|| ring::digest::digest(&SHA256, &bytes));
        Ok(Verdict { rules, sha256: sha256.map(hex::encode).unwrap_or_default(), unfinished })
    }

    fn scan_in_parts(&self, file: &DiffFile, path: Option<&GuestPath>) -> Result<Verdict, String> {
        let mut head = vec![0; file.size.min(HEAD_BYTES) as usize];
        self.read(file, 0, &mut head)?;

        let mut outcome = YaraOutcome::default();
        if let Some(yara) = &self.rules.yara {
            let context = FileContext { path, size: file.size, head: &head };
            let timeout = self.timeout(stored_bytes(file));
            let failure = OnceLock::new();
            let parts = FileParts::new(self, file, Deadline::after(timeout), &failure)?;
            outcome = yara.scan_parts(&context, parts, timeout);
            // A condition such as `not $string` holds for parts that were never searched.
            if let Some(reason) = failure.into_inner() {
                return Err(reason);
            }
        }

        let YaraOutcome { mut rules, mut unfinished } = outcome;
        if self.rules.hashes.count() > 0 {
            let mut digests = self.rules.hashes.digests();
            match self.hash(file, |bytes| digests.update(bytes)) {
                Ok(()) => rules.extend(digests.listed_hash()),
                Err(reason) => unfinished = Some(reason),
            }
        }

        let sha256 = if rules.is_empty() { String::new() } else { self.sha256(file) };
        Ok(Verdict { rules, sha256, unfinished })
    }

    fn hash(&self, file: &DiffFile, mut update: impl FnMut(&[u8])) -> Result<(), String> {
        if file.size.saturating_sub(stored_bytes(file)) > MAX_HASHED_HOLES {
            let limit = MAX_HASHED_HOLES >> 30;
            return Err(format!("it has more than {limit} GiB of holes, and is not hashed"));
        }

        let mut buffer = vec![0; file.size.min(READ_BYTES as u64) as usize];
        for offset in (0..file.size).step_by(READ_BYTES) {
            let piece = &mut buffer[..(file.size - offset).min(READ_BYTES as u64) as usize];
            self.read(file, offset, piece)?;
            update(piece);
        }
        Ok(())
    }

    fn read(&self, file: &DiffFile, mut offset: u64, buffer: &mut [u8]) -> Result<(), String> {
        for piece in buffer.chunks_mut(READ_BYTES) {
            self.activity.open_reads.fetch_add(1, Ordering::Relaxed);
            let read = file.read_at(offset, piece);
            self.activity.open_reads.fetch_sub(1, Ordering::Relaxed);
            self.activity.step();

            let length = read.map_err(|error| with_causes(&error))?;
            offset += length as u64;
            if length < piece.len() {
                return Err(format!("it ends after {offset} of its {} bytes", file.size));
            }
        }
        Ok(())
    }

    fn timeout(&self, bytes: u64) -> Duration {
        self.limits.file_timeout + Duration::from_secs(bytes / MIN_RATE)
    }
}

/// A file can claim any size, but not more data than its volume holds.
fn stored_bytes(file: &DiffFile) -> u64 {
    file.data_bytes().min(file.volume.size)
}

struct Deadline {
    start: Instant,
    timeout: Duration,
}

impl Deadline {
    fn after(timeout: Duration) -> Self {
        Self { start: Instant::now(), timeout }
    }

    fn check(&self) -> Result<(), String> {
        if self.start.elapsed() > self.timeout {
            return Err(format!("its scan has not finished in {} seconds", self.timeout.as_secs()));
        }
        Ok(())
    }
}
