//! Errors of virtual disks, with messages that an operator can act on.

use std::io;
use std::path::{Path, PathBuf};

/// Every failure of this crate. The message names the file, what was found, what was expected and,
/// where there is a remedy, what to do.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The file's format is not supported.
    #[error(
        "{} is not a virtual disk that can be read: found {found}; expected a VHDX, AVHDX, VHD or AVHD file, or a raw \
         image named .raw or .img. Check that the path names the VM's disk and that it was copied completely",
        path.display()
    )]
    NotAVirtualDisk {
        /// The file.
        path: PathBuf,
        /// What the file looks like instead.
        found: String,
    },
    /// The file ends before something that it refers to.
    #[error(
        "{} is cut off: its {structure} needs the file to be at least {needed} bytes long, but it has {found}. \
         Copy the file again or use another copy of it",
        path.display()
    )]
    Truncated {
        /// The file.
        path: PathBuf,
        /// The structure that extends beyond the end.
        structure: &'static str,
        /// Required file length in bytes.
        needed: u64,
        /// Actual file length in bytes.
        found: u64,
    },
    /// The file has its full length, but its content violates the format or is inconsistent.
    #[error("{} is damaged: its {structure} {detail}. Restore the disk or use another copy of the file", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The damaged structure.
        structure: &'static str,
        /// What was found there and what was expected.
        detail: String,
    },
    /// The file is valid but uses a feature that this version does not support.
    #[error("{} cannot be used: its {structure} {detail}", path.display())]
    Unsupported {
        /// The file.
        path: PathBuf,
        /// The structure in question.
        structure: &'static str,
        /// The feature found, and what is supported.
        detail: String,
    },
    /// A differencing disk's parent is at none of the locations that the child names.
    #[error(
        "{} is a differencing disk and its parent was not found at {}. Put the parent back or copy the whole \
         checkpoint chain into one folder",
        child.display(),
        join_paths(tried)
    )]
    ParentMissing {
        /// The file whose parent is missing.
        child: PathBuf,
        /// The locations searched, in order.
        tried: Vec<PathBuf>,
    },
    /// The parent exists, but it is not the disk that the child was made from, or it has changed
    /// since.
    #[error(
        "{} does not belong to its parent {}: the {what} of the parent should be {expected} but is {found}. \
         The parent was changed or replaced after the child was made; reading them together would give wrong data",
        child.display(),
        parent.display()
    )]
    ParentMismatch {
        /// The differencing disk.
        child: PathBuf,
        /// The file found in the parent's place.
        parent: PathBuf,
        /// The property that differs.
        what: &'static str,
        /// The value that the child expects.
        expected: Box<str>,
        /// The value that the parent has.
        found: Box<str>,
    },
    /// A chain that leads back to itself.
    #[error("the checkpoint chain of {} is circular: {} is its own ancestor", leaf.display(), again.display())]
    ChainCycle {
        /// The leaf that was opened.
        leaf: PathBuf,
        /// The file that occurs twice.
        again: PathBuf,
    },
    /// The chain has more files than any hypervisor creates.
    #[error("the checkpoint chain of {} has more than {limit} files; merge checkpoints first", leaf.display())]
    ChainTooDeep {
        /// The leaf that was opened.
        leaf: PathBuf,
        /// The limit.
        limit: usize,
    },
    /// The caller tried to read or write outside the disk.
    #[error("{} bytes at offset {offset} are outside of {}, which has {size} bytes", len, path.display())]
    OutOfBounds {
        /// The file.
        path: PathBuf,
        /// First byte of the request.
        offset: u64,
        /// Number of bytes of the request.
        len: u64,
        /// Size of the virtual disk.
        size: u64,
    },
    /// The format cannot represent the requested disk.
    #[error("{} cannot be created with {option} {value}: it must be {expected}", path.display())]
    InvalidOption {
        /// The file to be created.
        path: PathBuf,
        /// The option's name.
        option: &'static str,
        /// The value given.
        value: String,
        /// The accepted values.
        expected: &'static str,
    },
    /// Two disks that must have the same size do not.
    #[error("the disks have different sizes: {left} and {right} bytes")]
    SizesDiffer {
        /// Size of the first disk.
        left: u64,
        /// Size of the second disk.
        right: u64,
    },
    /// An earlier write or flush failed, so the writer no longer knows what is on stable storage.
    #[error(
        "{} cannot be written any more because an earlier write or flush failed; open it again, which replays its log",
        path.display()
    )]
    WriterFailed {
        /// The file.
        path: PathBuf,
    },
    /// The caller cancelled the operation.
    #[error("{} was not finished: it was asked to stop; nothing is left of it", path.display())]
    Stopped {
        /// The file that was being written.
        path: PathBuf,
    },
    /// An operating system call failed.
    #[error("could not {op} {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The failed operation, as a verb.
        op: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
}

impl DiskError {
    /// Whether another process has the file open or locked, so that a later attempt may succeed.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_busy(source))
    }

    /// What is wrong with the disk whose leaf is `leaf`, as a clause without a remedy. `None` if the
    /// error is not the fault of its files.
    #[must_use]
    pub fn damage_of(&self, leaf: &Path) -> Option<String> {
        let (path, clause) = match self {
            Self::NotAVirtualDisk { path, found } => (path, format!("it is {found}")),
            Self::Corrupt { path, structure, detail } => {
                (path, format!("its {structure} {detail}"))
            }
            Self::Truncated { path, structure, needed, .. } => {
                (path, format!("its {structure} ends at {needed}, beyond the end of the file"))
            }
            Self::ParentMissing { child, tried } => {
                (child, format!("its parent is not at {}", join_paths(tried)))
            }
            Self::ParentMismatch { child, parent, .. } => {
                (child, format!("its parent {} was changed or replaced", parent.display()))
            }
            Self::ChainCycle { again, .. } => (again, "it is its own ancestor".to_owned()),
            _ => return None,
        };

        if path == leaf {
            return Some(clause);
        }
        Some(format!("it depends on {}, and {clause}", path.display()))
    }

    pub(crate) fn io(path: &Path, op: &'static str) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { path, op, source }
    }
}

/// Whether a call has failed because another process has the file open or locked.
#[must_use]
pub fn is_busy(error: &io::Error) -> bool {
    /// `ERROR_SHARING_VIOLATION`, `ERROR_LOCK_VIOLATION` and `ERROR_USER_MAPPED_FILE`, for which the
    /// standard library has no kind.
    const WINDOWS_CODES: [i32; 3] = [32, 33, 1224];

    matches!(error.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::ExecutableFileBusy)
        || cfg!(windows) && error.raw_os_error().is_some_and(|code| WINDOWS_CODES.contains(&code))
}

fn join_paths(paths: &[PathBuf]) -> String {
    if paths.is_empty() {
        return "any place (the file names none)".to_owned();
    }
    paths.iter().map(|p| p.display().to_string()).collect::<Vec<_>>().join(", ")
}

/// A fault found in bytes alone, before the file they belong to is known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The structure is shorter than required.
    #[error("{structure} is cut off: {needed} bytes needed, {found} found")]
    Truncated {
        /// The structure.
        structure: &'static str,
        /// Bytes needed.
        needed: u64,
        /// Bytes found.
        found: u64,
    },
    /// The bytes violate the format.
    #[error("{structure} {detail}")]
    Corrupt {
        /// The structure.
        structure: &'static str,
        /// What was found and what was expected.
        detail: String,
    },
    /// Valid, but not supported.
    #[error("{structure} {detail}")]
    Unsupported {
        /// The structure.
        structure: &'static str,
        /// The feature found.
        detail: String,
    },
}

impl FormatError {
    pub(crate) fn corrupt(structure: &'static str, detail: impl Into<String>) -> Self {
        Self::Corrupt { structure, detail: detail.into() }
    }

    pub(crate) fn unsupported(structure: &'static str, detail: impl Into<String>) -> Self {
        Self::Unsupported { structure, detail: detail.into() }
    }

    /// The same fault, with the path of the file that has it.
    pub fn in_file(self, path: &Path) -> DiskError {
        let path = path.to_owned();
        match self {
            Self::Truncated { structure, needed, found } => {
                DiskError::Truncated { path, structure, needed, found }
            }
            Self::Corrupt { structure, detail } => DiskError::Corrupt { path, structure, detail },
            Self::Unsupported { structure, detail } => {
                DiskError::Unsupported { path, structure, detail }
            }
        }
    }
}
