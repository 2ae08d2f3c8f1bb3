//! Restores recovery points to the catalogue from their root records.
//!
//! A job writes the root record after storage has confirmed every chunk and page of the point, and
//! before it commits. A job that died in between leaves a root without a commit. So the whole tree
//! is checked on the storage nodes: a point is added only if each of its chunks is durable on as
//! many replicas as a commit needs.

use std::collections::HashSet;

use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, DomainId, PointId, WriterId};
use outrider_proto::manifest::{Manifest, ManifestError};
use outrider_proto::page::{Link, Links};
use outrider_proto::record::Record;
use outrider_proto::root::Root;
use outrider_proto::seal::{SealError, Sealer};
use outrider_proto::wire::DecodeError;
use outrider_storage_client::{JobStore, StoreError};

use crate::keys::{KeyRing, KeysError};
use crate::state::domains::Keys;
use crate::state::facts::{BackupKind, Consistency, Disk, Stats};
use crate::state::points::Point;

/// Maximum number of ids in one request.
const IDS: usize = 8192;
/// Number of pages that are read at a time.
const PAGES: usize = 256;

/// Why a root record is not accepted as a recovery point.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotAPoint {
    /// Some data is missing, as far as the storage nodes know.
    #[error("chunk {} of it is not durable on enough storage nodes", .0.short())]
    Lacking(ChunkId),
    /// The bytes of the root record cannot be parsed.
    #[error("its root record is malformed")]
    Root(#[from] DecodeError),
    #[error("its root record does not open with this fabric's keys")]
    Seal(#[from] SealError),
    #[error("the keys that encrypt it are missing")]
    Keys(#[from] KeysError),
    #[error("its manifest cannot be used")]
    Manifest(#[from] ManifestError),
    #[error("its manifest is of recovery point {0}")]
    Other(PointId),
    /// The storage nodes could not answer. Retry later.
    #[error("storage could not say whether it is complete")]
    Storage(#[source] StoreError),
}

impl NotAPoint {
    /// Whether a retry may succeed.
    pub(crate) fn may_change(&self) -> bool {
        matches!(self, Self::Lacking(_) | Self::Storage(_))
    }
}

impl From<StoreError> for NotAPoint {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Missing { id, .. } => Self::Lacking(id),
            other => Self::Storage(other),
        }
    }
}

/// Opens root records of any dedup domain.
pub(crate) struct RootKeys<'a> {
    ring: &'a KeyRing,
    stored: Option<Keys>,
    writer: WriterId,
}

impl<'a> RootKeys<'a> {
    pub(crate) fn new(ring: &'a KeyRing, stored: Option<Keys>, writer: WriterId) -> Self {
        Self { ring, stored, writer }
    }

    /// How the catalogue names the domain. `None`: the shared one.
    fn own(&self, domain: DomainId) -> Option<DomainId> {
        (domain != self.ring.first().keys.domain).then_some(domain)
    }

    fn sealer(&self, domain: DomainId) -> Result<Sealer, KeysError> {
        let open = self.ring.domain(self.stored.as_ref(), Some(domain))?;
        Ok(Sealer::new(open.keys, self.writer))
    }
}

/// Reads a root record and its manifest, checks that the point is complete, and returns it in the
/// form of the catalogue.
pub(crate) async fn from_root(
    store: &JobStore,
    keys: &RootKeys<'_>,
    record: &Record,
) -> Result<Point, NotAPoint> {
    keys.sealer(record.header().domain)?.open(record)?;
    let root = Root::decode(record.clear())?;
    durable(store, &[root.manifest]).await?;
    let manifest = store.get(&[root.manifest]).await?.remove(0);
    let links = Links::decode(manifest.clear())?;
    let reason = "taken in from its root record on the storage nodes: the coordinators had lost it";
    let point = from_records(keys, record, &manifest, reason.to_owned())?;
    whole(store, links.children().collect()).await?;
    Ok(point)
}

/// The point that a root record and its manifest describe, with the `reason` why it is listed.
pub(crate) fn from_records(
    keys: &RootKeys<'_>,
    root: &Record,
    manifest: &Record,
    reason: String,
) -> Result<Point, NotAPoint> {
    let domain = root.header().domain;
    let sealer = keys.sealer(domain)?;
    sealer.open(root)?;
    let root = Root::decode(root.clear())?;
    let mut opened = Manifest::open(&sealer, manifest)?;
    if opened.point != root.point || manifest.id() != root.manifest {
        return Err(NotAPoint::Other(opened.point));
    }
    opened.reasons.push(reason);
    Ok(Point { domain: keys.own(domain), ..point(root, opened) })
}

/// Checks that everything below these links is durable. Pages that disks and layers share are
/// checked once.
async fn whole(store: &JobStore, mut pages: Vec<Link>) -> Result<(), NotAPoint> {
    let mut seen = HashSet::new();
    let mut chunks = Vec::new();
    loop {
        chunks.extend(pages.extract_if(.., |link| link.level == 0).map(|link| link.id));
        let all_read = pages.is_empty();
        while chunks.len() >= IDS || all_read && !chunks.is_empty() {
            let part = chunks.split_off(chunks.len().saturating_sub(IDS));
            durable(store, &part).await?;
        }
        if all_read {
            return Ok(());
        }
        // Take the last pages first, so that the list stays as short as the trees are high.
        let now = pages.split_off(pages.len().saturating_sub(PAGES));
        let ids: Vec<ChunkId> =
            now.iter().map(|link| link.id).filter(|id| seen.insert(*id)).collect();
        if ids.is_empty() {
            continue;
        }
        // A page that can be read from one replica may be missing on the others.
        durable(store, &ids).await?;
        for record in store.get(&ids).await? {
            let links = Links::decode(record.clear())?;
            pages.extend(links.children().filter(|link| !link.id.is_hole()));
        }
    }
}

async fn durable(store: &JobStore, ids: &[ChunkId]) -> Result<(), NotAPoint> {
    let answers = store.have(ids).await?;
    match answers.iter().position(|answer| *answer != Presence::Yes) {
        Some(at) => Err(NotAPoint::Lacking(ids[at])),
        None => Ok(()),
    }
}

fn point(root: Root, manifest: Manifest) -> Point {
    let consistency = match manifest.consistency.as_str() {
        "FILE_SYSTEM" => Consistency::FileSystem,
        "APPLICATION" => Consistency::Application,
        "SAVED_STATE" => Consistency::SavedState,
        "OFF" => Consistency::Off,
        _ => Consistency::Crash,
    };
    let disk_bytes = manifest.disks.iter().map(|d| d.size).sum();
    Point {
        id: root.point,
        vm: manifest.vm,
        vm_name: manifest.vm_name,
        job: root.job,
        incarnation: manifest.incarnation,
        manifest: root.manifest,
        taken_ms: manifest.taken_unix_ms,
        // The time of the commit is unknown, but it was soon after this.
        committed_ms: manifest.taken_unix_ms,
        consistency,
        kind: BackupKind::Incremental,
        stats: Stats { disk_bytes, ..Stats::default() },
        reasons: manifest.reasons.into(),
        checkpoint: manifest.checkpoint.to_string(),
        tracking_unproven: manifest.tracking_unproven,
        disks: manifest
            .disks
            .into_iter()
            .map(|d| Disk { id: d.disk_id.to_string(), size_bytes: d.size, slot: d.slot })
            .collect(),
        hosts: Vec::new().into(),
        parent: None,
        number: 0,
        taken_of: None,
        domain: None,
    }
}
