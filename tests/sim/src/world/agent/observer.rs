//! Judges an agent by its messages. Two fields are changed on the way, so that disks can be tiny: the chunk
//! size of a lease, and the statistics of a commit.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use outrider_proto::ids::{CheckpointId, ChunkId, PointId, WriterId};
use outrider_proto::rpc::job_lease::Work;
use outrider_proto::rpc::{self, CommitOutcome, agent_up};
use outrider_proto::seal::{DomainKeys, Sealer};
use outrider_proto::workload::PointContent;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Agent;
use crate::report::PATCH_STATE;
use crate::storage::backup::{CHUNK_SIZE, PATCHABLE, chunk_of};

/// How often garbage collection is looked at while a backup waits for space.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Observations {
    /// Number of the last heartbeat.
    pub(super) beat: Cell<u64>,
    /// The keys that each job was offered. An attempt stays with its first ones.
    sealers: RefCell<BTreeMap<String, Vec<Sealer>>>,
    /// The jobs that report a lack of space, each with the task that watches it.
    waiting: RefCell<BTreeMap<String, DropGuard>>,
}

impl Agent {
    pub(super) fn observe_lease(&self, lease: &mut rpc::JobLease) {
        lease.chunk_size = CHUNK_SIZE;
        if let (Some(Work::Backup(work)), false) = (&mut lease.work, self.world.shape.patches) {
            // Only some stories have patches.
            work.patch_manifest_id.clear();
        }
        let point = match &lease.work {
            Some(Work::Backup(work)) => &work.point_id,
            Some(Work::Restore(work)) => &work.point_id,
            _ => return,
        };
        self.host
            .points
            .lock()
            .insert(lease.job_id.parse().expect("a job"), point.parse().expect("a point"));
        let keys = lease.keys.as_ref().and_then(|keys| DomainKeys::try_from(keys).ok());
        let sealer = Sealer::new(Arc::new(keys.expect("keys")), WriterId([0; 16]));
        self.seen.sealers.borrow_mut().entry(lease.job_id.clone()).or_default().push(sealer);
    }

    pub(super) fn observe_sent(&self, message: &rpc::AgentUp) {
        use agent_up::What;
        let mut waiting = self.seen.waiting.borrow_mut();
        match &message.what {
            Some(What::Heartbeat(heartbeat)) => self.seen.beat.set(heartbeat.beat),
            Some(What::Progress(progress)) if progress.waits.contains("more disk space") => {
                let job = &progress.job_id;
                waiting.entry(job.clone()).or_insert_with(|| self.watch_waiting(job.clone()));
            }
            Some(
                What::Progress(rpc::JobProgress { job_id, .. })
                | What::Closed(rpc::SourcesClosed { job_id, .. }),
            ) => {
                waiting.remove(job_id);
            }
            _ => {}
        }
    }

    fn watch_waiting(&self, job: String) -> DropGuard {
        let (world, ended) = (Rc::clone(&self.world), CancellationToken::new());
        let guard = ended.clone().drop_guard();
        self.spawn(async move {
            let mut since = None;
            while !ended.is_cancelled() {
                world.check_waiting_backup(&job, &mut since).await;
                sleep(POLL_INTERVAL).await;
            }
        });
        guard
    }

    /// Compares the tree with the checkpoint at once, because most points do not live to be read back.
    pub(super) fn observe_commit(&self, request: &mut rpc::CommitRequest) {
        let (world, recorder, host) = (&self.world, &self.world.recorder, &self.host.name);
        let id: CheckpointId = request.checkpoint_id.parse().expect("a checkpoint");
        let Some(checkpoint) = world.vms.checkpoints.lock().get(&id).cloned() else {
            // A stream is compared when it is read back.
            return assert_eq!(
                PointContent::from(request.disks_only.clone()),
                PointContent::Stream
            );
        };
        let point: PointId = request.point_id.parse().expect("a point");
        let manifest: ChunkId = request.manifest_id.parse().expect("a manifest");
        let stored = world.oracle.chunks(point.to_bytes(), manifest.0);
        // The first chunk is the VM's definition.
        let matches = |sealer: &Sealer| is_stored_as(&checkpoint.disk, &stored[1..], sealer);
        if !self.seen.sealers.borrow()[&request.job_id].iter().any(matches) {
            let text = format!("{host} commits a tree that differs from {:?}", checkpoint.disk);
            recorder.fail("a point restores to the bytes of its checkpoint", text);
        }
        // On so small a disk, the agent's sample would make up for a wrong base or a dropped change.
        if let Some(mismatch) =
            request.comparison.as_ref().and_then(|found| found.mismatch.as_ref())
        {
            let text = format!("{host} blames exact change tracking for {mismatch:?}");
            recorder.fail("exact change tracking is never blamed", text);
        }
        let stats =
            request.stats.replace(scaled_stats(checkpoint.is_encrypted)).unwrap_or_default();
        if stats.patch_saved_bytes > 0 {
            recorder.reach(PATCH_STATE);
        }
        if stats.reused_pages > 0 {
            recorder.reach("a backup reused pages of its base");
        }
        if stats.adopted_pages > 0 {
            recorder.reach("a backup continued from its journal");
        }
    }

    pub(super) fn observe_outcome(&self, reply: &rpc::CommitReply) {
        if reply.outcome() == CommitOutcome::ReceiptsLacking {
            self.world.recorder.reach("a commit lacked receipts");
        }
    }

    pub(super) fn observe_finish(&self, request: &rpc::FinishRequest) {
        if !request.error_code.is_empty() {
            self.world
                .recorder
                .tell(format!("a job fails on {}: {}", self.host.name, request.message));
        }
    }
}

/// Whether each content is a whole chunk, or another content and exactly the blocks that differ from it.
fn is_stored_as(disk: &[u64], records: &[[u8; 32]], sealer: &Sealer) -> bool {
    let (mut records, id) =
        (records.iter().copied(), |bytes: &[u8]| Some(sealer.chunk_id(bytes).0));
    let is_next = |chunk: Vec<u8>| {
        let first = records.next();
        first == id(&chunk)
            || (PATCHABLE..PATCHABLE + 64).map(chunk_of).find(|base| id(base) == first).is_some_and(
                |base| {
                    let (mut bits, mut blocks) = (0_u16, Vec::new());
                    for (at, (old, new)) in base.chunks(4096).zip(chunk.chunks(4096)).enumerate() {
                        if old != new {
                            bits |= 1 << at;
                            blocks.extend(new);
                        }
                    }
                    records.next() == id(&[&bits.to_le_bytes()[..], &blocks].concat())
                },
            )
    };
    disk.iter().copied().map(chunk_of).all(is_next) && records.next().is_none()
}

/// What a backup would report if the disk had a real size.
fn scaled_stats(is_encrypted: bool) -> rpc::JobStats {
    let disk_bytes = 1 << 30;
    let (new, sent_bytes) =
        if is_encrypted { (disk_bytes, disk_bytes) } else { (1 << 20, 1 << 19) };
    rpc::JobStats {
        disk_bytes,
        read_bytes: disk_bytes,
        known_bytes: disk_bytes - new,
        sent_bytes,
        chunks_new: 1,
        ..Default::default()
    }
}
