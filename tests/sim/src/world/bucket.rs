//! The off-site bucket, on which the storage nodes run the product's jobs.
//!
//! | module | purpose |
//! | --- | --- |
//! | `server` | an object store in memory, with its faults |
//! | `connection` | how a node's jobs reach it, the other nodes and the leader |
//! | `contents` | what can be restored from it, without the repository's code |
//! | `audit` | compares that with what the fabric shows |
//! | `sites` | the same for rotated disks, and for a second fabric that pulls |

mod audit;
mod connection;
mod contents;
mod server;
mod sites;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use futures::StreamExt;
use outrider_proto::ids::PointId;
use outrider_proto::role::Role;
use outrider_proto::rpc::storage_registry_client::StorageRegistryClient;
use outrider_proto::rpc::{self, storage_down, storage_up, target_order};
use outrider_settings::target::TargetChanges;
use outrider_state::State;
use outrider_state::offsite::CopyPolicy;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use self::audit::AuditLedger;
use self::connection::FabricLink;
use self::contents::Contents;
use self::server::Server;
use super::World;
use super::rpc::method;
use crate::runtime;
use crate::storage::Attachment;
use crate::story::{BUCKET, BucketFault, CacheFault, DISKS};

#[derive(Default)]
pub(super) struct Bucket {
    server: Arc<Mutex<Server>>,
    ledger: RefCell<AuditLedger>,
    disks: [Arc<Mutex<Server>>; DISKS],
    /// The fabric from which this one pulls.
    source: Arc<OnceLock<FabricLink>>,
}

impl Bucket {
    /// The points that have a root which can be read.
    pub(super) fn points(&self) -> BTreeSet<PointId> {
        Contents::actual(&self.server.lock()).points()
    }

    pub(super) fn add_space(&self) {
        self.server.lock().quota = None;
        self.ledger.borrow_mut().garbage.clear();
    }

    /// A point that should be on the bucket by the state, and is not.
    pub(super) fn lacks(&self, state: &State, intact: &BTreeSet<PointId>) -> Option<PointId> {
        let stored = self.points();
        state.offsite.targets.values().find_map(|target| {
            let listed = target.repositories.values().flat_map(|repository| {
                repository.copies.keys().filter(|id| !repository.damaged.contains(id)).copied()
            });
            let due = target.policies.values().flat_map(CopyPolicy::due).map(|(id, _)| id);
            listed.chain(due.filter(|id| intact.contains(id))).find(|id| !stored.contains(id))
        })
    }
}

impl World {
    /// Connects a storage node to a leader, and shows the audit the jobs on the target.
    pub(super) async fn attach_storage(self: Rc<Self>, attachment: Attachment) {
        let (Attachment { node, up, accept }, world) = (attachment, Rc::clone(&self));
        let up = ReceiverStream::new(up).inspect(move |message| {
            if let Some(storage_up::What::TargetJob(report)) = &message.what
                && let Some(outcome) = &report.outcome
                && !world.shape.sites
            {
                world.target_job_ended(&report.job_id, outcome);
            }
        });
        let attached =
            self.attach((Role::Storage, &node), method!(StorageRegistryClient::attach), up);
        let mut down = match attached.await {
            Ok(down) => down,
            Err(status) => return drop(accept.send(Err(status))),
        };
        let (to_node, received) = mpsc::unbounded_channel();
        let _ = accept.send(Ok(received));
        loop {
            let message = tokio::select! {
                message = down.recv() => message,
                () = to_node.closed() => None,
            };
            let Some(message) = message else { return };
            if let Ok(rpc::StorageDown { what: Some(storage_down::What::Target(order)) }) = &message
                && let Some(target_order::What::Start(job)) = &order.what
                && !self.shape.sites
            {
                self.target_job_began(job);
            }
            let _ = to_node.send(message);
        }
    }

    pub(super) async fn lock_target(&self, days: u16) -> Result<(), Status> {
        let immutable_for_ms = Some(u64::from(days) * 86_400_000);
        let changes = TargetChanges { immutable_for_ms, ..Default::default() };
        self.order(async move |it| it.edit_target(BUCKET, changes, false).await).await
    }

    pub(super) fn bucket_fault(&self, fault: BucketFault) {
        self.bucket.server.lock().suffer(fault, self.clocks.true_ms());
        self.bucket.ledger.borrow_mut().fault(fault);
        self.forget_destroyed_copies();
    }

    /// A node whose cache is replaced restarts.
    pub(super) async fn cache_fault(&self, fault: CacheFault) {
        for node in self.storage.names().iter().filter(|node| cache_of(node).exists()) {
            let (cache, saved) = (cache_of(node), cache_of(node).with_extension("saved"));
            if fault == CacheFault::Snapshot {
                replace_folder(&saved, Some(&cache));
                continue;
            }
            let was_running = self.storage.is_running(node);
            self.storage.stop(node).await;
            replace_folder(&cache, (fault == CacheFault::SetBack).then_some(&saved));
            if was_running {
                self.storage.start(node).await;
            }
        }
    }
}

fn cache_of(node: &str) -> PathBuf {
    runtime::folder().join(format!("offsite-{node}"))
}

fn replace_folder(folder: &Path, by: Option<&Path>) {
    let _ = std::fs::remove_dir_all(folder);
    std::fs::create_dir(folder).expect("created");
    for entry in by.into_iter().flat_map(std::fs::read_dir).flatten().flatten() {
        let (from, to) = (entry.path(), folder.join(entry.file_name()));
        if from.is_dir() {
            replace_folder(&to, Some(&from));
        } else {
            std::fs::copy(from, to).expect("copied");
        }
    }
}
