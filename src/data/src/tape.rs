//! `outrider tape`

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use outrider_offsite::{Repository, StreamReport, initialize};
use outrider_process::io::fs::FsError;
use outrider_process::io::partial::PartialFile;
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::ids::PointId;
use outrider_reader::CopyScope;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;
use tokio::fs::File;
use tokio::io::BufReader;

use super::external_copy::{BucketAccess, TargetAccess, open_copy};

/// A tape drive refuses reads that are shorter than its blocks.
const READ_BUFFER_BYTES: usize = 2 << 20;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Write recovery points of an off-site target as one tar stream. They stay encrypted
    Write(WriteArgs),
    /// Read such a stream into a folder or bucket, from which `--from TARGET --kit FILE` restores
    Read(ReadArgs),
}

#[derive(Debug, Args)]
pub(super) struct WriteArgs {
    /// The address of the target
    #[arg(long, value_name = "TARGET")]
    from: PathBuf,
    /// The recovery kit
    #[arg(long, value_name = "FILE")]
    kit: PathBuf,
    /// Only this recovery point
    #[arg(long, conflicts_with = "vm")]
    point: Option<String>,
    /// Only the points of this VM (name or id)
    #[arg(long)]
    vm: Option<String>,
    /// A new file for the stream; without it standard output
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    #[command(flatten)]
    access: TargetAccess,
}

#[derive(Debug, Args)]
pub(super) struct ReadArgs {
    /// The file or device with the stream; without it standard input
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// The recovery kit
    #[arg(long, value_name = "FILE")]
    kit: PathBuf,
    /// The address of the target; a folder is created
    #[arg(long, value_name = "TARGET")]
    to: PathBuf,
    #[command(flatten)]
    access: BucketAccess,
}

#[derive(Serialize)]
struct StreamOutput {
    point_ids: Vec<PointId>,
    bytes: u64,
    damaged_point_ids: Vec<PointId>,
    problems: Vec<String>,
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    let (report, is_complete) = match command {
        Command::Write(args) => write(args, json).await?,
        Command::Read(args) => (read(args).await?, true),
    };
    let is_complete = is_complete && report.damaged.is_empty() && report.problems.is_empty();
    for problem in &report.problems {
        eprintln!("error: {problem}");
    }
    for id in &report.damaged {
        eprintln!("error: recovery point {id} is damaged or missing in the stream");
    }
    if !report.damaged.is_empty() {
        eprintln!(
            "A target that has read this stream has what is left of them: `outrider export \
             --from TARGET --zero-lost` writes it, and reading another stream repairs them."
        );
    }
    if json {
        output::result(
            is_complete,
            &StreamOutput {
                point_ids: report.points,
                bytes: report.bytes,
                damaged_point_ids: report.damaged,
                problems: report.problems,
            },
        );
    } else {
        eprintln!(
            "recovery points in the stream: {} ({})",
            report.points.len(),
            bytes(report.bytes)
        );
    }
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Also returns whether no point that was asked for had to be left out.
async fn write(args: WriteArgs, json: bool) -> Result<(StreamReport, bool), CommandError> {
    if args.to.is_none() && (json || std::io::stdout().is_terminal()) {
        return Err(CommandError::usage("the stream cannot go to a terminal, or beside --json")
            .hint("Redirect standard output, or add --to FILE."));
    }
    if let Some(to) = args.to.as_ref().filter(|to| to.exists()) {
        return Err(CommandError::refused(format!(
            "{} exists, and is not overwritten",
            to.display()
        ))
        .hint("Name a new file. For a device, redirect standard output."));
    }
    let kit = RecoveryKit::load(&args.kit)?;
    let scope = CopyScope::Prefix(args.point.as_deref().unwrap_or_default());
    let copy = open_copy(&args.from, &args.access, Some(&kit), scope).await?;
    let repository = copy.target().ok_or_else(|| {
        CommandError::usage(format!("{} is not an off-site target", args.from.display()))
            .hint("Archive a folder of `outrider point copy` with any program.")
    })?;
    let points = copy.select(args.point.as_deref(), args.vm.as_deref())?;
    let ids = points.iter().map(|point| point.point_id.parse()).collect::<Result<Vec<_>, _>>()?;
    // A point whose root cannot be read may belong to any VM.
    let is_complete = args.point.is_some() || !copy.has_unreadable_points;
    let Some(to) = &args.to else {
        return Ok((repository.write_stream(&ids, &mut tokio::io::stdout()).await?, is_complete));
    };
    let partial = PartialFile::beside(to).map_err(FsError::io("create", to))?;
    let mut file = File::create(partial.path()).await.map_err(FsError::io("create", to))?;
    let report = repository.write_stream(&ids, &mut file).await?;
    file.sync_all().await.map_err(FsError::io("sync", to))?;
    drop(file);
    partial.finish(false).map_err(FsError::io("create", to))?;
    Ok((report, is_complete))
}

async fn read(args: ReadArgs) -> Result<StreamReport, CommandError> {
    let config = args.access.config(&args.to, RecoveryKit::load(&args.kit)?.fabric)?;
    let input: Box<dyn tokio::io::AsyncRead + Send + Unpin> = match &args.from {
        Some(from) => Box::new(File::open(from).await.map_err(FsError::io("open", from))?),
        None => Box::new(tokio::io::stdin()),
    };
    initialize(&config).await?;
    let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, input);
    Ok(Repository::open(config).await?.read_stream(&mut input).await?)
}
