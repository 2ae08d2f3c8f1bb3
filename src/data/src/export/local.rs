//! Restores on the operator's own machine. Keys and ticket come from the coordinators, chunks from
//! the storage nodes.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressBar;
use outrider_api as api;
use outrider_client::Operator;
use outrider_node::pipeline::{JobCounters, WorkerPool};
use outrider_node::restore::{self, ImageKind, LAYOUT_FILE, MachinePoint, RestoreReader};
use outrider_process::io::private;
use outrider_proto::error_code;
use outrider_proto::manifest::{DiskManifest, Manifest};
use outrider_proto::model::find_disk;
use outrider_repository::{BackendError, LostRange, OpenPoint, Salvage};
use outrider_terminal::{CommandError, output};

use super::ExportOutput;

/// Maximum number of decrypted bytes in memory.
const MAX_IN_FLIGHT: usize = 32 << 20;
/// How often the progress is drawn.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// How long a read waits for storage nodes. It is the default of restores on hosts, too.
pub(crate) const STORAGE_TIMEOUT: Duration = Duration::from_secs(600);

/// The part of a recovery point to export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExportScope<'a> {
    /// All disks or the named one, at the point or at a checkpoint of it (by its name or GUID).
    Flat { checkpoint: Option<&'a str>, disk: Option<&'a str>, kind: ImageKind },
    /// The disks at the point and at each checkpoint, as differencing disks.
    Tree,
}

/// What the operator has accepted for an export.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ExportConsent {
    pub(crate) zero_lost: bool,
    pub(crate) decrypt: bool,
}

/// Like [`export_from`]. If data is lost, the coordinators learn of it.
pub(crate) async fn export_and_report_loss(
    operator: Option<&Operator>,
    point: OpenPoint,
    scope: ExportScope<'_>,
    consent: ExportConsent,
    to: &Path,
) -> Result<ExportOutput, CommandError> {
    let point_id = point.id.to_string();
    let exported = export_from(point, scope, consent, to).await;
    if let Some(operator) = operator
        && exported.as_ref().map_or_else(is_loss, |it| !it.lost_ranges.is_empty())
    {
        // The storage nodes look for all that the point lacks, so that lists and alarms show it. The
        // export has failed whether they are asked or not.
        let request = api::VerifyStorageRequest { point_id, ..Default::default() };
        let _ = operator.call(api::storage_calls::verify(), &request).await;
    }
    exported
}

/// Writes all disks of a recovery point into a folder, in their own formats, and returns their files.
pub async fn export_point(
    operator: &Operator,
    point_id: &str,
    to: &Path,
) -> Result<Vec<PathBuf>, CommandError> {
    let access = operator.read_access(point_id).await?;
    let point = OpenPoint::in_cluster(&access, operator.identity())?;
    let scope = ExportScope::Flat { checkpoint: None, disk: None, kind: ImageKind::Original };

    Ok(Box::pin(export_from(point, scope, ExportConsent::default(), to)).await?.files)
}

/// Writes the disks of a recovery point into a folder, which is created if it is missing.
pub(crate) async fn export_from(
    reading: OpenPoint,
    scope: ExportScope<'_>,
    ExportConsent { zero_lost, decrypt }: ExportConsent,
    to: &Path,
) -> Result<ExportOutput, CommandError> {
    let (mut reader, mut lost_ranges, mut has_disks) = (reader(&reading), Vec::new(), false);
    let stats = reader.stats.clone();
    let work = async {
        let mut manifest = restore::fetch_manifest(&reader, reading.manifest_id).await?;
        has_disks = manifest.stream.is_none();
        check_encryption(&reader, &manifest, decrypt).await?;
        private::ensure_folder(to)
            .map_err(|e| CommandError::from(e).during(format!("cannot make {}", to.display())))?;

        Ok(match scope {
            ExportScope::Flat { checkpoint, disk, kind } => {
                let mut manifest = match checkpoint {
                    Some(wanted) => {
                        manifest.at(wanted).map_err(|e| CommandError::usage(e.to_string()))?
                    }
                    None => manifest,
                };
                let whole = keep_disk(&mut manifest, disk)?;
                check_sectors(&manifest.disks, kind)?;
                if zero_lost {
                    lost_ranges = salvage(&mut reader, &mut manifest, false).await?;
                }
                let machine = whole_disks(&reader, &mut manifest, whole).await?;
                let create = outrider_backends::create_image;
                restore::export_disks(&reader, &manifest, machine.as_ref(), kind, create, to)
                    .await?
            }
            ExportScope::Tree if manifest.stream.is_some() => {
                return Err(CommandError::usage("a stream has no checkpoints"));
            }
            ExportScope::Tree => {
                if zero_lost {
                    lost_ranges = salvage(&mut reader, &mut manifest, true).await?;
                }
                let files = restore::export_tree(&reader, &manifest, to).await?;
                files.into_iter().map(|f| f.path).collect()
            }
        })
    };
    let result: Result<_, CommandError> = Box::pin(with_progress(&stats, work)).await;
    drop(reader);
    let point = reading.id;
    reading.close().await;
    let files = result.map_err(|mut error| {
        if is_loss(&error) && has_disks && !zero_lost {
            error = error.hint("--zero-lost writes the rest, and lists the ranges that are lost.");
        }
        error.during(format!("cannot export recovery point {point} to {}", to.display()))
    })?;
    Ok(ExportOutput { point_id: point.to_string(), files, lost_ranges })
}

/// Refuses to write the data of encrypted disks in the clear, unless the operator accepts that.
pub(crate) async fn check_encryption(
    reader: &RestoreReader,
    manifest: &Manifest,
    decrypt: bool,
) -> Result<(), CommandError> {
    // With the option, a definition that is lost must not keep the disks from being saved.
    if decrypt {
        return Ok(());
    }

    let risk = restore::decryption_risk(reader, manifest).await.map_err(|error| {
        CommandError::from(error)
            .hint("The definition shows whether a disk is encrypted; --decrypt does without it.")
    })?;
    risk.map_or(Ok(()), |risk| output::accept(risk, false))
}

/// Tells the operator why nothing moves.
pub(crate) fn announce_outage(outage: &BackendError) {
    eprintln!("waiting: {}", outage.to_string());
}

fn is_loss(error: &CommandError) -> bool {
    error.code() == Some(error_code::CHUNK_LOST.code)
}

/// Makes `reader` and `manifest` have zeros where data is lost.
pub(crate) async fn salvage(
    reader: &mut RestoreReader,
    manifest: &mut Manifest,
    with_checkpoints: bool,
) -> Result<Vec<LostRange>, CommandError> {
    if manifest.stream.is_some() {
        return Err(CommandError::usage("--zero-lost is for disks, and this is a stream")
            .hint("`outrider restore --to -` prints a stream up to its first lost byte."));
    }
    eprintln!("note: reading the whole recovery point first, to find what is lost");
    let (store, sealer) = (reader.store.clone(), reader.sealer.clone());
    let mut salvage = Box::pin(Salvage::of(store, sealer, manifest, with_checkpoints)).await?;
    let lost = std::mem::take(&mut salvage.lost);
    reader.store = Arc::new(salvage);
    Ok(lost)
}

/// Lists the ranges that were written as zeros. With any, the command has not succeeded.
pub(crate) fn report_lost(lost: &[LostRange]) -> ExitCode {
    if lost.is_empty() {
        return ExitCode::SUCCESS;
    }
    for range in lost {
        eprintln!("lost: {range}");
    }
    eprintln!(
        "error: {} of lost data were written as zeros; check the file systems and databases on \
         these disks before you use them",
        output::bytes(lost.iter().map(|range| range.length_bytes).sum())
    );
    ExitCode::FAILURE
}

pub(crate) fn reader(reading: &OpenPoint) -> RestoreReader {
    let workers = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    RestoreReader {
        store: reading.backend(),
        sealer: reading.sealer.clone(),
        pool: WorkerPool::new(workers, MAX_IN_FLIGHT),
        stats: Arc::default(),
    }
}

/// Narrows `manifest` to the wanted disk. Returns a name that only a whole disk of a machine can have.
pub(crate) fn keep_disk<'a>(
    manifest: &mut Manifest,
    wanted: Option<&'a str>,
) -> Result<Option<&'a str>, CommandError> {
    match wanted.map(|wanted| disk_of(manifest, wanted)) {
        Some(Ok(disk)) => {
            manifest.disks = vec![disk];
            manifest.config.retain(|it| it.name != LAYOUT_FILE);
            Ok(None)
        }
        Some(Err(error)) if manifest.config.iter().all(|it| it.name != LAYOUT_FILE) => Err(error),
        _ => Ok(wanted),
    }
}

/// Replaces the volumes of a machine that has a layout with its whole disks, or the wanted one.
pub(crate) async fn whole_disks(
    reader: &RestoreReader,
    manifest: &mut Manifest,
    wanted: Option<&str>,
) -> Result<Option<MachinePoint>, CommandError> {
    let machine = MachinePoint::of(reader, manifest).await?;
    let mut disks = machine.as_ref().map_or_else(|| manifest.disks.clone(), MachinePoint::disks);
    if let Some(wanted) = wanted {
        let whole = disks.iter().filter(|it| it.layers.is_empty());
        let names = Vec::from_iter(whole.map(|it| output::plain(&it.slot))).join(", ");
        let hint = format!("The machine's whole disks, the boot disk first: {names}.");
        let found = disks.into_iter().find(|it| it.slot == wanted);
        let found = found.map_or_else(|| disk_of(manifest, wanted), Ok);
        disks = vec![found.map_err(|error| error.hint(hint))?];
    }
    manifest.disks = disks;
    machine.iter().flat_map(MachinePoint::differences).for_each(|it| eprintln!("note: {it}"));
    Ok(machine)
}

/// The disk with this id, slot or number.
fn disk_of(manifest: &Manifest, wanted: &str) -> Result<DiskManifest, CommandError> {
    let disks = manifest.disks.iter().map(|d| (d.disk_id.to_string(), d.slot.as_str()));
    Ok(manifest.disks[find_disk(disks, wanted).map_err(|e| CommandError::usage(e.to_string()))?]
        .clone())
}

/// Refuses a format that has only sectors of 512 bytes for a disk with others, and says so if the
/// format leaves their size to the hypervisor. Partition tables count in sectors, so with the wrong
/// size the disk looks empty.
fn check_sectors(disks: &[DiskManifest], kind: ImageKind) -> Result<(), CommandError> {
    for disk in disks.iter().filter(|disk| disk.logical_sector != 512) {
        let (sector, format) = (disk.logical_sector, kind.extension(disk));
        let has = format!("disk {:?} has sectors of {sector} bytes", disk.file_name);
        match kind {
            ImageKind::Vmdk => {
                return Err(CommandError::refused(format!("{has}, and a VMDK file has only sectors of 512 bytes: the guest would find no partitions"))
                    .hint("Use --format vhdx, which records the size; or raw or qcow2, and set the size in the hypervisor."));
            }
            ImageKind::Raw | ImageKind::Qcow2 => output::note(format!(
                "{has}, which a {format} file does not record: attach it with that size (QEMU: \
                 logical_block_size={sector},physical_block_size={sector}), or the guest finds no \
                 partitions"
            )),
            // The writer of VHDs refuses such a disk.
            ImageKind::Original | ImageKind::Vhdx | ImageKind::Vhd => {}
        }
    }
    Ok(())
}

/// Works, and shows the progress on a terminal.
pub(crate) async fn with_progress<T>(stats: &JobCounters, work: impl Future<Output = T>) -> T {
    let bar = output::bar();
    let done = tokio::select! {
        done = work => done,
        never = draw(stats, &bar) => match never {},
    };
    bar.finish_and_clear();
    done
}

async fn draw(stats: &JobCounters, bar: &ProgressBar) -> Infallible {
    loop {
        let now = stats.snapshot();
        bar.set_length(now.changed_bytes);
        bar.set_position(now.read_bytes);
        tokio::time::sleep(REDRAW_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::DiskId;
    use outrider_proto::manifest::ImageFormat;

    use super::*;

    #[test]
    fn vmdk_is_refused_if_any_disk_has_large_sectors() {
        let disks = [512, 4096].map(|logical_sector| DiskManifest {
            disk_id: DiskId::random(),
            slot: "0".into(),
            file_name: format!("{logical_sector}.vhdx"),
            size: 1 << 20,
            logical_sector,
            physical_sector: 4096,
            block_size: 1 << 20,
            fixed: false,
            layers: Vec::new(),
            excluded: Vec::new(),
            format: ImageFormat::default(),
        });
        let refused = check_sectors(&disks, ImageKind::Vmdk).expect_err("no such VMDK");
        assert!(refused.sentence().contains("4096.vhdx"), "{refused}");
        assert!(check_sectors(&disks[..1], ImageKind::Vmdk).is_ok());
        assert!(check_sectors(&disks, ImageKind::Qcow2).is_ok());
    }
}
