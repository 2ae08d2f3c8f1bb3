//! The rules of a scan, and what it has found in one recovery point. The scanning process, the
//! coordinators and their replicated state share these types.

use serde::{Deserialize, Serialize};

use crate::ids::PointId;

/// The most matches that the result of one recovery point lists.
pub const MAX_LISTED_MATCHES: usize = 1000;
/// The most unread volumes, directories and files that it lists.
pub const MAX_LISTED_UNREAD: usize = 100;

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
    /// Volumes first; at most [`MAX_LISTED_UNREAD`].
    pub unread: Vec<UnreadPart>,
    /// What was read.
    pub coverage: Coverage,
}
