//! The highest generation of the fabric that a process has seen, stored durably.
//!
//! Each recovery of the coordinators starts a new generation. Coordinators from before the recovery
//! have an older history, so a process that has seen the newer generation ignores them.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::io::fs::{self, FsError};

const FILE: &str = "generation";

/// The highest generation seen, stored in a data folder.
#[derive(Debug)]
pub struct Generation {
    path: PathBuf,
    highest: Mutex<u64>,
}

/// A generation that cannot be accepted.
#[derive(Debug, thiserror::Error)]
pub enum GenerationError {
    /// The coordinator is from before a recovery.
    #[error(
        "the fabric's coordinators were recovered (generation {current}), and this coordinator is from before that (generation \
         {found}): stop it, move its data_dir away, and add it as a new member with `outrider coordinator add`"
    )]
    Older {
        /// Highest generation seen.
        current: u64,
        /// The coordinator's generation.
        found: u64,
    },
    /// The file does not contain a generation.
    #[error(
        "{path} does not hold a number; restore it, or write the fabric's generation into it (`outrider status`)"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
    },
    /// The generation cannot be stored, so the coordinator must not be obeyed.
    #[error("cannot save the fabric's generation")]
    Fs(#[from] FsError),
}

impl Generation {
    /// Reads the generation from a data folder; 0 if the folder has none.
    ///
    /// # Errors
    /// [`GenerationError::Damaged`], [`GenerationError::Fs`].
    pub fn open(dir: &Path) -> Result<Self, GenerationError> {
        let path = dir.join(FILE);
        let highest = match std::fs::read_to_string(&path) {
            Ok(text) => {
                text.trim().parse().map_err(|_| GenerationError::Damaged { path: path.clone() })?
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
            Err(error) => return Err(FsError::io("read", &path)(error).into()),
        };
        Ok(Self { path, highest: Mutex::new(highest) })
    }

    /// The highest generation seen.
    pub fn highest(&self) -> u64 {
        *self.highest.lock()
    }

    /// Checks a coordinator's generation. A newer one is stored durably before this returns.
    ///
    /// # Errors
    /// [`GenerationError::Older`]: ignore this coordinator. [`GenerationError::Fs`].
    pub fn admit(&self, found: u64) -> Result<(), GenerationError> {
        let mut highest = self.highest.lock();
        if found < *highest {
            return Err(GenerationError::Older { current: *highest, found });
        }
        if found > *highest {
            fs::write_atomic(&self.path, format!("{found}\n").as_bytes())?;
            *highest = found;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_generation_is_remembered_and_an_older_one_refused() {
        let dir = tempfile::tempdir().expect("a folder");
        let seen = Generation::open(dir.path()).expect("a new folder");
        seen.admit(0).expect("a fabric that was never recovered");
        assert!(!dir.path().join(FILE).exists(), "nothing to remember yet");
        seen.admit(2).expect("newer");
        let again = Generation::open(dir.path()).expect("opens");
        assert_eq!(again.highest(), 2);
        let error = again.admit(1).expect_err("older").to_string();
        assert!(error.contains("outrider coordinator add"), "{error}");
        again.admit(2).expect("the same");
    }
}
