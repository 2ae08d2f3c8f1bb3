//! Runs the system's tools. All of it blocks.

use std::fmt::Display;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use serde::de::DeserializeOwned;

use super::error::MachineError;

/// The standard output of a command that succeeds.
pub(crate) fn run(program: &str, arguments: &[&str]) -> Result<Vec<u8>, MachineError> {
    let mut command = Command::new(program);
    // A signal to the agent's process group must not stop LVM while it has a device suspended.
    command
        .args(arguments)
        .env("LC_ALL", "C")
        .env("LVM_SUPPRESS_FD_WARNINGS", "1")
        .process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let process = command.spawn().map_err(|error| failed(program, arguments, error))?;
    // Nor must the OOM killer. A user other than root may not set this, and suspends nothing.
    let _ = std::fs::write(format!("/proc/{}/oom_score_adj", process.id()), "-1000");

    let output = process.wait_with_output().map_err(|error| failed(program, arguments, error))?;
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(failed(program, arguments, String::from_utf8_lossy(&output.stderr))),
    }
}

/// The report of a command that prints JSON.
pub(crate) fn report<T: DeserializeOwned>(
    program: &str,
    arguments: &[&str],
) -> Result<T, MachineError> {
    let output = run(program, arguments)?;
    serde_json::from_str(&String::from_utf8_lossy(&output))
        .map_err(|error| failed(program, arguments, error))
}

pub(crate) fn failed(program: &str, arguments: &[&str], output: impl Display) -> MachineError {
    MachineError::Command {
        command: format!("{program} {}", arguments.join(" ")),
        output: output.to_string().split_whitespace().collect::<Vec<_>>().join(" "),
    }
}
