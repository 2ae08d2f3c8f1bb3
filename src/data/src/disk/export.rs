//! `outrider disk export`: writes the guest's bytes to a raw file. The file gets its final name
//! only when it is complete.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use outrider_disk::{DiskError, export};
use outrider_process::io::partial::PartialFile;
use outrider_process::runtime::blocking;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use super::file::DiskFile;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A VHDX, AVHDX, VHD, AVHD or raw file; it and its parents are only read
    file: PathBuf,
    /// The raw file to create; it is sparse
    #[arg(value_name = "OUT.raw")]
    out: PathBuf,
    /// Replace the file if it exists
    #[arg(long = "overwrite")]
    force: bool,
}

#[derive(Serialize)]
struct ExportedDisk<'a> {
    file: &'a Path,
    size_bytes: u64,
    written_bytes: u64,
    notes: Vec<String>,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let Args { file, out, force } = args;
    let opened = DiskFile::open(&file)?;
    check_target(&opened, &file, &out, force)?;
    let mut notes = opened.print_notes();
    let sector = opened.disk().info().logical_sector;
    if sector != 512 {
        let note = format!(
            "the disk has sectors of {sector} bytes, which a raw file does not record: attach it with that size"
        );
        output::note(&note);
        notes.push(note);
    }
    let size = opened.disk().info().size;
    let partial = PartialFile::beside(&out)
        .map_err(|e| CommandError::from(e).during(format!("cannot make {}", out.display())))?;

    let stop = Arc::new(AtomicBool::new(false));
    let (asked, target) = (Arc::clone(&stop), partial.path());
    let mut writing = blocking::spawn(move || {
        let bar = output::bar();
        let written = export::to_raw_with_progress(opened.disk(), &target, &mut |done, total| {
            bar.set_length(total);
            bar.set_position(done);
            !asked.load(Ordering::Relaxed)
        });
        bar.finish_and_clear();
        written
    });
    let written = tokio::select! {
        written = &mut writing => written,
        _ = tokio::signal::ctrl_c() => {
            stop.store(true, Ordering::Relaxed);
            writing.await
        }
    };
    let failed = |e: CommandError| e.during(format!("{} could not be exported", file.display()));
    let written = written.map_err(|e| failed(e.into()))?.map_err(|e| match e {
        DiskError::Stopped { .. } => {
            CommandError::new("interrupted; nothing is left of the export")
        }
        e => failed(e.into()),
    })?;
    partial.finish(force).map_err(|e| {
        failed(CommandError::from(e).during(format!("{} could not be named", out.display())))
    })?;
    if json {
        output::result(
            true,
            &ExportedDisk { file: &out, size_bytes: size, written_bytes: written, notes },
        );
    } else {
        println!(
            "{}: {} ({size} bytes), {} of them data",
            out.display(),
            bytes(size),
            bytes(written)
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Refuses a target that exists. It always refuses a folder, and a file that belongs
/// to the disk itself.
fn check_target(
    opened: &DiskFile,
    file: &Path,
    out: &Path,
    force: bool,
) -> Result<(), CommandError> {
    let folder = match out.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    };
    if !folder.is_dir() {
        return Err(CommandError::refused(format!("there is no folder {}", folder.display()))
            .hint("Make it first, or name another one."));
    }
    if out.is_dir() {
        return Err(CommandError::refused(format!("{} is a folder", out.display()))
            .hint("Name the file to be made in it."));
    }
    if out.symlink_metadata().is_err() {
        return Ok(());
    }
    let target = out.canonicalize().unwrap_or_else(|_| out.to_owned());
    let mut sources = opened.chain().map(outrider_disk::DiskChain::files).unwrap_or_default();
    sources.push(file.to_owned());
    if sources.iter().any(|source| source.canonicalize().is_ok_and(|real| real == target)) {
        return Err(CommandError::refused(format!(
            "{} is a file of the disk itself",
            out.display()
        ))
        .hint("Name another file."));
    }
    if !force {
        return Err(CommandError::refused(format!("{} exists", out.display()))
            .hint("Name another file, or add --overwrite to replace it."));
    }
    Ok(())
}
