//! `outrider node qualify`: tests what the agent assumes of Hyper-V, on this host.
//!
//! The agent runs as LocalSystem, which may open other files than an administrator. So on Windows
//! the command runs itself again as a scheduled task of that account.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use outrider_backends::qualify::{self, Options, Outcome, Verdict};
use outrider_node::Config;
use outrider_node::config::HypervisorKind;
use outrider_setup::config::{ProcessRole, load_as_service};
use outrider_terminal::{CommandError, CommandResult, output};
use serde::{Deserialize, Serialize};

const TASK: &str = "Outrider qualification";
const TASK_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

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

fn report_path(request: &Path) -> PathBuf {
    request.with_extension("report")
}

/// The part of the scheduled task.
async fn answer_request(request: &Path) -> CommandResult {
    let result = qualify_host(serde_json::from_slice(&std::fs::read(request)?)?).await;
    let result = result.map_err(|failure| failure.sentence());
    let partial = request.with_extension("partial");
    std::fs::write(&partial, serde_json::to_vec(&result)?)?;
    std::fs::rename(partial, report_path(request))?;
    Ok(ExitCode::SUCCESS)
}

async fn as_local_system(args: &QualifyArgs) -> Result<Vec<Outcome>, CommandError> {
    let folder = tempfile::tempdir()?;
    let request = folder.path().join("qualify.json");
    std::fs::write(&request, serde_json::to_vec(args)?)?;
    let program = std::env::current_exe()?;
    let command =
        format!("\"{}\" node qualify --request \"{}\"", program.display(), request.display());
    // The start time is never in the future, so only `/Run` starts the task.
    schtasks(&[
        "/Create", "/F", "/TN", TASK, "/RU", "SYSTEM", "/SC", "ONCE", "/ST", "00:00", "/TR",
        &command,
    ])
    .await?;
    let report = async {
        schtasks(&["/Run", "/TN", TASK]).await?;
        eprintln!(
            "running as LocalSystem, in the scheduled task \"{TASK}\"; this takes some minutes"
        );
        tokio::time::timeout(TASK_TIMEOUT, read_when_written(&report_path(&request))).await.map_err(
            |_| {
                CommandError::refused("the scheduled task left no report")
                    .hint("Run it again with --own-account.")
            },
        )
    };
    let report = report.await;
    schtasks(&["/Delete", "/F", "/TN", TASK]).await?;
    serde_json::from_slice::<Result<Vec<Outcome>, String>>(&report?)?.map_err(CommandError::refused)
}

async fn read_when_written(file: &Path) -> Vec<u8> {
    loop {
        match tokio::fs::read(file).await {
            Ok(bytes) => return bytes,
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}

async fn schtasks(args: &[&str]) -> Result<(), CommandError> {
    let output = tokio::process::Command::new("schtasks").args(args).output().await?;
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    Err(CommandError::refused(format!("cannot run as LocalSystem: {}", reason.trim()))
        .hint("Use an elevated prompt, or add --own-account."))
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
            "this host is {summary}: {holds} hold, {differs} differ, {fails} fail, {not_tested} were not tested"
        );
    }
    if is_qualified { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
