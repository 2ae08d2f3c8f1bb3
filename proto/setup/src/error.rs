//! Why a fabric's folder cannot be created, opened or extended.

use std::path::PathBuf;

use outrider_process::config::ConfigError;
use outrider_process::identity::IdentityError;
use outrider_process::identity::token::TokenError;
use outrider_process::io::fs::FsError;
use outrider_process::secret::kek::KekError;
use outrider_process::secret::kit::KitError;

/// Why setting up a fabric or one of its members failed.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The folder for a new fabric has other content.
    #[error("{} is not an empty folder; nothing was written", .0.display())]
    NotEmpty(PathBuf),
    /// The folder has keys and nothing else.
    #[error(
        "{} holds the keys of a fabric, but no recovery kit and no members, as a failed `fabric init` leaves it; nothing was written",
        .0.display()
    )]
    KeysOnly(PathBuf),
    /// The folder still has the mark of a running `fabric init`.
    #[error(
        "{} holds a part of a fabric: `fabric init` or `recover` was interrupted, or is still \
         running",
        .0.display()
    )]
    Unfinished(PathBuf),
    /// The name cannot be a folder name.
    #[error("{0:?} cannot be the name of a member")]
    InvalidName(String),
    /// The member's identity folder exists.
    #[error("{} exists; nothing was written", .0.display())]
    IdentityExists(PathBuf),
    /// A new recovery kit would replace a file, which may be the only copy of a key.
    #[error(
        "{} exists, and may hold keys that the new recovery kit lacks; name another file",
        .0.display()
    )]
    KitExists(PathBuf),
    /// The fabric's folder has no identities, and none was named.
    #[error("there are no identities to renew; nothing was written")]
    NothingToRenew,
    /// The CA certificate names a fabric with a malformed id.
    #[error("the CA certificate is for fabric {0:?}, which is not a fabric id")]
    InvalidFabricId(String),
    /// The fabric's folder lacks `site.toml`.
    #[error("{} was not made by `outrider up`", .0.display())]
    NotASite(PathBuf),
    /// A later start of `outrider up` names a new folder for backups.
    #[error("this fabric does not keep backups in {}; nothing was started", .0.display())]
    UnknownStorageDir(PathBuf),
    /// A site would listen on an address of another machine.
    #[error("this machine does not have the address {0}; nothing was started")]
    ForeignAddress(std::net::IpAddr),
    /// A site is to change from or to a host name.
    #[error("--address can only replace one IP address by another in {}", .0.display())]
    NamedAddress(PathBuf),
    /// The system reports no usable host name.
    #[error("cannot determine this machine's host name")]
    NoHostName,
    /// The file of a join token cannot be read.
    #[error("cannot read the join token in {}", path.display())]
    TokenFile {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The text is not a join token.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// A file or folder cannot be read or written.
    #[error(transparent)]
    Fs(#[from] FsError),
    /// A certificate cannot be issued, read or written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The key-encryption key cannot be read.
    #[error(transparent)]
    Kek(#[from] KekError),
    /// The recovery kit cannot be read or encoded.
    #[error(transparent)]
    Kit(#[from] KitError),
    /// `site.toml` cannot be read.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

impl SetupError {
    /// What the operator can do, where the message does not say it.
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::NotEmpty(_) => {
                "Choose a new folder: a fabric's keys are never overwritten. `outrider fabric issue` adds members."
            }
            Self::KeysOnly(_) => {
                "Rename the folder, and run this command again. Delete the old folder only if no backup was ever made with its keys."
            }
            Self::Unfinished(_) => {
                "Delete the folder, and run `outrider fabric init` or `recover` again."
            }
            Self::InvalidName(_) => "Use a name without slashes that does not begin with a dot.",
            Self::IdentityExists(_) => {
                "Remove the folder first if this identity is to be replaced."
            }
            Self::NothingToRenew => {
                "Name folders with a cert.pem by --identity DIR, or issue identities with `outrider fabric issue`."
            }
            Self::NotASite(_) => {
                "Name another folder with --dir, or start its members one by one, as `outrider fabric init` showed."
            }
            Self::UnknownStorageDir(_) => {
                "Leave --storage-dir out. The folders for backups are chosen at the first start."
            }
            Self::ForeignAddress(_) => {
                "Give the machine that address, or name one that it has with --address."
            }
            Self::NamedAddress(_) => {
                "Change `listen`, `members`, `advertise` and `coordinators` in its .toml files."
            }
            Self::NoHostName => "Give it with --name.",
            Self::Token(_) => "A token is one line that `outrider fabric token create` printed.",
            _ => return None,
        })
    }

    /// Whether nothing was changed, and a retry fails too until the operator acts.
    pub fn is_refusal(&self) -> bool {
        matches!(
            self,
            Self::NotEmpty(_)
                | Self::KeysOnly(_)
                | Self::Unfinished(_)
                | Self::IdentityExists(_)
                | Self::KitExists(_)
                | Self::NothingToRenew
                | Self::NotASite(_)
                | Self::UnknownStorageDir(_)
                | Self::ForeignAddress(_)
                | Self::NamedAddress(_)
        )
    }

    /// Whether an argument is malformed.
    pub fn is_invalid_argument(&self) -> bool {
        matches!(self, Self::InvalidName(_) | Self::Token(_))
    }
}
