//! `outrider bench stream`: backs files up as successive versions of one stream. All programs read a pipe,
//! and cut by content.
//! `outrider bench volume`: Outrider reads a block device, and the others get it through a pipe.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use crate::cost::{ProcessCost, time};
use crate::fabric::{BenchFabric, FabricSettings};
use crate::files;
use crate::peers::{Peer, PeerCost, Repository};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Versions of a stream, such as the dumps of two days
    #[arg(required = true, value_name = "FILE")]
    versions: Vec<PathBuf>,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, clap::Args)]
pub struct VolumeArgs {
    /// A block device that is not mounted; it is only read
    device: PathBuf,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, clap::Args)]
struct Options {
    /// Also measure these programs
    #[arg(long, value_enum, value_delimiter = ',')]
    beside: Vec<Peer>,
    /// Folder for the repositories
    #[arg(long)]
    dir: Option<PathBuf>,
}

#[derive(Serialize)]
struct Report {
    backups: Vec<StreamBackup>,
}

#[derive(Serialize)]
struct StreamBackup {
    program: &'static str,
    version: usize,
    seconds: f64,
    added_bytes: u64,
    processes: Vec<ProcessCost>,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let scratch = files::scratch(args.options.dir.as_deref())?;
    let (volume, mut backups) = (files::temporary_in(scratch.path())?, Vec::new());

    let fabric =
        BenchFabric::start(scratch.path(), volume.path(), &[], FabricSettings::SMALLEST).await?;
    for (version, file) in (1..).zip(&args.versions) {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["backup", "stream", "--name", "bench", "--stdin", "--agent"])
            .arg(fabric.socket())
            .stdin(piped(file)?);
        let (before, meter) = (fabric.stored_bytes(), fabric.meter());
        let PeerCost { took, process } =
            PeerCost::of("command", command, scratch.path(), "".as_ref()).await?;
        let mut processes = meter.stop(std::time::Instant::now()).processes;
        processes.push(process);
        backups.push(StreamBackup {
            program: "outrider",
            version,
            seconds: took.as_secs_f64(),
            added_bytes: fabric.stored_bytes() - before,
            processes,
        });
    }
    drop(fabric);
    for peer in args.options.beside {
        backups.extend(
            by_peer(Repository::for_streams(peer, scratch.path()).await?, &args.versions).await?,
        );
    }
    report(backups, json)
}

pub(super) async fn run_volume(
    VolumeArgs { device, options }: VolumeArgs,
    json: bool,
) -> CommandResult {
    let scratch = files::scratch(options.dir.as_deref())?;
    let (volume, mut backups) = (files::temporary_in(scratch.path())?, Vec::new());
    let mut fabric = BenchFabric::start_with(
        scratch.path(),
        volume.path(),
        &[],
        FabricSettings::SMALLEST,
        Some(&device),
    )
    .await?;
    for version in 1..=2 {
        // As for the others, whatever lies below the device has it in its cache.
        drop(piped(&device)?);
        let before = fabric.stored_bytes();
        let (cost, _) = fabric.back_up(1).await?;
        backups.push(StreamBackup {
            program: "outrider",
            version,
            seconds: cost.seconds,
            added_bytes: fabric.stored_bytes() - before,
            processes: cost.processes,
        });
    }
    drop(fabric);
    for peer in options.beside {
        backups.extend(
            by_peer(
                Repository::create(peer, scratch.path()).await?,
                &[device.clone(), device.clone()],
            )
            .await?,
        );
    }
    report(backups, json)
}

async fn by_peer(
    mut repository: Repository,
    versions: &[PathBuf],
) -> Result<Vec<StreamBackup>, CommandError> {
    let mut backups = Vec::new();
    for (version, file) in (1..).zip(versions) {
        let before = files::size_of(&repository.path());
        let PeerCost { took, process } = repository.back_up_stream(piped(file)?).await?;
        let added_bytes = files::size_of(&repository.path()) - before;
        backups.push(StreamBackup {
            program: repository.peer.name(),
            version,
            seconds: took.as_secs_f64(),
            added_bytes,
            processes: vec![process],
        });
    }
    Ok(backups)
}

fn report(backups: Vec<StreamBackup>, json: bool) -> CommandResult {
    if json {
        output::result(true, &Report { backups });
        return Ok(ExitCode::SUCCESS);
    }
    let row = |it: &StreamBackup| {
        let mut all = ProcessCost::default();
        it.processes.iter().for_each(|process| all.add(process));
        [
            it.program.to_owned(),
            it.version.to_string(),
            time(it.seconds),
            bytes(it.added_bytes),
            all.to_string(),
        ]
    };
    output::table(
        ["program", "version", "time", "added", "processor, largest process"],
        backups.iter().map(row).collect(),
    )
    .print();
    Ok(ExitCode::SUCCESS)
}

/// Reads the file into the page cache, and then from a thread into a pipe. The thread ends with the pipe.
fn piped(path: &Path) -> Result<io::PipeReader, CommandError> {
    let open = || {
        File::open(path).map_err(|error| {
            CommandError::from(error).during(format!("cannot read {}", path.display()))
        })
    };
    let size = io::copy(&mut open()?, &mut io::sink())?;
    let (mut file, (reader, mut writer)) = (open()?.take(size), io::pipe()?);
    std::thread::spawn(move || io::copy(&mut file, &mut writer));
    Ok(reader)
}
