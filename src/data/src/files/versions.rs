//! `outrider files versions`

use std::ffi::OsString;
use std::process::ExitCode;

use outrider_api::{FileHistory, FileInPoint, FileVersion};
use outrider_files::VolumeSelector;
use outrider_files::versions::{self, VersionError};
use outrider_proto::shell::quote;
use outrider_reader::views::version_json;
use outrider_reader::with_volumes;
use outrider_terminal::{CommandError, CommandResult, output};

use super::history::PointSource;
use super::source::{MEMORY, failure, select_disk};
use crate::connect::Connection;
use crate::without_coordinators::OfflineAccess;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The file, as for `files get`
    path: OsString,
    /// The VM, by name or id
    #[arg(long)]
    vm: String,
    /// Only this disk of the VM: its number from 1, its id, or its slot
    #[arg(long)]
    disk: Option<String>,
    /// Only this volume, as `files list` names it
    #[arg(long, value_name = "NAME")]
    volume: Option<String>,
    /// Number of the newest recovery points to read
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Compare files up to this size by their content, and larger ones by size and time
    #[arg(long, default_value = "64MiB", value_name = "SIZE")]
    #[arg(value_parser = outrider_proto::quantity::size)]
    max_size: u64,
    #[command(flatten)]
    offline: OfflineAccess,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let source = PointSource::connect(&args.offline, &args.connection).await?;
    let mut left = source.points(&args.vm).await?;
    let mut points = Vec::new();
    while let Some(point) = left.pop_if(|_| points.len() < args.limit as usize) {
        let found = Box::pin(read(&source, &point.point_id, &args)).await;
        let error = found.as_ref().err().map(CommandError::sentence);
        points.push(FileInPoint {
            point_id: point.point_id,
            taken_unix_ms: point.taken_unix_ms,
            doubts: point.doubts,
            file: found.unwrap_or_default(),
            error,
        });
    }
    let path = args.path.to_string_lossy();
    let is_complete = points.iter().all(|point| point.error.is_none());
    if is_complete && points.iter().all(|point| point.file.is_none()) {
        let error = CommandError::new(format!(
            "{path} is in none of the newest {} recovery points of VM {:?}",
            points.len(),
            args.vm
        ));
        return Err(error.hint(
            "This command needs the full path; `outrider files find NAME --vm VM --all-points` \
             finds it. --limit reads older points.",
        ));
    }
    if json {
        output::result(
            is_complete,
            &FileHistory { points, next_point_id: left.pop().map(|point| point.point_id) },
        );
    } else {
        show(&points);
        eprintln!("{}", next_step(&args, &points));
        if !left.is_empty() {
            eprintln!("{} older recovery points were not read; raise --limit", left.len());
        }
    }
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// How to restore a version, or what to try if none could be read.
fn next_step(args: &Args, points: &[FileInPoint]) -> String {
    let mut arguments = vec![quote(args.path.to_string_lossy())];
    arguments.extend(args.disk.iter().map(|disk| format!("--disk {}", quote(disk))));
    arguments.extend(args.volume.iter().map(|volume| format!("--volume {}", quote(volume))));
    let arguments = arguments.join(" ");

    if points.iter().any(|point| point.file.is_some()) {
        format!("restore a version with `outrider files get --point POINT {arguments}`")
    } else {
        format!(
            "no version could be read. If the path is a folder, look into it with `outrider files \
             list --point POINT {arguments}`"
        )
    }
}

async fn read(
    source: &PointSource,
    point: &str,
    args: &Args,
) -> Result<Option<FileVersion>, CommandError> {
    let point = source.open(point).await?;
    let (path, max_size) = (args.path.clone(), args.max_size);
    let (point, disk) = Box::pin(select_disk(point, args.disk.as_deref())).await?;
    let choice = VolumeSelector { disk, volume: args.volume.clone() };
    let found = with_volumes(point, MEMORY, move |volumes, point| {
        (versions::identify(&volumes, &choice, path.as_encoded_bytes(), max_size), point)
    });
    match found.await? {
        Ok(found) => Ok(found.map(version_json)),
        Err(VersionError::Open(error)) => Err(failure(error)),
        Err(VersionError::Read(error)) => Err(error.into()),
    }
}

/// One row for each run of points with the same version.
fn show(points: &[FileInPoint]) {
    let key = |point: &FileInPoint| {
        (point.file.as_ref().map(|file| file.fingerprint.clone()), point.error.clone())
    };
    let rows = points.chunk_by(|a, b| key(a) == key(b)).map(|run| {
        let (newest, file) = (&run[0], run[0].file.as_ref());
        let content = match (file, &newest.error) {
            (_, Some(error)) => format!("unknown: {error}"),
            (None, _) => "no such file".to_owned(),
            (Some(file), _) if file.is_hashed => format!("{:.12}", file.fingerprint),
            (Some(_), _) => "not compared".to_owned(),
        };
        [
            newest.point_id.clone(),
            output::time(run[run.len() - 1].taken_unix_ms),
            output::time(newest.taken_unix_ms),
            run.len().to_string(),
            file.map(|file| output::bytes(file.size_bytes)).unwrap_or_default(),
            file.and_then(|file| file.modified.clone()).unwrap_or_default(),
            content,
        ]
    });
    let headers = ["point", "first seen", "last seen", "points", "size", "modified", "content"];
    output::right(output::table(headers, rows.collect()), &[3, 4]).print();
}
