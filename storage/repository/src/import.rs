//! Takes a recovery point from any backend into a fabric.
//!
//! An attempt sends the trees, asks the storage nodes for every record to get their receipts, writes
//! the root record, and commits. If garbage collection has superseded it, the next attempt only asks
//! again.

mod error;
mod ids;
mod sealed;
mod sender;

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_process::identity::Identity;
use outrider_process::runtime::backoff::Backoff;
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, JobId, LeaseEpoch, PointId};
use outrider_proto::manifest::Manifest;
use outrider_proto::model::parse;
use outrider_proto::record::Record;
use outrider_proto::root::Root;
use outrider_proto::rpc::{self, CommitOutcome};
use outrider_proto::seal::{DomainKeys, Sealer};
use outrider_storage_client::{JobAccess, JobStore, Limits, StoreClient};
use tonic::Status;

pub use self::error::ImportError;
pub use self::ids::IdCache;
use self::ids::IdMap;
pub use self::sealed::import_sealed;
use self::sender::{SentPages, TreeSender, offer};
use crate::backend::{ReadBackend, get_one};
use crate::cluster::{self, AccessError, CLOSE_TIMEOUT};
use crate::point::missing_records;

const MAX_ATTEMPTS: u32 = 8;
/// Pauses between attempts. Together they outlast the restart of a storage node.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// The epoch of an import rises with each attempt and each garbage collection.
const MAX_SEARCHED_EPOCH: u64 = 1000;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The calls of an import to the coordinators.
#[async_trait(?Send)]
pub trait ImportCatalogue {
    /// Begins an attempt, and supersedes earlier ones.
    async fn begin(&self, request: rpc::BeginImportRequest) -> Result<rpc::ImportAccess, Status>;

    /// Lists the point if the receipts suffice.
    async fn commit(&self, request: rpc::CommitImportRequest) -> Result<rpc::CommitReply, Status>;
}

/// The machine on which an import runs.
pub trait ImportHost: Sync {
    /// Connects to the storage nodes.
    ///
    /// # Errors
    /// [`AccessError`].
    fn client(&self, layout: Option<&rpc::Layout>) -> Result<StoreClient, AccessError>;

    /// A sealer that names this machine as the writer.
    ///
    /// # Errors
    /// [`AccessError`].
    fn sealer(&self, keys: Arc<DomainKeys>) -> Result<Sealer, AccessError>;
}

impl ImportHost for Arc<Identity> {
    fn client(&self, layout: Option<&rpc::Layout>) -> Result<StoreClient, AccessError> {
        cluster::client(self, layout, Limits::default())
    }

    fn sealer(&self, keys: Arc<DomainKeys>) -> Result<Sealer, AccessError> {
        cluster::sealer(self, keys)
    }
}

/// What happens during an import.
#[derive(Debug)]
pub enum ImportEvent<'a> {
    /// The totals of the current attempt.
    Progress {
        /// Size of the sealed records that were sent.
        sent_bytes: u64,
    },
    /// An attempt has failed, and another one follows.
    Retrying(&'a ImportError),
}

/// A recovery point in the fabric.
#[derive(Debug)]
pub struct ImportedPoint {
    /// Its id there.
    pub point_id: String,
    /// False if the catalogue had the point before.
    pub new: bool,
}

/// Imports points of one backend.
pub struct Importer<'a> {
    source: &'a dyn ReadBackend,
    catalogue: &'a dyn ImportCatalogue,
    host: &'a dyn ImportHost,
    pages: SentPages,
    ids: Box<dyn IdCache>,
    sent_bytes: u64,
}

impl<'a> Importer<'a> {
    /// `host` is an operator's identity in the fabric that receives the points.
    #[must_use]
    pub fn new(
        source: &'a dyn ReadBackend,
        catalogue: &'a dyn ImportCatalogue,
        host: &'a dyn ImportHost,
    ) -> Self {
        let ids = Box::new(HashMap::new());
        Self { source, catalogue, host, pages: SentPages::new(), ids, sent_bytes: 0 }
    }

    /// Keeps the new ids of chunks there instead of in memory.
    #[must_use]
    pub fn with_cache(self, ids: Box<dyn IdCache>) -> Self {
        Self { ids, ..self }
    }

    /// Size of the sealed records that were sent for all points so far.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Imports a point. If the fabric lists it already, sends only what the storage nodes have lost.
    /// `keys` open the point in the source; without them, the fabric must have them.
    ///
    /// # Errors
    /// [`ImportError`]; one that [is transient](ImportError::is_transient) only after several attempts.
    pub async fn import(
        &mut self,
        point: &rpc::Point,
        keys: Option<&Arc<DomainKeys>>,
        report: &(dyn Fn(ImportEvent<'_>) + Sync),
    ) -> Result<ImportedPoint, ImportError> {
        let mut pauses = Backoff::new(FIRST_PAUSE, MAX_PAUSE, Backoff::any_seed());
        for _ in 1..MAX_ATTEMPTS {
            match Box::pin(self.attempt(point, keys, report)).await {
                Err(error) if error.is_transient() => report(ImportEvent::Retrying(&error)),
                done => return done,
            }
            tokio::time::sleep(pauses.next_wait()).await;
        }
        Box::pin(self.attempt(point, keys, report)).await
    }

    async fn attempt(
        &mut self,
        point: &rpc::Point,
        keys: Option<&Arc<DomainKeys>>,
        report: &(dyn Fn(ImportEvent<'_>) + Sync),
    ) -> Result<ImportedPoint, ImportError> {
        let manifest_id = parse("Point", "manifest_id", &point.manifest_id)?;
        let record = get_one(self.source, manifest_id).await.map_err(ImportError::Source)?;
        let request = rpc::BeginImportRequest {
            source: Some(point.clone()),
            domain: record.header().domain.to_string(),
            has_keys: keys.is_some(),
            former_fabric: String::new(),
        };
        let access = self.catalogue.begin(request).await?;
        let keys = keys.cloned().map_or_else(|| cluster::keys(access.source_keys.as_ref()), Ok)?;
        let from = self.host.sealer(keys)?;
        let to = self.host.sealer(cluster::keys(access.keys.as_ref())?)?;
        let manifest = Manifest::open(&from, &record)?;
        if manifest.point.to_string() != point.point_id {
            return Err(ImportError::OtherPoint { found: manifest.point });
        }
        let client = self.host.client(access.layout.as_ref())?;
        let store = client.open_job(JobAccess {
            job: parse("ImportAccess", "job_id", &access.job_id)?,
            ticket: access.ticket.clone().into(),
            lease_epoch: LeaseEpoch(access.lease_epoch),
        });
        let (source, pages) = (self.source, &mut self.pages);
        let sender = TreeSender {
            source,
            store: &store,
            from: &from,
            to: &to,
            pages,
            ids: IdMap { cache: &mut *self.ids, to: &to },
            keeps_patches: access.patches,
            unsynced: 0,
            pending: HashSet::new(),
        };
        let stored = tokio::select! {
            stored = Box::pin(store_point(sender, &access, manifest)) => stored,
            never = report_progress(&store, report) => match never {},
        };
        self.sent_bytes += store.stats().put_bytes;
        drop(store);
        client.shutdown(CLOSE_TIMEOUT).await;
        // After a failure, trees that count as sent may be incomplete.
        let Some(commit) = stored.inspect_err(|_| self.pages.clear())? else {
            return Ok(ImportedPoint { point_id: access.point_id, new: false });
        };
        let commit = rpc::CommitImportRequest { source: Some(point.clone()), ..commit };
        let reply = self.catalogue.commit(commit).await?;
        match reply.outcome() {
            CommitOutcome::Committed => Ok(ImportedPoint { point_id: reply.point_id, new: true }),
            _ => Err(ImportError::NotCommitted { reason: reply.reason }),
        }
    }
}

/// Stores a point. Returns its commit, unless the point is listed already.
async fn store_point(
    mut sender: TreeSender<'_>,
    access: &rpc::ImportAccess,
    mut manifest: Manifest,
) -> Result<Option<rpc::CommitImportRequest>, ImportError> {
    if let Some(listed) = &access.listed {
        let id = parse("Point", "manifest_id", &listed.manifest_id)?;
        return repair(sender, access, &manifest, id).await.map(|()| None);
    }
    send_trees(&mut sender, &mut manifest).await?;
    manifest.point = parse("ImportAccess", "point_id", &access.point_id)?;
    // Each attempt has its own manifest. A GC run walks a manifest once, and may have walked that of
    // an earlier attempt while its tree was incomplete.
    manifest.job = job_of_attempt(manifest.point, access.lease_epoch);
    let record = manifest.seal(sender.to)?;
    offer(sender.store, vec![record.clone()]).await?;
    sender.sync().await?;
    let JobAccess { job, lease_epoch, .. } = *sender.store.access();
    let root = Root::of_import(&manifest, record.id(), job, lease_epoch).seal(sender.to)?;
    confirm(sender.store, manifest.point, &record, root).await.map(Some)
}

async fn send_trees(
    sender: &mut TreeSender<'_>,
    manifest: &mut Manifest,
) -> Result<(), ImportError> {
    let sent = sender.trees(manifest).await;
    // Also after a failure, so that the next import finds what this one has sent.
    sent.and(sender.sync().await)
}

/// Sends what the storage nodes have lost below the manifest `listed`.
async fn repair(
    mut sender: TreeSender<'_>,
    access: &rpc::ImportAccess,
    source: &Manifest,
    listed: ChunkId,
) -> Result<(), ImportError> {
    if access.may_read && matches!(missing_records(sender.store, listed).await, Ok(0)) {
        return Ok(());
    }
    let point = parse("ImportAccess", "point_id", &access.point_id)?;
    // The first import may have stored the patched chunks in the other way.
    for keeps_patches in [access.patches, !access.patches] {
        let mut sent = Manifest { point, ..source.clone() };
        sender.keeps_patches = keeps_patches;
        send_trees(&mut sender, &mut sent).await?;
        if let Some(record) = find_manifest(&sender, access, sent, listed).await? {
            offer(sender.store, vec![record]).await?;
            return sender.sync().await;
        }
        if !access.may_read {
            return Ok(());
        }
    }
    Err(ImportError::ManifestLost { point })
}

/// The manifest `listed`, if it has the trees of `sent`: from the source, the fabric, or sealed anew.
async fn find_manifest(
    sender: &TreeSender<'_>,
    access: &rpc::ImportAccess,
    mut sent: Manifest,
    listed: ChunkId,
) -> Result<Option<Record>, ImportError> {
    let mut found = None;
    if access.may_read {
        found = match get_one(sender.store, listed).await {
            Err(error) if error.is_lost() => None,
            read => Some(read.map_err(|error| ImportError::Unconfirmed(error.into()))?),
        };
    }
    if found.is_none() && sender.from.domain() == sender.to.domain() {
        found = get_one(sender.source, listed).await.ok();
    }
    if let Some(record) = found {
        let has_trees = Manifest::open(sender.to, &record)?.links_mut().eq(sent.links_mut());
        return Ok(has_trees.then_some(record));
    }
    for epoch in 1..=MAX_SEARCHED_EPOCH {
        sent.job = job_of_attempt(sent.point, epoch);
        let record = sent.seal(sender.to)?;
        if record.id() == listed {
            return Ok(Some(record));
        }
    }
    Ok(None)
}

/// The job in the manifest of an attempt. It is derived, so that a lost manifest can be made again.
fn job_of_attempt(point: PointId, epoch: u64) -> JobId {
    JobId::from_bytes((u128::from_be_bytes(point.to_bytes()) ^ u128::from(epoch)).to_be_bytes())
}

/// Gets receipts for all records of the point, then writes its root record.
async fn confirm(
    store: &JobStore,
    point: PointId,
    record: &Record,
    root: Record,
) -> Result<rpc::CommitImportRequest, ImportError> {
    let missing = missing_records(store, record.id()).await.map_err(ImportError::Unconfirmed)?;
    if missing > 0 {
        return Err(ImportError::Incomplete { missing });
    }
    store.barrier().await?;
    let (key, lease_epoch) = (point.to_bytes().to_vec(), store.access().lease_epoch);
    let receipts = store.put_named(Space::Root, key, lease_epoch.0, root.clone()).await?;
    Ok(rpc::CommitImportRequest {
        source: None,
        source_lock_unix_ms: None,
        point_id: point.to_string(),
        lease_epoch: lease_epoch.0,
        root: root.bytes().to_vec(),
        manifest: record.bytes().to_vec(),
        windows: store.claims(),
        root_receipts: receipts.into_iter().map(Vec::from).collect(),
    })
}

async fn report_progress(
    store: &JobStore,
    report: &(dyn Fn(ImportEvent<'_>) + Sync),
) -> Infallible {
    loop {
        let stats = store.stats();
        report(ImportEvent::Progress { sent_bytes: stats.put_bytes });
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}
