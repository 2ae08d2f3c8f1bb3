//! The objects of some points as one sequential stream, for a tape or a pipe. It is a tar archive
//! in which each root follows its packs; unpacked, it is a folder target.

use std::collections::HashSet;
use std::io;

use bytes::Bytes;
use futures::StreamExt;
use outrider_proto::ids::PointId;
use tar::{EntryType, Header};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::copy::{Publication, Replacement};
use crate::format::root::Root;
use crate::format::{MAX_OBJECT_BYTES, ObjectKind, ObjectName};
use crate::objects::StoredObject;
use crate::packs::PackListing;
use crate::points::PointRoots;
use crate::{OffsiteError, Repository, blocking};

const BLOCK_LEN: usize = 512;
/// Number of packs that are read ahead, so that a tape keeps moving.
const READ_AHEAD: usize = 2;

/// What a stream held.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamReport {
    /// The points that are complete in it.
    pub points: Vec<PointId>,
    /// Size of its objects.
    pub bytes: u64,
}

impl Repository {
    /// Writes the points with all their packs, each checked first.
    ///
    /// # Errors
    /// [`OffsiteError`]. The stream then has no end marker, so reading it fails at that place.
    pub async fn write_stream(
        &self,
        points: &[PointId],
        out: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<StreamReport, OffsiteError> {
        self.load_marks().await?;
        let (roots, mut written) = (self.list_roots().await?, HashSet::new());
        let (listed, mut report) =
            (self.load_packs(Some(&written)).await?, StreamReport::default());
        for &id in points {
            let complete = self.complete_roots(&roots, id, &listed).await?;
            let new =
                complete.iter().flat_map(|root| &root.packs).filter(|pack| written.insert(**pack));
            let packs: Vec<_> = new.filter_map(|pack| listed.get(pack).cloned()).collect();
            let reads = futures::stream::iter(packs).map(|pack| async move {
                let content = self.read(&pack).await?.ok_or_else(|| self.damaged(&pack.name))?;
                Ok::<_, OffsiteError>((pack.name.clone(), content))
            });
            let last: Vec<_> =
                complete.into_iter().map(|root| Ok((root.name, root.bytes))).collect();
            let mut objects = reads.buffered(READ_AHEAD).chain(futures::stream::iter(last)).boxed();
            while let Some((name, content)) = objects.next().await.transpose()? {
                let path = format!("{}/{name}", self.config.fabric);
                let written = write_entry(out, &path, &content, self.store.now_unix_ms()).await;
                written.map_err(OffsiteError::Stream)?;
                report.bytes += content.len() as u64;
            }
            report.points.push(id);
        }
        out.write_all(&[0; 2 * BLOCK_LEN]).await.map_err(OffsiteError::Stream)?;
        out.flush().await.map_err(OffsiteError::Stream)?;
        Ok(report)
    }

    /// Adds the objects of a stream that the target lacks, each checked first.
    ///
    /// # Errors
    /// [`OffsiteError`]. The points before the error are complete in the target.
    pub async fn read_stream(
        &self,
        input: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<StreamReport, OffsiteError> {
        let (listed, mut report) = (self.load_packs(None).await?, StreamReport::default());
        let folder = format!("{}/", self.config.fabric);
        while let Some((path, content)) = read_entry(input).await? {
            let name = path.strip_prefix(&folder).and_then(ObjectName::parse).ok_or_else(|| {
                invalid(format!(
                    "holds {path:?}, which is not an object of fabric {}",
                    self.config.fabric
                ))
            })?;
            let (expected, checked) = (name.clone(), content.clone());
            if !blocking(move || expected.matches(&checked)).await {
                return Err(invalid(format!("is damaged in {name}")));
            }
            report.bytes += content.len() as u64;
            if let Some(root) = Root::decode(&name, &content) {
                if let Publication::Conflict(_) =
                    Box::pin(self.publish(&root, Replacement::SameSource)).await?
                {
                    return Err(invalid(format!(
                        "lacks packs of {name}, or they were deleted meanwhile"
                    )));
                }
                report.points.push(root.header.source.id);
                report.points.dedup();
            } else if name.kind == ObjectKind::Pack && listed.get(&name.digest).is_none() {
                self.upload_pack(name.digest, content).await?;
            }
        }
        Ok(report)
    }

    /// The roots of a point without a lost pack. Without keys, none can be told from a forgery.
    async fn complete_roots(
        &self,
        points: &[PointRoots],
        id: PointId,
        packs: &PackListing,
    ) -> Result<Vec<Root>, OffsiteError> {
        let roots = points.iter().find(|point| point.id == id).map_or(&[][..], |it| &it.roots);
        let mut complete = Vec::new();
        let mut failure = OffsiteError::NoSuchPoint { target: self.target(), point: id };
        for object in self.current_roots(roots) {
            let root = self.read_root(object).await?.filter(|it| packs.has_all(&it.packs));
            let Some(root) = root else { continue };
            match self.first_damaged(&root, packs).await? {
                Some(pack) => {
                    failure = self.refusal(pack).unwrap_or_else(|| self.damaged(&pack.name));
                }
                None => complete.push(root),
            }
        }
        if complete.is_empty() { Err(failure) } else { Ok(complete) }
    }

    /// A mark may be forged, so it only tells which packs to read.
    async fn first_damaged<'a>(
        &self,
        root: &Root,
        packs: &'a PackListing,
    ) -> Result<Option<&'a StoredObject>, OffsiteError> {
        for digest in &root.packs {
            if let Some(pack) = packs.get(digest)
                && !self.is_sound(pack)
                && self.read_intact(pack, pack.original()).await?.is_none()
            {
                return Ok(Some(pack));
            }
        }
        Ok(None)
    }
}

async fn write_entry(
    out: &mut (dyn AsyncWrite + Send + Unpin),
    path: &str,
    content: &[u8],
    now_unix_ms: u64,
) -> io::Result<()> {
    let mut header = Header::new_ustar();
    header.set_path(path)?;
    header.set_entry_type(EntryType::Regular);
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(now_unix_ms / 1000);
    header.set_cksum();
    out.write_all(header.as_bytes()).await?;
    out.write_all(content).await?;
    out.write_all(&[0; BLOCK_LEN][..content.len().next_multiple_of(BLOCK_LEN) - content.len()])
        .await
}

/// The next path and content; `None` at the end marker.
async fn read_entry(
    input: &mut (dyn AsyncRead + Send + Unpin),
) -> Result<Option<(String, Bytes)>, OffsiteError> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid("ends early".into()),
        _ => OffsiteError::Stream(error),
    };
    let mut block = [0; BLOCK_LEN];
    input.read_exact(&mut block).await.map_err(failed)?;
    if block == [0; BLOCK_LEN] {
        // One block of zeros may be damage; the end has two.
        input.read_exact(&mut block).await.map_err(failed)?;
        return if block == [0; BLOCK_LEN] { Ok(None) } else { Err(invalid("is damaged".into())) };
    }
    let header = Header::from_byte_slice(&block);
    let size = header.entry_size().ok().filter(|size| *size <= MAX_OBJECT_BYTES);
    let size = size.ok_or_else(|| invalid("is damaged, or was not written by Outrider".into()))?;
    let mut content = vec![0; (size as usize).next_multiple_of(BLOCK_LEN)];
    input.read_exact(&mut content).await.map_err(failed)?;
    content.truncate(size as usize);
    Ok(Some((String::from_utf8_lossy(&header.path_bytes()).into_owned(), content.into())))
}

fn invalid(problem: String) -> OffsiteError {
    OffsiteError::InvalidStream { problem }
}
