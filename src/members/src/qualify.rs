//! `outrider node qualify`: tests what the agent assumes of Hyper-V, and runs its jobs, on this host.
//!
//! The agent runs as LocalSystem, which may open other files than an administrator. So on Windows
//! the command runs itself again as a scheduled task of that account.
//!
//! | file | job |
//! | --- | --- |
//! | `run` | one run from start to end, and its progress |
//! | `fabric` | the temporary fabric |
//! | `operator` | starts the jobs in that fabric, and follows them |
//! | `evidence` | the support bundle and the recording, which are saved as the run goes on |

mod evidence;
mod fabric;
mod operator;
mod run;

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use outrider_backends::qualify::{self, Outcome, Verdict};
use outrider_install::local_system::{self, RunningTask};
use outrider_node::Config;
use outrider_node::config::HypervisorKind;
use outrider_process::io::partial::PartialFile;
use outrider_setup::config::{ProcessRole, load_as_service};
use outrider_terminal::{CommandError, CommandResult, output};
use serde::{Deserialize, Serialize};

const TASK: &str = "Outrider qualification";
/// No line of a recording is longer.
const MAX_LINE_BYTES: u64 = 16 << 20;

#[derive(Debug, Args, Serialize, Deserialize)]
pub(crate) struct QualifyArgs {
    /// The configuration (TOML); that of the installed service by default
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Where to create the folder of the test VMs; the Cluster Shared Volume with most free space by default
    #[arg(long = "dir", value_name = "DIR")]
    folder: Option<PathBuf>,
    /// The cluster node that a test VM migrates to and back from; any other node by default
    #[arg(long, value_name = "HOST")]
    peer: Option<String>,
    /// The support bundle, which is rewritten as the run goes on; outrider-qualification-TIME.zip by default
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// Also save the WMI calls of the assumptions, with names masked, so that Outrider's developers can replay them
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// Run under your own account instead of LocalSystem, which the agent uses
    #[arg(long)]
    own_account: bool,
    /// The file with the arguments of the scheduled task
    #[arg(long, hide = true, value_name = "FILE")]
    request: Option<PathBuf>,
}

/// The result of a run, which is also the command's JSON.
#[derive(Serialize, Deserialize)]
struct QualifyOutput {
    assumptions: Vec<Outcome>,
    /// `None` if no archive was written.
    bundle: Option<PathBuf>,
}

/// Shows one line of progress.
type ShowLine = Arc<dyn Fn(&str) + Send + Sync>;

pub(super) async fn run(mut args: QualifyArgs, version: &'static str, json: bool) -> CommandResult {
    if let Some(request) = &args.request {
        return answer_request(request, version).await;
    }

    // The scheduled task starts in another folder.
    let now = jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S");
    let is_bundle_named = args.bundle.is_some();
    args.bundle.get_or_insert_with(|| format!("outrider-qualification-{now}.zip").into());
    let paths = [&mut args.config, &mut args.folder, &mut args.record, &mut args.bundle];
    for path in paths.into_iter().flatten() {
        *path = std::path::absolute(&*path)?;
    }

    let (_, config) = load(&args)?;
    #[cfg(windows)]
    if config.hypervisor == HypervisorKind::None {
        let assumptions = vec![qualify::shadow_copies(&config).await];
        return Ok(print_output(&QualifyOutput { assumptions, bundle: None }, json));
    }

    check_files(&args, is_bundle_named)?;

    let output =
        if cfg!(windows) && config.hypervisor == HypervisorKind::Hyperv && !args.own_account {
            as_local_system(&args).await?
        } else {
            let show = Arc::new(|line: &str| eprintln!("{line}"));
            Box::pin(run::qualify_host(&args, version, show, interrupted())).await?
        };
    Ok(print_output(&output, json))
}

/// The run rewrites both files again and again, so they must not be anything else. Only a recording may
/// replace an earlier one.
fn check_files(args: &QualifyArgs, is_bundle_named: bool) -> Result<(), CommandError> {
    let exists_already = |file: &Path, flag: &str| {
        CommandError::refused(format!("{} exists already", file.display()))
            .hint(format!("Name another file with {flag}."))
    };

    if let Some(file) = args.bundle.as_deref().filter(|_| is_bundle_named) {
        if file.try_exists()? {
            return Err(exists_already(file, "--bundle"));
        }
        drop(PartialFile::beside(file)?);
    }

    if let Some(file) = &args.record
        && let Ok(existing) = std::fs::File::open(file)
    {
        let mut first_line = Vec::new();
        BufReader::new(existing.take(MAX_LINE_BYTES)).read_until(b'\n', &mut first_line)?;
        if !str::from_utf8(&first_line).is_ok_and(qualify::is_recording) {
            return Err(exists_already(file, "--record"));
        }
    }
    Ok(())
}

fn load(args: &QualifyArgs) -> Result<(PathBuf, Config), CommandError> {
    let file = match &args.config {
        Some(file) => file.clone(),
        None => super::doctor::installed(ProcessRole::Node)?,
    };
    let config = load_as_service(ProcessRole::Node, &file)?;
    Ok((file, config))
}

async fn interrupted() {
    if tokio::signal::ctrl_c().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// The part of the scheduled task.
async fn answer_request(request: &Path, version: &'static str) -> CommandResult {
    let task = Arc::new(RunningTask::start(request)?);
    let writer = task.clone();
    let show: ShowLine = Arc::new(move |line| writer.show(line));

    // The task has no standard error.
    let show_panic = show.clone();
    std::panic::set_hook(Box::new(move |panic| show_panic(&panic.to_string())));

    let result = async {
        let args = serde_json::from_slice(&std::fs::read(request)?)?;
        Box::pin(run::qualify_host(&args, version, show, task.stop_requested())).await
    };
    let result = result.await.map_err(|failure| failure.sentence());
    task.report(&serde_json::to_vec(&result)?)?;
    Ok(ExitCode::SUCCESS)
}

async fn as_local_system(args: &QualifyArgs) -> Result<QualifyOutput, CommandError> {
    eprintln!("running as LocalSystem, in the scheduled task \"{TASK}\"; this takes some minutes");
    let request = serde_json::to_vec(args)?;
    let show = |line: &str| eprintln!("{line}");
    let report =
        local_system::run(TASK, "node qualify --request", &request, show, interrupted).await?;

    serde_json::from_slice::<Result<QualifyOutput, String>>(&report)?.map_err(CommandError::refused)
}

fn print_output(result: &QualifyOutput, json: bool) -> ExitCode {
    let is_qualified = qualify::is_qualified(&result.assumptions);
    if json {
        output::result(is_qualified, result);
    } else {
        result.assumptions.iter().for_each(print_outcome);
        print_summary(result, is_qualified);
    }

    if is_qualified { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_outcome(outcome: &Outcome) {
    println!("{:<10}  {:<20}  {}", outcome.verdict.as_str(), outcome.id, outcome.assumption);

    for line in [&outcome.detail, &outcome.consequence].into_iter().filter(|line| !line.is_empty())
    {
        println!("{:34}{line}", "");
    }
    for warning in &outcome.warnings {
        println!("{:34}warning: {warning}", "");
    }
}

fn print_summary(result: &QualifyOutput, is_qualified: bool) {
    if let Some(file) = &result.bundle {
        eprintln!("the support bundle of this run is {}", file.display());
    }

    let count = |verdict| result.assumptions.iter().filter(|it| it.verdict == verdict).count();
    let [holds, differs, fails, not_tested] =
        [Verdict::Holds, Verdict::Differs, Verdict::Fails, Verdict::NotTested].map(count);
    let summary = if is_qualified { "qualified" } else { "NOT qualified" };
    eprintln!(
        "this host is {summary} (checks passed: {holds}, different: {differs}, \
         failed: {fails}, not tested: {not_tested})"
    );
}
