//! `outrider export`: restores to files on this machine, directly from the storage nodes.

pub(crate) mod local;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args as ClapArgs, ValueEnum};
use outrider_api::{ReadAction, ReadPurpose};
use outrider_node::restore::ImageKind;
use outrider_repository::LostRange;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use super::connect::Connection;
use super::which::PointSelector;
use super::without_coordinators::OfflineAccess;
use crate::export::local::{
    ExportConsent, ExportScope, STORAGE_TIMEOUT, announce_outage, export_and_report_loss,
    report_lost,
};

#[derive(Debug, ClapArgs)]
pub(super) struct Args {
    #[command(flatten)]
    which: PointSelector,
    /// A folder for the disk files; nothing in it is overwritten
    #[arg(long)]
    to: PathBuf,
    /// The disks as they were at this checkpoint of the point (name or GUID)
    #[arg(long, value_name = "CHECKPOINT", conflicts_with = "with_checkpoints")]
    checkpoint: Option<String>,
    /// Only this disk: its id, its slot, or its number in the point, from 1
    #[arg(long, conflicts_with = "with_checkpoints")]
    disk: Option<String>,
    /// A differencing disk for each checkpoint, too, over the one that it follows
    #[arg(long)]
    with_checkpoints: bool,
    /// Format of the files; without it VHD for disks that were VHDs, else VHDX. The last three are written on Linux
    #[arg(long, value_enum, value_name = "FORMAT", conflicts_with = "with_checkpoints")]
    format: Option<Format>,
    /// Write zeros where data is lost, list those ranges, and exit with 1 if there are any. Reads the point twice
    #[arg(long)]
    zero_lost: bool,
    /// Write the disks in the clear, although libvirt had encrypted them
    #[arg(long)]
    decrypt: bool,
    /// How long to wait for storage nodes that do not answer; 10 minutes unless given
    #[arg(long, value_parser = outrider_terminal::duration, value_name = "TIME")]
    storage_timeout: Option<Duration>,
    #[command(flatten)]
    offline: OfflineAccess,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Vhdx,
    Vhd,
    /// The bytes of the disk and nothing else
    Raw,
    /// For QEMU, Proxmox and OpenStack; needs qemu-utils
    Qcow2,
    /// For VMware and VirtualBox; needs qemu-utils
    Vmdk,
}

impl From<Format> for ImageKind {
    fn from(format: Format) -> Self {
        match format {
            Format::Vhdx => Self::Vhdx,
            Format::Vhd => Self::Vhd,
            Format::Raw => Self::Raw,
            Format::Qcow2 => Self::Qcow2,
            Format::Vmdk => Self::Vmdk,
        }
    }
}

#[derive(Serialize)]
pub(crate) struct ExportOutput {
    point_id: String,
    /// In the order of the VM's slots.
    files: Vec<PathBuf>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lost_ranges: Vec<LostRange>,
}

impl ExportOutput {
    pub(super) fn print(&self, json: bool) -> ExitCode {
        if json {
            output::result(self.lost_ranges.is_empty(), self);
        } else {
            for file in &self.files {
                println!("{}", file.display());
            }
        }
        report_lost(&self.lost_ranges)
    }
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    if args.to.as_os_str() == "-" {
        return Err(CommandError::usage("an export writes to a folder, not to standard output")
            .hint("`outrider restore --to -` prints a stream."));
    }
    let kind = args.format.map_or(ImageKind::Original, ImageKind::from);
    let what = match args.with_checkpoints {
        true => ExportScope::Tree,
        false => ExportScope::Flat {
            checkpoint: args.checkpoint.as_deref(),
            disk: args.disk.as_deref(),
            kind,
        },
    };
    let connection = args.connection.reading(ReadPurpose::new(ReadAction::Export, ""));
    let (point, operator) = Box::pin(args.which.open(&args.offline, &connection)).await?;
    let point = point.waiting(args.storage_timeout.unwrap_or(STORAGE_TIMEOUT), announce_outage);
    let consent = ExportConsent { zero_lost: args.zero_lost, decrypt: args.decrypt };
    let export = export_and_report_loss(operator.as_ref(), point, what, consent, &args.to);
    Ok(Box::pin(export).await?.print(json))
}
