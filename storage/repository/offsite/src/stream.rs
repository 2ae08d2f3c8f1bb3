//! The objects of some points as one sequential stream, for a tape or a pipe. It is a tar archive
//! in which each root follows its packs; unpacked, it is a folder target. All roots and notes are repeated at
//! its end, because a point is lost with its root.

mod read;
mod tar;

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use futures::StreamExt;
use outrider_proto::ids::PointId;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::bad_sectors::read_around;
use crate::format::root::Root;
use crate::format::{Digest, ObjectKind, ObjectName};
use crate::objects::StoredObject;
use crate::packs::PackListing;
use crate::{OffsiteError, Repository};

/// Number of packs that are read ahead, so that a tape keeps moving.
const READ_AHEAD: usize = 2;

/// The label of a stream's first object, which lists its points: a stream that breaks off may be
/// padded with zeros, which look like its end. It is named as a probe, because all releases skip those.
const CONTENTS: &str = "contents";

/// What a stream held.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamReport {
    /// The points that are complete in it.
    pub points: Vec<PointId>,
    /// The other points, as far as they are known.
    pub damaged: Vec<PointId>,
    /// A sentence about each bad spot.
    pub problems: Vec<String>,
    /// Size of its objects.
    pub bytes: u64,
}

impl Repository {
    /// Writes the points with all their packs, each checked first. A corrupt pack is written as it
    /// is, with zeros for bad sectors, for the sake of its other records.
    ///
    /// # Errors
    /// [`OffsiteError`]; the stream then has no end marker. Damage is not an error.
    pub async fn write_stream(
        &self,
        points: &[PointId],
        out: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<StreamReport, OffsiteError> {
        self.load_marks().await?;
        let (objects, listed) = (self.roots_of(points).await?, &self.list_packs().await?);
        let (mut written, mut broken) = (HashSet::new(), HashSet::new());
        let (mut report, mut repeated) = (StreamReport::default(), Vec::new());
        let contents: Vec<u8> = points.iter().flat_map(|point| point.to_bytes()).collect();
        let name = ObjectName::of(ObjectKind::Probe, CONTENTS, &contents);
        report.bytes += self.write_object(out, &name, &contents).await?;
        let mut notes = self.list(ObjectKind::Note, "").await?.objects;
        notes.retain(|note| note.name.label.parse().is_ok_and(|id| points.contains(&id)));
        // First, so that no point is read without its verdict.
        for note in &notes {
            match self.read_intact(note, note.original()).await? {
                Some(content) => {
                    report.bytes += self.write_object(out, &note.name, &content).await?;
                }
                None => report.problems.push(self.damaged(&note.name).to_string()),
            }
        }
        for &point in points {
            let absent = || OffsiteError::NoSuchPoint { target: self.target(), point };
            let roots = self.best_roots(objects.get(&point).ok_or_else(absent)?, listed).await?;
            let mut new: BTreeSet<_> = roots.iter().flat_map(|(_, it)| it.packs.clone()).collect();
            new.retain(|pack| written.insert(*pack));
            let reads = futures::stream::iter(new).map(|pack| self.read_as_it_is(pack, listed));
            let mut reads = reads.buffered(READ_AHEAD).boxed();
            while let Some((name, content, defect)) = reads.next().await.transpose()? {
                broken.extend(defect.as_ref().map(|_| name.digest));
                report.problems.extend(defect.map(|defect| defect.to_string()));
                if let Some(content) = content {
                    report.bytes += self.write_object(out, &name, &content).await?;
                }
            }
            let mut is_complete = false;
            for (object, root) in roots {
                is_complete |= !root.packs.iter().any(|pack| broken.contains(pack));
                report.bytes += self.write_object(out, &root.name, &root.bytes).await?;
                repeated.push(object);
            }
            if is_complete { &mut report.points } else { &mut report.damaged }.push(point);
        }
        for object in notes.iter().chain(repeated) {
            if let Some(content) = self.read_intact(object, object.original()).await? {
                report.bytes += self.write_object(out, &object.name, &content).await?;
            }
        }
        out.write_all(&tar::END_MARKER).await.map_err(OffsiteError::Stream)?;
        out.flush().await.map_err(OffsiteError::Stream)?;
        Ok(report)
    }

    /// The roots of a point without a lost pack, or else all. Without keys, none can be told from
    /// a forgery.
    async fn best_roots<'a>(
        &self,
        roots: &'a [StoredObject],
        packs: &PackListing,
    ) -> Result<Vec<(&'a StoredObject, Root)>, OffsiteError> {
        let (mut complete, mut damaged) = (Vec::new(), Vec::new());
        for object in self.current_roots(roots) {
            let Some(root) = self.read_root(object).await? else { continue };
            let is_damaged = roots.len() > 1 && self.has_lost_pack(&root, packs).await?;
            if is_damaged { &mut damaged } else { &mut complete }.push((object, root));
        }
        Ok(if complete.is_empty() { damaged } else { complete })
    }

    /// A mark may be forged, so it only tells which packs to read.
    async fn has_lost_pack(&self, root: &Root, packs: &PackListing) -> Result<bool, OffsiteError> {
        for digest in &root.packs {
            let Some(pack) = packs.get(digest) else { return Ok(true) };
            if !self.is_sound(pack) && self.read_intact(pack, pack.original()).await?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The name of a pack, what can be read of it, and what is wrong with that.
    async fn read_as_it_is(
        &self,
        digest: Digest,
        listed: &PackListing,
    ) -> Result<(ObjectName, Option<Bytes>, Option<OffsiteError>), OffsiteError> {
        let name = ObjectName::pack(digest);
        let damaged = Some(self.damaged(&name));
        let Some(pack) = listed.get(&digest) else { return Ok((name, None, damaged)) };
        for version in pack.candidates() {
            if let Some(content) = self.read_intact(pack, version).await? {
                return Ok((name, Some(content), None));
            }
        }

        let Some(version) = pack.candidates().next() else { return Ok((name, None, damaged)) };
        let mut content = self.read_part(pack, version, 0..version.size).await?;
        if content.is_none() {
            let key = &pack.key(version);
            content = read_around(version.size, |range| self.store.try_get(key, range)).await;
        }
        Ok((name, content, self.refusal(pack).or(damaged)))
    }

    async fn write_object(
        &self,
        out: &mut (dyn AsyncWrite + Send + Unpin),
        name: &ObjectName,
        content: &[u8],
    ) -> Result<u64, OffsiteError> {
        let path = format!("{}/{name}", self.config.fabric);
        let written = tar::write_entry(out, &path, content, self.store.now_unix_ms()).await;
        written.map(|()| content.len() as u64).map_err(OffsiteError::Stream)
    }
}
