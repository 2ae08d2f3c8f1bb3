//! The verdict on one disk of a replaced VM. Pure.
//!
//! A slot, a path or an id in a header only explains why a file is kept: another image can have each
//! of them.

use std::path::PathBuf;

use outrider_hypervisor::DiskFiles;
use outrider_hypervisor::history::ImageFile;

use super::sources::DiskSource;
use crate::restore::request::RestoreRequest;

/// What is known about a disk.
#[derive(Clone, Copy)]
pub(super) struct DiskEvidence<'a> {
    pub(super) disk: &'a DiskFiles,
    /// `None` if the disk is not a regular file.
    pub(super) image: Option<&'a ImageFile>,
    pub(super) backing: &'a [ImageFile],
    /// Whether another disk uses the image, or why that is unknown.
    pub(super) in_use: Result<bool, &'a str>,
}

/// Why a file is not deleted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum KeepReason {
    #[error("the restore keeps the replaced files, as with --keep-replaced")]
    Requested,
    #[error(
        "its present data could not be stored as a recovery point ({0}); delete it if you no \
         longer need that data"
    )]
    NotStored(String),
    #[error(
        "it is not a regular file of this host, and a restore never writes to or deletes a device, a link or a network disk"
    )]
    NotAFile,
    #[error("it is excluded from backups")]
    Excluded,
    #[error("it is shared, read-only or passed through, so other VMs may use it")]
    Shared,
    #[error("another VM or disk uses it, or builds on it")]
    InUse,
    #[error("{0}; delete it only if no VM of the cluster needs it")]
    OtherHost(String),
    #[error("whether another VM uses it is unknown ({0})")]
    UseUnknown(String),
    #[error("it is a backing file, on which other images may build")]
    Backing,
    #[error(
        "it is an overlay that was added after the backup; delete it if you no longer need its data"
    )]
    Overlay,
    #[error(
        "the recovery point does not record which file it was made from; delete it if you no longer need its data"
    )]
    Unrecorded,
    #[error(
        "the recovery point does not hold this file, which was attached, copied or exchanged after the backup; attach it again if \
         you need its data"
    )]
    NotInPoint,
    #[error(
        "the recovery point has the disk at this place from another file, as after a failover \
         or an exchange of disks; delete this one if you no longer need its data"
    )]
    OtherFile,
    #[error(
        "its content is unreadable or mostly differs from the recovery point, so it may be another disk now; delete it if you no longer need its data"
    )]
    OtherContent,
    #[error(
        "it was exchanged, attached or detached during the restore, or an older agent began the restore"
    )]
    Changed,
    #[error(
        "it is a checkpoint's file, with later data of {}; the two belong together",
        .0.display()
    )]
    Child(PathBuf),
    #[error(
        "it is a checkpoint's file that the hypervisor has left; delete it if you no longer need it"
    )]
    OfCheckpoint,
}

impl KeepReason {
    /// Whether the file may hold a disk that no recovery point has.
    pub(super) fn may_be_only_copy(&self) -> bool {
        !matches!(self, Self::Shared | Self::InUse | Self::Backing)
    }
}

/// The disk of the recovery point that was made from this very file, or why the file is kept.
pub(super) fn source_of<'s, 'm>(
    evidence: &DiskEvidence<'_>,
    sources: &'s [DiskSource<'m>],
    request: &RestoreRequest,
) -> Result<&'s DiskSource<'m>, KeepReason> {
    let disk = evidence.disk;
    if request.keeps_replaced_files() {
        return Err(KeepReason::Requested);
    }
    if disk.shared {
        return Err(KeepReason::Shared);
    }
    let image = evidence.image.ok_or(KeepReason::NotAFile)?;
    if disk.id.is_some_and(|id| request.excluded_disks.contains(&id.to_string())) {
        return Err(KeepReason::Excluded);
    }
    if evidence.in_use.map_err(|why| KeepReason::UseUnknown(why.to_owned()))? {
        return Err(KeepReason::InUse);
    }
    let find = |file: &ImageFile| {
        sources.iter().find(|source| source.files.iter().any(|known| known.is_proven(file)))
    };
    find(image).ok_or_else(|| {
        if evidence.backing.iter().any(|file| find(file).is_some()) {
            KeepReason::Overlay
        } else if sources.iter().any(|s| s.files.is_empty() && Some(s.disk.disk_id) == disk.id) {
            KeepReason::Unrecorded
        } else if sources.iter().any(|s| s.disk.slot == disk.slot) {
            KeepReason::OtherFile
        } else {
            KeepReason::NotInPoint
        }
    })
}

#[cfg(test)]
mod tests {
    use outrider_proto::rpc::RestoreWork;

    use super::*;
    use crate::restore::request::tests::request;

    fn file(path: &str, inode: u64, created_ns: u64) -> ImageFile {
        ImageFile { path: path.into(), inode, created_ns, ..ImageFile::default() }
    }

    #[test]
    fn only_the_file_that_the_point_was_made_from_may_go() {
        let held = crate::restore::write::disk_files::tests::disk("0", &[1]);
        let disk = DiskFiles { slot: "0".into(), id: Some(held.disk_id), ..DiskFiles::default() };
        let original = [file("/a", 1, 5)];
        let plain = DiskEvidence {
            disk: &disk,
            image: Some(&original[0]),
            backing: &[],
            in_use: Ok(false),
        };
        let verdict = |evidence: DiskEvidence<'_>, files: &[ImageFile], work: &RestoreWork| {
            source_of(
                &evidence,
                &[DiskSource { disk: &held, files: files.to_vec() }],
                &request(work),
            )
            .err()
        };
        let work = RestoreWork::default();
        for (what, now, may_go) in [
            ("unchanged", file("/a", 1, 5), true),
            ("renamed", file("/b", 1, 5), true),
            ("a copy with its slot, path and id", file("/a", 2, 5), false),
            ("its inode was used again", file("/a", 1, 6), false),
            ("a file system without inodes", file("/a", 0, 5), false),
            ("its inode on another file system", file("/b", 1, 0), false),
        ] {
            let found = verdict(DiskEvidence { image: Some(&now), ..plain }, &original, &work);
            assert_eq!(found, (!may_go).then_some(KeepReason::OtherFile), "{what}");
        }
        let overlay = file("/c", 3, 9);
        let shared = DiskFiles { shared: true, ..disk.clone() };
        let added = DiskFiles { slot: "1".into(), ..DiskFiles::default() };
        for (evidence, expected) in [
            (DiskEvidence { disk: &added, image: Some(&overlay), ..plain }, KeepReason::NotInPoint),
            (DiskEvidence { image: None, ..plain }, KeepReason::NotAFile),
            (DiskEvidence { disk: &shared, ..plain }, KeepReason::Shared),
            (DiskEvidence { in_use: Ok(true), ..plain }, KeepReason::InUse),
            (DiskEvidence { in_use: Err("down"), ..plain }, KeepReason::UseUnknown("down".into())),
            (
                DiskEvidence { image: Some(&overlay), backing: &original, ..plain },
                KeepReason::Overlay,
            ),
        ] {
            assert_eq!(verdict(evidence, &original, &work), Some(expected));
        }
        assert_eq!(verdict(plain, &[], &work), Some(KeepReason::Unrecorded));
        let work = RestoreWork { excluded_disks: vec![held.disk_id.to_string()], ..work };
        assert_eq!(verdict(plain, &original, &work), Some(KeepReason::Excluded));
    }
}
