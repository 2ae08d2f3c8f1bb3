//! Restores on the operator's own machine. Keys and ticket come from the coordinators, chunks from
//! the storage nodes.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressBar;
use outrider_node::pipeline::{Pool, Stats};
use outrider_node::restore::{self, ImageKind, Reader};
use outrider_node::store::ChunkStore;
use outrider_process::identity::Identity;
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::error_code;
use outrider_proto::ids::{ChunkId, FabricId, LeaseEpoch, WriterId};
use outrider_proto::layout::Layout;
use outrider_proto::manifest::DiskManifest;
use outrider_proto::model;
use outrider_proto::role::Role;
use outrider_proto::seal::{DomainKeys, Sealer};
use outrider_proto::{rpc, ticket};
use outrider_storage_client::{ClientRole, JobAccess, JobStore, Limits, StoreClient};
use tokio::sync::watch;
use uuid::Uuid;

use crate::operator::Operator;
use crate::output;
use crate::portable::{FolderStore, Portable};
use crate::report::{Failure, announce};

/// Maximum number of decrypted bytes in memory.
const IN_FLIGHT: usize = 32 << 20;
/// How long connections to storage nodes may take to close.
const GRACE: Duration = Duration::from_secs(2);
/// How often the progress is drawn.
const REDRAW: Duration = Duration::from_millis(200);
/// Name under which records would be written; nothing is.
const READER: &str = "reader";

/// The part of a recovery point to export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum What<'a> {
    /// The disks at the point.
    Point(ImageKind),
    /// The disks at a checkpoint of the point, by its name or GUID.
    Checkpoint(&'a str, ImageKind),
    /// The disks at the point and at each checkpoint, as differencing disks.
    Tree,
}

/// Writes the disks of a recovery point into a folder, which is created if it is missing. Returns
/// the files in the order of the VM's slots.
pub(crate) async fn export_disks(
    operator: &Operator,
    point: &str,
    what: What<'_>,
    to: &Path,
) -> Result<Vec<PathBuf>, Failure> {
    let access = operator.read_access(point).await?;
    announce(access.point.as_ref());
    let exported = export_from(Reading::new(&access, operator.identity())?, what, to).await;
    if exported.as_ref().is_err_and(|e| e.code() == Some(error_code::CHUNK_LOST.code)) {
        // The storage nodes look for all that the point lacks, so that lists and alarms show it. The
        // export has failed whether they are asked or not.
        let request = rpc::VerifyStorageRequest {
            id: Uuid::new_v4().to_string(),
            point_id: point.to_owned(),
            node: String::new(),
        };
        let _ = operator.verify_storage(request).await;
    }
    exported
}

/// Like [`export_disks`], for a recovery point that was opened already.
pub(crate) async fn export_from(
    reading: Reading,
    what: What<'_>,
    to: &Path,
) -> Result<Vec<PathBuf>, Failure> {
    std::fs::create_dir_all(to)
        .map_err(|e| Failure::from(e).during(format!("cannot make {}", to.display())))?;
    let workers = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    let reader = Reader {
        store: reading.store(),
        sealer: reading.sealer.clone(),
        pool: Pool::new(workers, IN_FLIGHT),
        stats: Arc::default(),
    };
    let work = async {
        let manifest = restore::fetch_manifest(&reader, reading.manifest).await?;
        Ok(match what {
            What::Point(kind) => {
                check_sectors(&manifest.disks, kind)?;
                restore::export_disks(&reader, &manifest, kind, outrider_backends::create_image, to)
                    .await?
            }
            What::Checkpoint(wanted, kind) => {
                let then = manifest.at(wanted).map_err(|e| Failure::usage(e.to_string()))?;
                check_sectors(&then.disks, kind)?;
                restore::export_disks(&reader, &then, kind, outrider_backends::create_image, to)
                    .await?
            }
            What::Tree => {
                let files = restore::export_tree(&reader, &manifest, to).await?;
                files.into_iter().map(|f| f.path).collect()
            }
        })
    };
    let result: Result<_, Failure> = Box::pin(shown(&reader.stats, work)).await;
    drop(reader);
    let point = reading.point.clone();
    reading.close().await;
    result
        .map_err(|f| f.during(format!("cannot export recovery point {point} to {}", to.display())))
}

/// Refuses a format that has only sectors of 512 bytes for a disk with others, and warns if the
/// format leaves their size to the hypervisor. Partition tables count in sectors, so with the wrong
/// size the disk looks empty.
fn check_sectors(disks: &[DiskManifest], kind: ImageKind) -> Result<(), Failure> {
    for disk in disks.iter().filter(|disk| disk.logical_sector != 512) {
        let (sector, format) = (disk.logical_sector, kind.extension(disk));
        let has = format!("disk {:?} has sectors of {sector} bytes", disk.file_name);
        match kind {
            ImageKind::Vmdk => {
                return Err(Failure::refused(format!("{has}, and a VMDK file has only sectors of 512 bytes: the guest would find no partitions"))
                    .hint("Use --format vhdx, which records the size; or raw or qcow2, and set the size in the hypervisor."));
            }
            ImageKind::Raw | ImageKind::Qcow2 => eprintln!(
                "warning: {has}, which a {format} file does not record: attach it with that size (QEMU: logical_block_size={sector},physical_block_size={sector}), or the guest finds no partitions"
            ),
            // The writer of VHDs refuses such a disk.
            ImageKind::Original | ImageKind::Vhdx | ImageKind::Vhd => {}
        }
    }
    Ok(())
}

/// Works, and shows the progress on a terminal.
async fn shown<T>(stats: &Stats, work: impl Future<Output = T>) -> T {
    let bar = output::bar();
    let done = tokio::select! {
        done = work => done,
        never = draw(stats, &bar) => match never {},
    };
    bar.finish_and_clear();
    done
}

async fn draw(stats: &Stats, bar: &ProgressBar) -> Infallible {
    loop {
        let now = stats.snapshot();
        bar.set_length(now.changed_bytes);
        bar.set_position(now.read_bytes);
        tokio::time::sleep(REDRAW).await;
    }
}

/// Read access to one recovery point, with its keys.
pub(crate) struct Reading {
    from: Origin,
    /// The keys of the point's encryption domain.
    pub(crate) sealer: Sealer,
    /// The recovery point's manifest.
    pub(crate) manifest: ChunkId,
    /// Id of the recovery point.
    pub(crate) point: String,
}

/// Where the chunks of a point are read.
enum Origin {
    /// Storage nodes, with a ticket for reading.
    Nodes(Box<StoreClient>, JobStore),
    /// A folder with copies of recovery points.
    Folder(FolderStore),
}

impl Reading {
    /// Prepares the connections; sends nothing yet.
    pub(crate) fn new(access: &rpc::ReadAccessReply, identity: &Identity) -> Result<Self, Failure> {
        let point = model::required("ReadAccessReply", "point", access.point.as_ref())?;
        let keys = model::required("ReadAccessReply", "keys", access.keys.as_ref())?;
        let layout = model::required("ReadAccessReply", "layout", access.layout.as_ref())?;
        let layout = Layout::try_from(layout)?;
        let keys = Arc::new(DomainKeys::try_from(keys)?);
        let peer = identity.peer();
        let fabric: FabricId = peer.fabric.parse()?;
        let manifest = model::parse("Point", "manifest_id", &point.manifest_id)?;
        // The layout stays fixed during one command. Reads skip a storage node that is gone.
        let (_layout, seen) = watch::channel(layout);
        let limits = Limits { in_flight: IN_FLIGHT, ..Limits::default() };
        let role = match peer.role {
            Role::Coordinator => ClientRole::Coordinator,
            _ => ClientRole::Operator,
        };
        let client = StoreClient::new(identity, fabric, seen, role, limits)?;
        let store = client.open_job(JobAccess {
            // Storage nodes answer questions about presence only for the job of the ticket.
            job: ticket::job_of(&access.ticket)
                .ok_or_else(|| Failure::new("the coordinator sent a malformed ticket"))?,
            ticket: access.ticket.clone().into(),
            lease_epoch: LeaseEpoch(0),
        });
        let sealer = Sealer::new(keys, WriterId::of(fabric, &peer.name));
        let from = Origin::Nodes(Box::new(client), store.with_keys(sealer.clone()));
        Ok(Self { from, sealer, manifest, point: point.point_id.clone() })
    }

    /// Opens a point in a folder; it is given by its id, or is the latest one of a VM.
    pub(crate) fn in_folder(
        folder: &Portable,
        point: &str,
        vm: &str,
        kit: &RecoveryKit,
    ) -> Result<Self, Failure> {
        let (point, keys) = folder.find(point, vm, kit)?;
        announce(Some(&point));
        let manifest = model::parse("Point", "manifest_id", &point.manifest_id)?;
        let sealer = Sealer::new(keys, WriterId::of(kit.fabric, READER));
        Ok(Self { from: Origin::Folder(folder.store()), sealer, manifest, point: point.point_id })
    }

    /// Read-only access to the stored chunks.
    pub(crate) fn store(&self) -> Arc<dyn ChunkStore> {
        match &self.from {
            Origin::Nodes(_, store) => Arc::new(store.clone()),
            Origin::Folder(store) => Arc::new(store.clone()),
        }
    }

    /// Bytes that were read from storage so far.
    pub(crate) fn fetched(&self) -> u64 {
        match &self.from {
            Origin::Nodes(_, store) => store.stats().got_bytes,
            Origin::Folder(store) => store.read_bytes(),
        }
    }

    /// Closes the connections.
    pub(crate) async fn close(self) {
        if let Origin::Nodes(client, store) = self.from {
            drop(store);
            client.shutdown(GRACE).await;
        }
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
