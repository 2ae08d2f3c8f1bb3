//! `outrider support-bundle`: writes what a developer needs to find a fault into one archive.
//!
//! Each part is tried, and the archive lists those that could not be read. No key, identity or data
//! folder is copied, and all text is redacted.

mod members;

use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::future::LocalBoxFuture;
use outrider_api as api;
use outrider_client::Operator;
use outrider_node::saved_calls;
use outrider_process::doctor::Finding;
use outrider_process::io::fs::write_private;
use outrider_process::support::{Bundle, MissingPart};
use outrider_setup::config::{ProcessRole, load_as_service};
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;
use serde_json::json;

use self::members::{LocalMembers, LogSource, Member};
use crate::connect::Connection;

/// How much of the end of each log is taken.
const MAX_LOG_BYTES: u64 = 16 << 20;
const MAX_JOURNAL_LINES: &str = "50000";
/// A provider that hangs must not keep the other parts from being written.
const PART_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Debug, Args)]
pub struct SupportBundleArgs {
    /// The archive, or - for standard output; outrider-support-TIME.zip by default
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// The configuration of a member on this machine; those of the installed services by default
    #[arg(long, value_name = "FILE")]
    config: Vec<PathBuf>,
    /// The folder of `outrider up`
    #[arg(long)]
    dir: Option<PathBuf>,
    /// A further log, such as that of a process that you started yourself
    #[arg(long, value_name = "FILE")]
    log: Vec<PathBuf>,
    /// Cover only this machine, and do not ask the coordinators
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct BundleOutput<'a> {
    file: &'a Path,
    files: &'a [String],
    missing: &'a [MissingPart],
}

impl SupportBundleArgs {
    /// Writes the archive. `version` is that of the program, with its commit. The future is boxed, so
    /// that it is compiled in this crate and not in the binary.
    #[inline(never)]
    pub fn run(self, version: &'static str, json: bool) -> LocalBoxFuture<'static, CommandResult> {
        Box::pin(run(self, version, json))
    }
}

async fn run(args: SupportBundleArgs, version: &str, json: bool) -> CommandResult {
    let now = jiff::Timestamp::now();
    let default_name = || format!("outrider-support-{}.zip", now.strftime("%Y%m%d-%H%M%S")).into();
    let target: PathBuf = args.to.clone().unwrap_or_else(default_name);
    if target == Path::new("-") {
        let contents = collect(&args).await?.finish(version)?;
        let mut stdout = std::io::stdout();
        stdout.write_all(&contents.archive)?;
        stdout.flush()?;
        return Ok(ExitCode::SUCCESS);
    }

    if target.try_exists()? {
        return Err(CommandError::refused(format!("{} exists already", target.display()))
            .hint("Name another file with --to."));
    }
    let place = outrider_process::io::partial::PartialFile::beside(&target)?;
    let contents = collect(&args).await?.finish(version)?;
    write_private(&place.path(), &contents.archive)?;
    place.finish(false)?;

    print_result(&target, &contents.files, &contents.missing, json);
    Ok(ExitCode::SUCCESS)
}

async fn collect(args: &SupportBundleArgs) -> Result<Bundle, CommandError> {
    let local = LocalMembers::find(&args.config, args.dir.as_deref(), &args.log)?;

    let mut bundle = Bundle::default();
    for (position, member) in local.members.iter().enumerate() {
        let folder = format!("{}-{}", member.role.as_str(), position + 1);
        eprintln!("examining the {} of {}", member.role.as_str(), member.config.display());
        add_member(&mut bundle, &folder, member).await;
    }
    if local.members.is_empty() {
        bundle.note_missing("members", "no service is installed here; use --config or --dir");
    }
    if local.logs.is_empty() {
        bundle
            .note_missing("logs", "no member writes a log file; add the output of one with --log");
    }
    for (position, log) in local.logs.iter().enumerate() {
        let name = format!("logs/{}-{}", position + 1, log.name());
        bundle.add_text(&name, read_log(log).await);
    }

    if !args.local {
        eprintln!("asking the coordinators for the fabric's jobs and its other machines");
        let added = match local.open_operator(&args.connection) {
            Ok(operator) => add_fabric(&mut bundle, &operator).await,
            Err(error) => Err(error),
        };
        if let Err(error) = added {
            bundle.note_missing("fabric", &error.sentence());
        }
    }

    Ok(bundle)
}

async fn add_member(bundle: &mut Bundle, folder: &str, member: &Member) {
    let Member { role, config, .. } = member;
    let Some(settings) = &member.settings else {
        // The parser's message may quote a line with a secret.
        let reason =
            format!("{0} cannot be loaded; run `outrider config check {0}`", config.display());
        return bundle.note_missing(folder, &reason);
    };
    bundle.add_config(&format!("{folder}/config.toml"), settings.clone());

    let findings = timed(async {
        let findings = Box::pin(crate::doctor::examine(*role, config)).await;
        findings.map_err(|error| error.sentence())
    });
    let findings = findings.await.map(|findings| findings.iter().map(finding_json).collect());
    bundle.add_json(&format!("{folder}/doctor.json"), findings);

    if *role == ProcessRole::Node
        && let Ok(agent) = load_as_service::<outrider_node::Config>(*role, config)
    {
        add_agent(bundle, folder, &agent).await;
    }
}

async fn add_agent(bundle: &mut Bundle, folder: &str, agent: &outrider_node::Config) {
    if let Some(classes) = timed(outrider_backends::wmi_classes(agent)).await.transpose() {
        bundle.add_text(&format!("{folder}/wmi-classes.jsonl"), classes);
    }

    for file in saved_calls::files(&agent.state_dir()) {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        bundle.add_text(&format!("{folder}/wmi-calls/{name}"), read_end(&file));
    }
}

async fn add_fabric(bundle: &mut Bundle, operator: &Operator) -> Result<(), CommandError> {
    let archive = operator.call_raw(api::support_calls::bundle(), &()).await?;
    Ok(bundle.merge(&archive)?)
}

pub(crate) fn finding_json(finding: &Finding) -> serde_json::Value {
    json!({
        "area": finding.area,
        "what": finding.what,
        "verdict": format!("{:?}", finding.verdict).to_lowercase(),
        "detail": finding.detail,
    })
}

pub(crate) async fn timed<T>(part: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let result = tokio::time::timeout(PART_TIMEOUT, Box::pin(part)).await;
    result.unwrap_or_else(|_| Err(format!("no answer within {} seconds", PART_TIMEOUT.as_secs())))
}

async fn read_log(log: &LogSource) -> Result<String, String> {
    if let LogSource::File(file) = log {
        return read_end(file);
    }

    let mut command = tokio::process::Command::new("journalctl");
    command.args(["--no-pager", "--output=short-iso", "--unit=outrider*"]);
    command.args(["--lines", MAX_JOURNAL_LINES]);
    let failure = |error: std::io::Error| format!("cannot run journalctl: {error}");
    let ended = timed(async { command.kill_on_drop(true).output().await.map_err(failure) }).await?;

    if !ended.status.success() {
        return Err(format!(
            "journalctl failed: {}",
            String::from_utf8_lossy(&ended.stderr).trim()
        ));
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

/// The last whole lines of a file.
pub(crate) fn read_end(path: &Path) -> Result<String, String> {
    let read = || {
        let mut file = std::fs::File::open(path)?;
        let start = file.metadata()?.len().saturating_sub(MAX_LOG_BYTES);
        file.seek(SeekFrom::Start(start))?;

        let mut bytes = Vec::new();
        file.take(MAX_LOG_BYTES).read_to_end(&mut bytes)?;
        Ok::<_, std::io::Error>((start, bytes))
    };
    let (start, bytes) =
        read().map_err(|error| format!("cannot read {}: {error}", path.display()))?;

    // A part of a line may have lost the word by which its secret is recognized.
    let text = String::from_utf8_lossy(&bytes);
    let whole_lines = if start == 0 { &text } else { text.split_once('\n').unwrap_or_default().1 };
    Ok(whole_lines.to_owned())
}

fn print_result(file: &Path, files: &[String], missing: &[MissingPart], json: bool) {
    if json {
        return output::result(true, &BundleOutput { file, files, missing });
    }

    for MissingPart { part, reason } in missing {
        output::note(format_args!("the archive lacks {part}: {}", reason));
    }
    println!("wrote {} with {} files", file.display(), files.len());
    eprintln!(
        "It has been sent nowhere. It names your hosts, VMs, paths and addresses, so look through \
         it before you pass it on."
    );
}
