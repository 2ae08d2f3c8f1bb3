//! Restores recovery points to the catalogue from their root records.
//!
//! A job writes the root record after storage has confirmed every chunk and page of the point, and
//! before it commits. A job that died in between leaves a root without a commit. So the whole tree
//! is checked on the storage nodes: a point is added only if each of its chunks is on at least one
//! of them. Asking for more would hide the newest points after the loss of a node.

use outrider_postgres::LogEntry;
use outrider_proto::ids::{ChunkId, DomainId, PointId, WriterId};
use outrider_proto::manifest::{Manifest, ManifestError};
use outrider_proto::record::Record;
use outrider_proto::root::Root;
use outrider_proto::seal::{SealError, Sealer};
use outrider_proto::tree::PageError;
use outrider_proto::wire::DecodeError;
use outrider_state::access::keys::WrappedKeys;
use outrider_state::facts::{BackupKind, Consistency, DiskInfo, RunStats};
use outrider_state::points::Point;
use outrider_state::points::way_back::WayBack;
use outrider_storage_client::{ClientError, JobStore};

use crate::identity::keys::{KeyRing, KeysError};
use crate::points::replica_count::{CountError, count};

/// Why a root record is not accepted as a recovery point.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotAPoint {
    /// No storage node has delivered one of its records.
    #[error("{gap}")]
    Incomplete {
        gap: DataGap,
        /// The point, if its manifest could be read.
        point: Option<Box<Point>>,
    },
    /// The bytes of the root record cannot be parsed.
    #[error("its root record is malformed")]
    Root(#[from] DecodeError),
    #[error(transparent)]
    Page(#[from] PageError),
    #[error("its root record does not open with this fabric's keys")]
    Seal(#[from] SealError),
    #[error("the keys that encrypt it are missing")]
    Keys(#[from] KeysError),
    #[error("its manifest cannot be used")]
    Manifest(#[from] ManifestError),
    #[error("its manifest is of recovery point {0}")]
    Other(PointId),
    #[error("{0} wrote it, and it claims to be of another machine")]
    Forged(String),
    /// The storage nodes could not answer. Retry later.
    #[error("storage could not report whether it is complete")]
    Storage(#[source] ClientError),
}

/// A record of a point that was not found.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataGap {
    #[error("chunk {} of it is missing or unreadable on all storage nodes", .0.short())]
    Lost(ChunkId),
    #[error(
        "chunk {} of it can only be on a storage node that does not answer: {silent}",
        id.short()
    )]
    Unknown { id: ChunkId, silent: String },
}

impl NotAPoint {
    /// Whether a retry may succeed.
    pub(crate) fn may_change(&self) -> bool {
        matches!(self, Self::Incomplete { .. } | Self::Storage(_))
    }
}

impl From<ClientError> for NotAPoint {
    fn from(error: ClientError) -> Self {
        let gap = match error {
            ClientError::Missing { id, last: None, .. } => DataGap::Lost(id),
            ClientError::Missing { id, last: Some(failure), .. } => {
                DataGap::Unknown { id, silent: failure.node().to_owned() }
            }
            other => return Self::Storage(other),
        };
        Self::Incomplete { gap, point: None }
    }
}

impl From<CountError> for NotAPoint {
    fn from(error: CountError) -> Self {
        match error {
            CountError::Storage(error) => error.into(),
            CountError::Page(error) => error.into(),
        }
    }
}

/// Opens root records of any dedup domain.
pub(crate) struct RootKeys<'a> {
    ring: &'a KeyRing,
    stored: Option<WrappedKeys>,
    writer: WriterId,
}

impl<'a> RootKeys<'a> {
    pub(crate) fn new(ring: &'a KeyRing, stored: Option<WrappedKeys>, writer: WriterId) -> Self {
        Self { ring, stored, writer }
    }

    /// How the catalogue names the domain. `None`: the shared one.
    fn own(&self, domain: DomainId) -> Option<DomainId> {
        (domain != self.ring.first().keys.domain).then_some(domain)
    }

    pub(crate) fn sealer(&self, domain: DomainId) -> Result<Sealer, KeysError> {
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
    let manifest = store.get(&[root.manifest]).await?.remove(0);
    let reason = "taken in from its root record on the storage nodes: the coordinators had lost it";
    let point = from_records(keys, record, &manifest, reason.to_owned())?;

    let count = count(store, root.manifest, None).await?;
    let Some(id) = count.missing else { return Ok(point) };
    let gap = if count.unreachable.is_empty() {
        DataGap::Lost(id)
    } else {
        DataGap::Unknown { id, silent: Vec::from_iter(count.unreachable).join(", ") }
    };
    Err(NotAPoint::Incomplete { gap, point: Some(Box::new(point)) })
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
    let guest = keys.stored.as_ref().and_then(|keys| keys.domains.get(&domain)).map(|it| &it.guest);
    if let Some(guest) = guest.filter(|guest| !guest.is_empty() && **guest != opened.vm.realm) {
        return Err(NotAPoint::Forged(guest.clone()));
    }
    opened.reasons.push(reason);
    Ok(Point { domain: keys.own(domain), ..point(root, opened) })
}

fn point(root: Root, manifest: Manifest) -> Point {
    let consistency = match manifest.consistency.as_str() {
        "FILE_SYSTEM" => Consistency::FileSystem,
        "APPLICATION" => Consistency::Application,
        "SAVED_STATE" => Consistency::SavedState,
        "OFF" => Consistency::Off,
        _ => Consistency::Crash,
    };
    let disks: Vec<DiskInfo> =
        manifest.listed_disks().map(outrider_control::wire::to_disk).collect();
    let disk_bytes = disks.iter().map(|d| d.size_bytes).sum();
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
        stats: RunStats { disk_bytes, ..RunStats::default() },
        reasons: manifest.reasons.into(),
        omitted: manifest.omitted,
        content: manifest.content,
        excluded_disks: manifest
            .excluded_disks
            .into_iter()
            .map(|d| DiskInfo { id: d.disk_id.to_string(), size_bytes: d.size, slot: d.slot })
            .collect(),
        checkpoint: manifest.checkpoint.to_string(),
        tracking_unproven: manifest.tracking_unproven,
        disks: disks.into(),
        hosts: Vec::new().into(),
        parent: None,
        ancestry: None,
        number: 0,
        log: manifest.stream.and_then(|it| LogEntry::from_json(&it.log)).map(Into::into),
        taken_of: None,
        way_back: manifest.way_back.map(|mark| WayBack {
            restore: mark.restore,
            is_halted: mark.is_halted,
            since_ms: manifest.taken_unix_ms,
            wants_hold: mark.is_held,
        }),
        group: None,
        domain: None,
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::PgId;
    use outrider_storage_client::TransportError;

    use super::*;

    #[test]
    fn a_chunk_is_not_lost_while_a_node_that_may_have_it_is_silent() {
        let missing = |last| {
            NotAPoint::from(ClientError::Missing { id: ChunkId([1; 32]), pg: PgId(0), last })
        };
        assert!(matches!(missing(None), NotAPoint::Incomplete { gap: DataGap::Lost(_), .. }));

        let silence = TransportError::Lost { node: "s2".into(), why: "timed out".into() };
        let unknown = missing(Some(silence));
        assert!(unknown.to_string().ends_with("does not answer: s2"), "{unknown}");
        assert!(unknown.may_change());
    }
}
