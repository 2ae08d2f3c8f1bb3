//! Errors that stop the node agent as a whole. Errors of a single job are [`crate::job::JobError`].

use std::net::SocketAddr;

use outrider_process::identity::IdentityError;
use outrider_process::identity::generation::GenerationError;
use outrider_process::net::ports::BindError;

/// An error that stops the process.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The identity cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The certificate belongs to another identity.
    #[error(
        "the certificate in {dir} was issued to {found}, but this agent is configured as \
         node/{expected}; {advice}"
    )]
    WrongIdentity {
        /// Path of the folder.
        dir: String,
        /// Role and name in the certificate.
        found: String,
        /// Configured name.
        expected: String,
        /// What to do.
        advice: String,
    },
    /// The stored generation of the fabric cannot be used.
    #[error(transparent)]
    Generation(#[from] GenerationError),
    /// The state folder cannot be created, or a record cannot be moved into it.
    #[error(
        "cannot prepare the state folder; set `state_dir` to a folder that the agent can write"
    )]
    StateDir(#[source] outrider_process::io::fs::FsError),
    /// A configuration value is unusable.
    #[error("{key} = {value:?} in the configuration is wrong: {reason}")]
    Config {
        /// Configuration key.
        key: &'static str,
        /// The value as written.
        value: String,
        /// What a valid value looks like.
        reason: String,
    },
    /// The metrics port cannot be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The hypervisor cannot be reached.
    #[error("the hypervisor of this host cannot be used: {0}")]
    Hypervisor(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// This build has no transport to Hyper-V.
    #[error(
        "hypervisor = \"hyperv\" needs Windows with the Hyper-V role; on Linux use hypervisor = \"qemu\""
    )]
    NoHyperV,
    /// This build has no QEMU support, or its configuration is wrong.
    #[error("the QEMU of this host cannot be used: {0}")]
    Qemu(String),
    /// Backup artifacts cannot be listed.
    #[error("cannot scan this host for orphaned checkpoints: {0}")]
    OrphanScan(String),
    /// The client of the storage tier cannot be started.
    #[error("the client of the storage tier cannot be started: {0}")]
    Storage(String),
}

/// Addresses of a started agent.
#[derive(Debug, Clone, Default)]
pub struct BoundAddresses {
    /// Address of the metrics and health endpoint.
    pub observability: Option<SocketAddr>,
}
