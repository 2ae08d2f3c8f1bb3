//! The rules of a scan, and what it has found in one recovery point. The scanning process, the
//! coordinators and their replicated state share these types.

use serde::{Deserialize, Serialize};

use crate::ids::PointId;

/// The most matches that the result of one recovery point lists.
pub const MAX_LISTED_MATCHES: usize = 1000;
/// The most unread volumes, directories and files that it lists.
pub const MAX_LISTED_UNREAD: usize = 100;

/// The most bytes of text in the files of one set of rules.
pub const MAX_RULE_BYTES: usize = 16 << 20;

/// One file of rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleFile {
    /// As the operator has named it, for errors and findings.
    pub name: String,
    /// What its text holds.
    pub kind: RuleKind,
    /// Its content.
    pub text: String,
}

/// The language of a file of rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RuleKind {
    /// YARA rules.
    Yara,
    /// A list of MD5, SHA-1 or SHA-256 hashes of files.
    Hashes,
    /// A list of file names, which may have `*` and `?`.
    Names,
}

/// A file, a directory or a volume of a guest, named alike in each recovery point.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GuestPath {
    /// Names the volume: its drive letter, or else the id of its file system.
    pub volume_key: String,
    /// From the root of the volume, with `/`, and `:NAME` for an alternate stream. Empty: the whole
    /// volume.
    pub path: String,
    /// As the guest writes it, such as `D:\Temp\update.bin` or `/srv/www/shell.php`.
    pub display: String,
}

/// A file that a rule has matched.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileMatch {
    /// The name of the YARA rule, or the entry of the list.
    pub rule: String,
    /// The file.
    pub file: GuestPath,
    /// Its length.
    pub size_bytes: u64,
    /// Of its content, hexadecimal. Empty if that cannot be read, as after a match by name.
    pub sha256: String,
}

/// Something that was not read, or only in part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreadPart {
    /// Where it is.
    pub place: GuestPath,
    /// Why, as a clause.
    pub reason: String,
    /// The scan of this file was begun and not finished, as after a timeout. The next point
    /// inherits that while the file does not change.
    #[serde(default)]
    pub is_unfinished: bool,
}

/// How much of a recovery point was read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Coverage {
    /// The files and alternate streams for which the result holds, also the unchanged ones.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
    /// Those that were scanned for this point, because they are new or have changed.
    pub scanned_files: u64,
    /// Their size.
    pub scanned_bytes: u64,
    /// Disks and volumes that may hold files. Reserved and empty partitions do not count.
    pub unread_volumes: u64,
    /// Files and directories.
    pub unread_files: u64,
    /// Those among them whose scan was begun and not finished.
    pub unfinished_files: u64,
}

/// What rules match in one recovery point. It is the baseline from which the next point is scanned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointScan {
    /// The recovery point.
    pub point: PointId,
    /// Those of all its files, also the unchanged ones; at most [`MAX_LISTED_MATCHES`].
    pub matches: Vec<FileMatch>,
    /// How many there are in all.
    pub match_count: u64,
    /// The rules of the matches that are not listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unlisted_rules: Vec<String>,
    /// Volumes first; at most [`MAX_LISTED_UNREAD`].
    pub unread: Vec<UnreadPart>,
    /// What was read.
    pub coverage: Coverage,
}

/// What a set of rules holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleCounts {
    /// YARA rules that can be named in a match, so not the private ones.
    pub yara_rules: u64,
    /// Different hashes.
    pub hashes: u64,
    /// Different names and paths.
    pub names: u64,
}

/// How far the scan of one recovery point is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScanProgress {
    /// The files and alternate streams that were scanned so far.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
}

/// Why a set of rules is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RuleError {
    #[error("{file}, line {line}: {reason}")]
    Invalid { file: String, line: u64, reason: String },
    #[error("the files hold no rule, hash or name; check that they are the right ones")]
    Empty,
    #[error("the rules cannot be compiled, because {reason}; use fewer or simpler rules")]
    TooCostly { reason: String },
}

/// Why a scan has no result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ScanError {
    /// A retry does not help.
    #[error(transparent)]
    Rules(#[from] RuleError),
    /// Storage does not answer, or has lost data of the point or of its baseline.
    #[error("the recovery point cannot be read: {0}")]
    Storage(String),
    /// The process does not start, or ends again and again.
    #[error("the scanning process has failed: {0}")]
    Process(String),
}
