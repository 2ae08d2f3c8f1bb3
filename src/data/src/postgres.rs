//! `outrider postgres`: what PostgreSQL runs to archive and to fetch its WAL.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use outrider_postgres::WalFile;
use outrider_proto::rpc::ReadAccessRequest;
use outrider_terminal::{CommandResult, output};
use serde::Serialize;

use super::backup::stream::LocalStream;
use super::connect::Connection;
use super::restore::stream::{self, ThroughAgent};
use super::without_coordinators::OfflineAccess;

/// PostgreSQL stops its recovery after a code above 125. It takes any other failure for the end of the log.
pub const STOP_RECOVERY: u8 = 255;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// The archive_command: store a WAL file through the agent of this machine; exits with 0 when it is durable
    Archive {
        /// %p
        path: PathBuf,
        #[command(flatten)]
        stream: LocalStream,
    },
    /// The restore_command: write a WAL file; exits with 1 at the end of the log, and with 255 at a gap or after any error
    Fetch(Box<Fetch>),
}

#[derive(Debug, Args)]
pub(super) struct Fetch {
    /// %f
    file: String,
    /// %p, which must not exist
    path: PathBuf,
    /// The stream of the base backups
    #[arg(long)]
    name: String,
    #[command(flatten)]
    through: ThroughAgent,
    #[command(flatten)]
    offline: OfflineAccess,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct FetchOutput {
    point_id: Option<String>,
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Archive { path, stream } => archive(&path, &stream, json)
            .await
            .map_err(|error| error.during(format!("cannot archive {}", path.display()))),
        Command::Fetch(args) => fetch(&args, json).await.or_else(|error| {
            error
                .during(format!("cannot fetch {} of stream {:?}", args.file, args.name))
                .print(json);
            Ok(STOP_RECOVERY.into())
        }),
    }
}

async fn archive(path: &Path, stream: &LocalStream, json: bool) -> CommandResult {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.parse::<WalFile>()?;
    let stored = stream.at_agent(&name).back_up(std::fs::File::open(path)?).await?;
    if json {
        output::result(true, &stored);
    }
    Ok(ExitCode::SUCCESS)
}

async fn fetch(args: &Fetch, json: bool) -> CommandResult {
    args.file.parse::<WalFile>()?;
    let request = ReadAccessRequest {
        vm: args.name.clone(),
        wal_file: args.file.clone(),
        ..Default::default()
    };
    let mut file = tokio::fs::File::create_new(&args.path).await?;
    let read =
        stream::read(request, (&args.through, &args.offline, &args.connection), &mut file).await;
    let is_found = matches!(read, Ok(Some(_)));
    if !is_found {
        std::fs::remove_file(&args.path)?;
    }
    let point_id = read?;
    if json {
        output::result(is_found, &FetchOutput { point_id });
    } else if !is_found {
        eprintln!("{} is beyond the archived log", args.file);
    }
    Ok(if is_found { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
