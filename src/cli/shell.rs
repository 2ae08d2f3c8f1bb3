//! Shell completions and man pages for packages. Both are generated from the command line's
//! definition.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, CommandFactory};
use clap_complete::Shell;
use outrider_terminal::{CommandError, CommandResult};

use crate::cli::Cli;

#[derive(Debug, Args)]
pub(crate) struct Completions {
    /// The shell
    shell: Shell,
}

#[derive(Debug, Args)]
pub(crate) struct Manual {
    /// Folder for the pages, one for each command
    dir: PathBuf,
}

/// Prints a completion script.
pub(super) fn completions(options: &Completions) -> CommandResult {
    let mut script = Vec::new();
    clap_complete::generate(options.shell, &mut Cli::command(), "outrider", &mut script);
    // As with all output, the reader may close early.
    match std::io::stdout().lock().write_all(&script) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// Writes the man pages.
pub(super) fn manual(options: &Manual) -> CommandResult {
    let write = |dir: &Path| clap_mangen::generate_to(super::help::command(), dir);
    write(&options.dir).map_err(|error| {
        CommandError::from(error).during(format!("cannot write to {}", options.dir.display()))
    })?;
    Ok(ExitCode::SUCCESS)
}
