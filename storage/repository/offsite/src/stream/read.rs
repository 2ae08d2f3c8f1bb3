//! Reads a stream into a target, and saves what is intact around its bad spots.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use outrider_proto::ids::PointId;
use tokio::io::AsyncRead;

use super::tar::{END_MARKER, EntryScanner, Piece};
use super::{CONTENTS, StreamReport};
use crate::copy::{Publication, RecordSource, Replacement};
use crate::damage::DamageMarks;
use crate::format::pack::{self, PackBuilder};
use crate::format::root::Root;
use crate::format::{self, Digest, ObjectKind};
use crate::packs::PackListing;
use crate::{OffsiteError, PackReader, Repository, blocking};

impl Repository {
    /// Adds the objects of a stream that the target lacks or has corrupt, each checked first.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target fails or this is no stream of the fabric. Damage is not an
    /// error.
    pub async fn read_stream(
        &self,
        input: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<StreamReport, OffsiteError> {
        let (marks, listed) = (self.load_marks().await?, self.load_packs(None).await?);
        let (mut scanner, mut report) = (EntryScanner::new(input), StreamReport::default());
        let (mut stored, mut incomplete, mut named) =
            (BTreeSet::new(), BTreeMap::new(), Vec::new());
        // The offset of what is the end marker, unless an object follows.
        let (mut end, mut awaits_root) = (None, true);
        let bad_spot = |offset| format!("the stream is damaged after byte {offset}");
        while let (offset, Some(piece)) = (scanner.offset, scanner.next().await) {
            let (folder, name, content) = match piece {
                Piece::Object(folder, name, content) => (folder, name, content),
                Piece::Debris(name, bytes) => {
                    if end.is_none() && !awaits_root && bytes.starts_with(&END_MARKER) {
                        end = Some(offset);
                    } else if end.is_none() || name.is_some() {
                        report.problems.push(bad_spot(offset));
                    }
                    named.extend(name.and_then(|name| name.label.parse::<PointId>().ok()));
                    self.save_records(bytes).await?;
                    continue;
                }
            };
            if folder != self.config.fabric.to_string() {
                // A disk may have the remains of an older stream.
                if end.is_some() {
                    break;
                }
                return Err(OffsiteError::ForeignStream {
                    found: folder,
                    fabric: self.config.fabric,
                });
            }
            if name.label == CONTENTS {
                named.extend(content.as_chunks().0.iter().copied().map(PointId::from_bytes));
                // One stream may follow another.
                end = None;
            }
            report.problems.extend(end.take().map(bad_spot));
            report.bytes += content.len() as u64;
            awaits_root = name.kind != ObjectKind::Root;
            if name.kind == ObjectKind::Pack {
                self.store_pack(name.digest, content, &listed, &marks).await?;
            } else if name.kind == ObjectKind::Note && stored.insert(name.digest) {
                self.write(name, content, self.lock_date()?).await?;
            } else if let Some(root) = Root::decode(&name, &content)
                && stored.insert(name.digest)
            {
                named.push(root.header.source.id);
                match Box::pin(self.publish(&root, Replacement::SameSource)).await? {
                    Publication::Done(..) => report.points.push(root.header.source.id),
                    Publication::Conflict(_) => _ = incomplete.insert(name, root),
                }
            }
        }
        if report.bytes == 0 {
            let problem = "is empty or destroyed, or was not written by Outrider".into();
            let invalid = OffsiteError::InvalidStream { problem };
            return Err(scanner.failure.map_or(invalid, OffsiteError::Stream));
        }
        report.problems.extend(scanner.failure.map(|error| {
            format!("a read failed ({error}); `dd conv=noerror,sync` reads past bad sectors")
        }));
        if end.is_none() {
            report.problems.push("the stream ends early, and may have had more points".into());
        }
        for root in incomplete.into_values() {
            report
                .points
                .extend(Box::pin(self.rebuild(&root)).await?.then_some(root.header.source.id));
        }
        let mut seen = BTreeSet::new();
        report.points.retain(|id| seen.insert(*id));
        report.damaged = named.into_iter().filter(|id| seen.insert(*id)).collect();
        Ok(report)
    }

    async fn store_pack(
        &self,
        digest: Digest,
        content: Bytes,
        listed: &PackListing,
        marks: &DamageMarks,
    ) -> Result<(), OffsiteError> {
        if let Some(stored) = listed.get(&digest)
            && self.read_intact(stored, stored.original()).await?.is_some()
            && self.is_sound(stored)
        {
            return Ok(());
        }
        self.upload_pack(digest, content).await?;
        if self.cache.facts().damaged.contains_key(&digest) {
            // In a bucket with versions the original stays corrupt, and its points are rebuilt.
            for pack in self.find_packs(vec![digest]).await?.0 {
                self.examine(&pack, marks).await?;
            }
        }
        Ok(())
    }

    /// Stores the intact records among these bytes as a new pack.
    async fn save_records(&self, debris: Bytes) -> Result<(), OffsiteError> {
        let pack = blocking(move || {
            let mut builder = PackBuilder::default();
            for entry in pack::scan(&debris) {
                let bytes =
                    debris.slice(entry.offset as usize..(entry.offset + entry.len) as usize);
                pack::record(entry.id, bytes).iter().for_each(|it| builder.push(it, debris.len()));
            }
            (builder.len() > 0).then(|| builder.finish(format::salt()))
        });
        let Some((digest, content)) = pack.await else { return Ok(()) };
        self.upload_pack(digest, content).await.map(drop)
    }

    /// Returns whether other packs have all records of a point. If not, its root is stored as it
    /// is: the point is listed as damaged, and the rest of it can be read.
    async fn rebuild(&self, root: &Root) -> Result<bool, OffsiteError> {
        let target = PackReader::for_rewrite(self.clone());
        let source = RecordSource { preferred: None, fallback: &target };
        match self.copy_from(&root.header.source, source, Replacement::SameSource, &|_| ()).await {
            Err(OffsiteError::Source(error)) if error.is_lost() => {
                self.write(root.name.clone(), root.bytes.clone(), self.lock_date()?).await?;
                Ok(false)
            }
            copied => copied.map(|_| true),
        }
    }
}
