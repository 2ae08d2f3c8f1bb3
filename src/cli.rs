//! The command line: noun, then verb. This file parses it; each noun has one file in the crates
//! `manage`, `data` and `members`.

#[cfg(test)]
mod advice;
#[cfg(test)]
mod conventions;
#[cfg(test)]
mod docs;
mod examples;
mod help;
pub(crate) mod quantities;
mod shell;
pub(crate) mod spellings;
mod tips;

use clap::{Parser, Subcommand};

use outrider_terminal::CommandResult;

/// Backs up and restores VMs of Hyper-V and libvirt, machines and databases.
#[derive(Debug, Parser)]
#[command(name = "outrider", version = env!("OUTRIDER_VERSION"), propagate_version = true, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Print JSON instead of tables
    #[arg(long, global = true)]
    json: bool,
    /// Set by `demo --live` for its processes
    #[cfg(feature = "demo")]
    #[arg(long, hide = true)]
    demo_clock: Option<std::path::PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Manage(Box<outrider_cli_manage::Command>),
    #[command(flatten)]
    Data(Box<outrider_cli_data::Command>),
    #[command(flatten)]
    Members(Box<outrider_cli_members::Command>),
    /// Write one archive with logs and checks for a bug report
    SupportBundle(Box<outrider_cli_members::support_bundle::SupportBundleArgs>),
    /// Demonstrate backups, a migration and restores on this machine
    #[cfg(feature = "demo")]
    Demo(Box<outrider_demo::Options>),
    /// Print a completion script for a shell
    Completions(shell::Completions),
    /// Write man pages
    Manual(shell::Manual),
    /// Measure this machine
    #[cfg(feature = "bench")]
    #[command(subcommand)]
    Bench(outrider_bench::Command),
}

impl Cli {
    pub(crate) fn wants_json(&self) -> bool {
        #[cfg(feature = "demo")]
        if matches!(self.command, Command::Demo(_)) {
            // `demo` prints its own single JSON object, whether it fails or not.
            return false;
        }
        self.json
    }

    pub(crate) async fn run(self) -> CommandResult {
        let json = self.json;
        #[cfg(feature = "demo")]
        if let Some(file) = self.demo_clock {
            outrider_process::runtime::clock::LAG_FILE.get_or_init(|| file);
        }
        match self.command {
            Command::Manage(command) => command.run(json).await,
            Command::Data(command) => command.run(json).await,
            Command::Members(command) => command.run(env!("OUTRIDER_VERSION"), json).await,
            Command::SupportBundle(args) => args.run(env!("OUTRIDER_VERSION"), json).await,
            #[cfg(feature = "demo")]
            Command::Demo(options) => outrider_demo::run(*options, json)
                .await
                .map_err(outrider_terminal::CommandError::spanning_lines),
            Command::Completions(options) => shell::completions(&options),
            Command::Manual(options) => shell::manual(&options),
            #[cfg(feature = "bench")]
            Command::Bench(command) => outrider_bench::run(command, json)
                .await
                .map_err(outrider_terminal::CommandError::spanning_lines),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definition_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn node_is_a_process_and_a_service() {
        Cli::try_parse_from(["outrider", "node", "--config", "n.toml"]).expect("a process");
        Cli::try_parse_from(["outrider", "node", "install", "--quiet"]).expect("a service");
        Cli::try_parse_from(["outrider", "node"]).expect_err("neither");
    }

    #[test]
    fn coordinator_is_a_process_and_a_noun() {
        Cli::try_parse_from(["outrider", "coordinator", "--config", "c.toml"]).expect("a process");
        Cli::try_parse_from(["outrider", "coordinator", "add", "4", "a:1"]).expect("a command");
        Cli::try_parse_from(["outrider", "coordinator"]).expect_err("neither");
    }

    #[test]
    fn storage_is_a_process_and_a_tool() {
        Cli::try_parse_from(["outrider", "storage", "--config", "s.toml"]).expect("a process");
        Cli::try_parse_from(["outrider", "storage", "inspect", "seg"]).expect("a tool");
        Cli::try_parse_from(["outrider", "storage"]).expect_err("neither");
    }
}
