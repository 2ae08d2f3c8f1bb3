//! Ties a data folder to its member. Raft's promises belong to one member: another one that
//! continued with the folder could vote twice.

use std::fmt;
use std::path::{Path, PathBuf};

use outrider_process::io::fs::{self, FsError};
use serde::{Deserialize, Serialize};

/// Name of the file in the data folder that records the member.
const OWNER_FILE: &str = "member.json";

/// The member that a data folder belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// Id of the fabric.
    pub fabric: String,
    /// The member's number.
    pub id: u64,
    /// The name in the member's certificate.
    pub name: String,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "coordinator {} with id {} in fabric {}", self.name, self.id, self.fabric)
    }
}

/// Why a data folder must not be used.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    /// The folder belongs to another member.
    #[error(
        "{dir} holds the data of {found}, and the configuration is of {expected}: correct `name`, `id` and `data_dir`; two \
         members never share a folder or an id"
    )]
    OtherMember {
        /// The data folder.
        dir: PathBuf,
        /// The member that the folder belongs to.
        found: Box<Owner>,
        /// The member in the configuration.
        expected: Box<Owner>,
    },
    /// The file with the member is damaged.
    #[error("{path} cannot be read; remove it if {dir} is the folder of {expected}", dir = .path.parent().unwrap_or(.path).display())]
    Damaged {
        /// The damaged file.
        path: PathBuf,
        /// The member in the configuration.
        expected: Box<Owner>,
        /// The parse error.
        source: serde_json::Error,
    },
    /// The file system reported an error.
    #[error(transparent)]
    Fs(#[from] FsError),
}

/// Records this member as the owner of the folder, unless it belongs to another one. Folders of the
/// first builds of 0.1 have no owner.
///
/// # Errors
/// [`FolderError`].
pub(crate) fn claim(dir: &Path, owner: &Owner) -> Result<(), FolderError> {
    if self::owner(dir, owner)? {
        return Ok(());
    }
    let text = serde_json::to_vec(owner).expect("texts and numbers always encode");
    Ok(fs::write_atomic(&dir.join(OWNER_FILE), &text)?)
}

/// Whether the folder already belongs to this member; `false` if it has no owner. Changes nothing.
///
/// # Errors
/// [`FolderError`], for example if the folder belongs to another member.
pub(crate) fn owner(dir: &Path, owner: &Owner) -> Result<bool, FolderError> {
    let path = dir.join(OWNER_FILE);
    let text = match std::fs::read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(FsError::io("read", &path)(error).into()),
    };
    let expected = || Box::new(owner.clone());
    let found: Owner = serde_json::from_slice(&text).map_err(|source| FolderError::Damaged {
        path,
        expected: expected(),
        source,
    })?;
    if found == *owner {
        return Ok(true);
    }
    Err(FolderError::OtherMember {
        dir: dir.to_owned(),
        found: Box::new(found),
        expected: expected(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_of_a_data_folder_is_read_as_it_was_stored() {
        outrider_state::golden::check::<Owner>("folder-owner");
    }

    #[test]
    fn a_folder_stays_its_members() {
        let dir = tempfile::tempdir().expect("a folder");
        let owner = |id, name: &str| Owner { fabric: "f".to_owned(), id, name: name.to_owned() };
        claim(dir.path(), &owner(1, "c1")).expect("a new one");
        claim(dir.path(), &owner(1, "c1")).expect("its own");
        for other in [owner(2, "c1"), owner(2, "c2")] {
            let error = claim(dir.path(), &other).expect_err("another member's").to_string();
            assert!(
                error.contains("coordinator c1 with id 1") && error.contains("`data_dir`"),
                "{error}"
            );
        }
        std::fs::write(dir.path().join(OWNER_FILE), "{").expect("written");
        let error = claim(dir.path(), &owner(1, "c1")).expect_err("damaged").to_string();
        assert!(error.contains("member.json"), "{error}");
    }
}
