//! `outrider node qualify`: tests what the agent assumes of Hyper-V, on this host.
//!
//! The agent runs as LocalSystem, which may open other files than an administrator. So on Windows
//! the command runs itself again as a scheduled task of that account.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use outrider_backends::qualify::{self, Options, Outcome, Verdict};
use outrider_install::local_system;
use outrider_node::Config;
use outrider_node::config::HypervisorKind;
use outrider_setup::config::{ProcessRole, load_as_service};
use outrider_terminal::{CommandError, CommandResult, output};
use serde::{Deserialize, Serialize};

const TASK: &str = "Outrider qualification";

#[derive(Debug, Args, Serialize, Deserialize)]
pub(crate) struct QualifyArgs {
    /// The configuration (TOML); that of the installed service by default
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Where to create the folder of the test VMs; the Cluster Shared Volume with most free space by default
    #[arg(long = "dir", alias = "folder", value_name = "DIR")]
    folder: Option<PathBuf>,
    /// The cluster node that a test VM migrates to and back from; any other node by default
    #[arg(long, value_name = "HOST")]
    peer: Option<String>,
    /// Save the WMI calls and their answers, with names masked, for Outrider's developers
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// Run under your own account instead of LocalSystem, which the agent uses
    #[arg(long)]
    own_account: bool,
    /// The file with the arguments of the scheduled task
    #[arg(long, hide = true, value_name = "FILE")]
    request: Option<PathBuf>,
}

#[derive(Serialize)]
struct QualifyOutput<'a> {
    assumptions: &'a [Outcome],
}

pub(super) async fn run(mut args: QualifyArgs, json: bool) -> CommandResult {
    if let Some(request) = &args.request {
        return answer_request(request).await;
    }
    for path in [&mut args.config, &mut args.folder, &mut args.record].into_iter().flatten() {
        *path = std::path::absolute(&*path)?;
    }
    let is_hyperv = matches!(load(&args)?.hypervisor, HypervisorKind::Hyperv);
    let outcomes = match cfg!(windows) && is_hyperv && !args.own_account {
        true => as_local_system(&args).await?,
        false => qualify_host(args).await?,
    };
    Ok(print_outcomes(&outcomes, json))
}

fn load(args: &QualifyArgs) -> Result<Config, CommandError> {
    let file = match &args.config {
        Some(file) => file.clone(),
        None => super::doctor::installed(ProcessRole::Node)?,
    };
    Ok(load_as_service(ProcessRole::Node, &file)?)
}

async fn qualify_host(args: QualifyArgs) -> Result<Vec<Outcome>, CommandError> {
    let config = load(&args)?;
    let options = Options { folder: args.folder, peer: args.peer, record: args.record };
    let progress = |outcome: &Outcome| eprintln!("{}: {}", outcome.id, outcome.verdict.as_str());
    let stop = async {
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
        eprintln!("removing the test VMs");
    };
    Ok(Box::pin(qualify::run(&config, options, progress, stop)).await?)
}

/// The part of the scheduled task.
async fn answer_request(request: &Path) -> CommandResult {
    let result = qualify_host(serde_json::from_slice(&std::fs::read(request)?)?).await;
    let result = result.map_err(|failure| failure.sentence());
    local_system::report(request, &serde_json::to_vec(&result)?)?;
    Ok(ExitCode::SUCCESS)
}

async fn as_local_system(args: &QualifyArgs) -> Result<Vec<Outcome>, CommandError> {
    let announce = || {
        eprintln!(
            "running as LocalSystem, in the scheduled task \"{TASK}\"; this takes some minutes"
        );
    };
    let report =
        local_system::run(TASK, "node qualify --request", &serde_json::to_vec(args)?, announce)
            .await?;
    serde_json::from_slice::<Result<Vec<Outcome>, String>>(&report)?.map_err(CommandError::refused)
}

fn print_outcomes(outcomes: &[Outcome], json: bool) -> ExitCode {
    let count = |verdict| outcomes.iter().filter(|outcome| outcome.verdict == verdict).count();
    let is_qualified = qualify::is_qualified(outcomes);
    if json {
        output::result(is_qualified, &QualifyOutput { assumptions: outcomes });
    } else {
        for outcome in outcomes {
            println!(
                "{:<10}  {:<20}  {}",
                outcome.verdict.as_str(),
                outcome.id,
                outcome.assumption
            );
            for line in
                [&outcome.detail, &outcome.consequence].into_iter().filter(|line| !line.is_empty())
            {
                println!("{:34}{line}", "");
            }
        }
        let [holds, differs, fails, not_tested] =
            [Verdict::Holds, Verdict::Differs, Verdict::Fails, Verdict::NotTested].map(count);
        let summary = if is_qualified { "qualified" } else { "NOT qualified" };
        eprintln!(
            "this host is {summary} (checks passed: {holds}, different: {differs}, \
             failed: {fails}, not tested: {not_tested})"
        );
    }
    if is_qualified { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
