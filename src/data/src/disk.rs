//! `outrider disk`: works on virtual disk files without a fabric.

mod create;
mod export;
mod file;
pub(super) mod guest;
mod info;
mod map;
mod restore;
mod write;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Subcommand;
use outrider_terminal::CommandResult;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the properties of a disk file, and whether it can be read with all its parents
    Info {
        /// A VHDX, AVHDX, VHD, AVHD or raw file; it is only read
        file: PathBuf,
    },
    /// Show which parts of a disk are allocated, and in which file of its chain
    Map {
        /// A VHDX, AVHDX, VHD or AVHD file; it is only read
        file: PathBuf,
    },
    /// Flatten a disk and its parents into a sparse raw file
    Export(export::Args),
    /// Restore one disk of a recovery point onto a host, and attach it to a VM
    Restore(Box<restore::Args>),
    /// Write one disk or volume of a recovery point over a block device of this Linux machine
    Write(Box<write::Args>),
    /// Create a disk
    Create(create::Args),
    /// List the volumes of a disk, or the files of one: NTFS, FAT, exFAT, ext2/3/4 or XFS on MBR, GPT or the bare disk
    Ls {
        /// The disk: VHDX, VHD, or a raw image named .raw or .img
        file: PathBuf,
        /// A directory or file on the volume
        path: Option<OsString>,
        /// List the volumes, even if there is only one
        #[arg(long, conflicts_with_all = ["path", "volume"])]
        volumes: bool,
        #[command(flatten)]
        which: guest::Which,
    },
    /// Write a file on a disk to standard output
    Cat {
        /// The disk: VHDX, VHD, or a raw image named .raw or .img
        file: PathBuf,
        /// The file on the volume
        path: OsString,
        #[command(flatten)]
        which: guest::Which,
        /// A new file to write to instead
        #[arg(long = "to", value_name = "FILE")]
        out: Option<PathBuf>,
    },
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Info { file } => info::run(&file, json),
        Command::Map { file } => map::run(&file, json),
        Command::Export(args) => export::run(args, json).await,
        Command::Restore(args) => restore::run(*args, json).await,
        Command::Write(args) => write::run(*args, json).await,
        Command::Create(args) => create::run(&args, json),
        Command::Ls { file, volumes: true, .. } => guest::ls_volumes(&file, json),
        Command::Ls { file, path, which, .. } => guest::ls(&file, path.as_deref(), &which, json),
        Command::Cat { file, path, which, out } => guest::cat(&file, &path, &which, out, json),
    }
}
