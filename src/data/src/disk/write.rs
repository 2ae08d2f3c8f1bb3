//! `outrider disk write`

use std::path::{Path, PathBuf};

use outrider_api::{ReadAction, ReadPurpose};
use outrider_node::restore::{DeviceRefusal, TargetDevice};
use outrider_proto::shell::quote;
use outrider_repository::{LostRange, OpenPoint};
use outrider_terminal::{CommandError, CommandResult, Exit, output};
use serde::Serialize;

use crate::connect::Connection;
use crate::export::local::{
    STORAGE_TIMEOUT, announce_outage, check_encryption, keep_disk, reader, report_lost, salvage,
    whole_disks, with_progress,
};
use crate::which::PointSelector;
use crate::without_coordinators::OfflineAccess;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    which: PointSelector,
    /// The disk: its id, its slot, or its number in the point, from 1. A whole disk of a
    /// machine: the name that it had there, such as /dev/sda
    #[arg(long)]
    disk: String,
    /// A block device of this machine that is not in use
    #[arg(long, value_name = "DEVICE")]
    to: PathBuf,
    /// Confirm that what the device holds is lost
    #[arg(long)]
    overwrite: bool,
    /// Show what would be done, and do nothing
    #[arg(long)]
    dry_run: bool,
    /// Write zeros where data is lost, list those ranges, and exit with 1 if there are any. Reads the point twice
    #[arg(long)]
    zero_lost: bool,
    /// Write the disk in the clear, although libvirt had encrypted disks of its VM
    #[arg(long)]
    decrypt: bool,
    #[command(flatten)]
    offline: OfflineAccess,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct WriteOutput<'a> {
    point_id: String,
    slot: &'a str,
    size_bytes: u64,
    device: &'a Path,
    written: bool,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    lost_ranges: &'a [LostRange],
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let connection = args.connection.reading(ReadPurpose::new(ReadAction::Export, ""));
    let (point, _) = Box::pin(args.which.open(&args.offline, &connection)).await?;
    let point = point.waiting(STORAGE_TIMEOUT, announce_outage);
    let written = Box::pin(write(&args, &point, json)).await;
    point.close().await;
    written.map_err(|error| error.during(format!("cannot restore to {}", args.to.display())))
}

async fn write(args: &Args, point: &OpenPoint, json: bool) -> CommandResult {
    let (mut manifest, mut reader, mut lost) = (point.manifest().await?, reader(point), Vec::new());
    check_encryption(&reader, &manifest, args.decrypt).await?;

    let whole = keep_disk(&mut manifest, Some(&args.disk))?;
    if whole.is_none() {
        manifest.config.clear();
    }
    if args.zero_lost && args.overwrite && !args.dry_run {
        lost = salvage(&mut reader, &mut manifest, false).await?;
    }
    let machine = whole_disks(&reader, &mut manifest, whole).await?;
    let disk = manifest.disks.remove(0);

    let refuse = |why: DeviceRefusal| CommandError::from(why).with_exit(Exit::Refused);
    let mut device =
        TargetDevice::open(&args.to, &disk, outrider_backends::lock_for_writing).map_err(refuse)?;
    let thin_volume = outrider_backends::thin_volume(&args.to);
    if let Some(volume) = thin_volume.map_err(|error| refuse(error.into()))? {
        let checking = device.keep_thin(volume, &reader, machine.as_ref(), manifest.chunk_size);
        Box::pin(checking).await.map_err(refuse)?;
    }

    let content = outrider_backends::describe_device(&args.to);
    let plan = format!(
        "the first {}{} of {}{} with disk {} of {} as of {}",
        output::bytes(disk.size),
        if machine.is_some() && disk.layers.is_empty() { " and the last MiB" } else { "" },
        args.to.display(),
        content.map(|it| format!(" ({it})")).unwrap_or_default(),
        output::plain(&disk.slot),
        output::plain(&manifest.vm_name),
        output::time(manifest.taken_unix_ms)
    );
    if !args.dry_run {
        if !args.overwrite {
            return Err(CommandError::refused(format!("this would overwrite {plan}"))
                .hint("Check the device with `lsblk --fs`, then add --overwrite."));
        }
        let restoring = device.restore(&reader, machine.as_ref(), manifest.chunk_size);
        let restored = with_progress(&reader.stats, restoring).await;
        let forgotten = outrider_backends::forget_old_partitions(&args.to);
        restored.map_err(|error| {
            CommandError::from(error).hint("The device is of no use until a restore completes.")
        })?;

        // Whatever uses an old partition would write into the restored data.
        forgotten.map_err(|error| {
            let _ = report_lost(&lost);
            CommandError::new("the disk is written, but the kernel may still show old partitions")
                .because(error.to_string())
                .hint(format!(
                    "Use none of them. Run `blockdev --rereadpt {}`, or reboot.",
                    quote(args.to.display())
                ))
        })?;
    }
    if json {
        output::result(
            lost.is_empty(),
            &WriteOutput {
                point_id: point.id.to_string(),
                slot: &disk.slot,
                size_bytes: disk.size,
                device: &args.to,
                written: !args.dry_run,
                lost_ranges: &lost,
            },
        );
    } else {
        println!("{} {plan}", if args.dry_run { "would overwrite" } else { "overwrote" });
    }
    Ok(report_lost(&lost))
}
