//! Errors of real VMs.

use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

/// Each message describes what happened, to which object, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Something is not installed.
    #[error("{what} is missing: {remedy}")]
    Missing {
        /// The missing program or file.
        what: String,
        /// How to get it.
        remedy: String,
    },
    /// An operation on a file or folder failed.
    #[error("{action} {path} failed: {source}")]
    File {
        /// The operation.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The error of the system.
        source: std::io::Error,
    },
    /// A tool failed.
    #[error("{command} ended with {status}: {output}")]
    Tool {
        /// The command line.
        command: String,
        /// The exit status.
        status: ExitStatus,
        /// The output of the tool.
        output: String,
    },
    /// A tool that could not be started.
    #[error("{command} does not start: {source}")]
    Start {
        /// The command line.
        command: String,
        /// The error of the system.
        source: std::io::Error,
    },
    /// QEMU refused a command.
    #[error("{vm}: QEMU refused {command}: {reason}")]
    Refused {
        /// The VM.
        vm: String,
        /// The command.
        command: String,
        /// QEMU's message.
        reason: String,
    },
    /// A VM's process or its monitor is gone.
    #[error("{vm}: its QEMU process is gone: {reason}")]
    Gone {
        /// The VM.
        vm: String,
        /// The known details.
        reason: String,
    },
    /// An event did not happen in time.
    #[error("{what} did not happen within {after:?}; last seen: {seen}")]
    Late {
        /// The expected event.
        what: String,
        /// The timeout.
        after: Duration,
        /// The last observed state.
        seen: String,
    },
    /// The VM or host does not exist.
    #[error("there is no {kind} {name:?} here")]
    Unknown {
        /// "host" or "VM".
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// A kernel module that cannot be used.
    #[error("kernel module {name} of {release}: {reason}")]
    Module {
        /// Its name.
        name: String,
        /// Kernel release.
        release: String,
        /// The reason.
        reason: String,
    },
}

impl Error {
    /// Converts the error of a file operation, for use with `map_err`.
    pub(crate) fn file<'a>(
        action: &'static str,
        path: &'a std::path::Path,
    ) -> impl FnOnce(std::io::Error) -> Self + 'a {
        move |source| Self::File { action, path: path.to_owned(), source }
    }
}

/// Runs a tool and returns its output.
///
/// # Errors
/// [`Error::Start`] or [`Error::Tool`].
pub(crate) fn run(command: &mut std::process::Command) -> Result<String, Error> {
    let text = format!("{command:?}");
    let output = command
        .stdin(std::process::Stdio::null())
        .output()
        .map_err(|source| Error::Start { command: text.clone(), source })?;
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(said);
    }
    let output_text = format!("{said}{}", String::from_utf8_lossy(&output.stderr));
    Err(Error::Tool { command: text, status: output.status, output: output_text.trim().to_owned() })
}
