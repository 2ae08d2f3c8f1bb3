//! Recognises a base backup while its tar passes by.

use crate::files::is_label_of_replica;
use crate::records::{min_recovery_point, u64_at};
use crate::{BaseBackup, WalFile, WalPosition, WalScanner, fingerprint};

/// The size of a header, and the unit of all content.
pub const TAR_BLOCK: usize = 512;
/// The member that lists the tablespaces whose files are in other tars.
pub const TABLESPACE_MAP: &str = "tablespace_map";
const MAX_LABEL_BYTES: usize = 16 << 10;
/// The first bytes of gzip, LZ4 and Zstandard.
const COMPRESSION_MAGICS: [&[u8]; 3] = [b"\x1f\x8b", b"\x04\x22\x4d\x18", b"\x28\xb5\x2f\xfd"];

/// Why no recovery can begin with a stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum UnusableBase {
    #[error("it is compressed")]
    Compressed,
    #[error("it is incremental")]
    Incremental,
    #[error("its member {0:?} is neither a file nor a folder")]
    SpecialFile(String),
    #[error("it lacks the files of an additional tablespace")]
    Tablespace,
    #[error("it is not a tar of `pg_basebackup`")]
    OtherContent,
}

/// Takes any stream, and stops looking as soon as it is not a base backup.
#[derive(Debug, Default)]
pub struct BaseScanner {
    has_ended: bool,
    header: Vec<u8>,
    /// The current member, and what is left of its content and of its padding.
    member: Member,
    content: u64,
    padding: u64,
    label: Vec<u8>,
    label_ms: u64,
    control: Vec<u8>,
    wal: WalScanner,
    has_wal: bool,
    anchor: Option<(u64, u64)>,
    flaw: Option<UnusableBase>,
}

#[derive(Debug, Default, PartialEq)]
enum Member {
    Label,
    Control,
    Segment,
    #[default]
    Other,
}

impl BaseScanner {
    /// Takes the next bytes.
    pub fn feed(&mut self, mut data: &[u8]) {
        while !data.is_empty() && !self.has_ended {
            let mut take = |most: u64| {
                data.split_off(..most.min(data.len() as u64) as usize).unwrap_or_default()
            };
            if self.content > 0 {
                self.read(take(self.content));
            } else if self.padding > 0 {
                self.padding -= take(self.padding).len() as u64;
            } else {
                self.header.extend_from_slice(take((TAR_BLOCK - self.header.len()) as u64));
                self.has_ended = self.header.len() == TAR_BLOCK && self.begin_member().is_none();
            }
        }
    }

    fn begin_member(&mut self) -> Option<()> {
        let block = std::mem::take(&mut self.header);
        if self.label.is_empty() && COMPRESSION_MAGICS.iter().any(|magic| block.starts_with(magic))
        {
            self.flaw = Some(UnusableBase::Compressed);
            return None;
        }

        let header = tar::Header::from_byte_slice(&block);
        self.content = header.entry_size().ok()?;
        self.padding = self.content.checked_next_multiple_of(TAR_BLOCK as u64)? - self.content;
        let is_small = self.content < MAX_LABEL_BYTES as u64;
        let path = String::from_utf8_lossy(&header.path_bytes()).into_owned();
        self.member = match path.trim_start_matches("./") {
            "backup_label" if is_small && self.label.is_empty() => {
                self.label_ms = header.mtime().ok()?.saturating_add(1).saturating_mul(1000);
                Member::Label
            }
            _ if self.label.is_empty() => return None,
            TABLESPACE_MAP if self.content > 0 => {
                self.flaw = Some(UnusableBase::Tablespace);
                Member::Other
            }
            "global/pg_control" if is_small && self.control.is_empty() => Member::Control,
            path => match path.strip_prefix("pg_wal/").map(str::parse) {
                Some(Ok(WalFile::Segment(..))) => Member::Segment,
                _ => Member::Other,
            },
        };

        if !header.entry_type().is_file() && !header.entry_type().is_dir() {
            self.flaw.get_or_insert(UnusableBase::SpecialFile(path));
        }
        Some(())
    }

    fn read(&mut self, part: &[u8]) {
        self.content -= part.len() as u64;
        match self.member {
            Member::Label => self.label.extend_from_slice(part),
            Member::Control => self.control.extend_from_slice(part),
            Member::Segment => self.wal.feed(part),
            Member::Other => {}
        }
        if self.member == Member::Segment && self.content == 0 {
            self.has_wal = true;
            let run = self.wal.end_segment(0);
            let is_complete = self.wal.is_switched && !self.wal.is_corrupt;
            self.anchor = is_complete.then(|| (run.start.lsn, run.segments[0].0));
        }
    }

    /// Describes the backup. The times are those of its first and of its last byte.
    ///
    /// # Errors
    /// [`UnusableBase`].
    pub fn finish(self, began_ms: u64, ended_ms: u64) -> Result<BaseBackup, UnusableBase> {
        if let Some(flaw) = self.flaw {
            return Err(flaw);
        }
        let label = String::from_utf8_lossy(&self.label);
        if label.lines().any(|line| line.starts_with("INCREMENTAL FROM LSN: ")) {
            return Err(UnusableBase::Incremental);
        }

        // A replica may lag, so the time of its backup says nothing about the content.
        let anchor = self.anchor.filter(|_| !is_label_of_replica(&label));
        let last_change_ms =
            self.label_ms.min(began_ms).max(self.wal.last_commit_us.div_ceil(1000));
        Ok(BaseBackup {
            system: u64_at(&self.control, 0),
            start: WalPosition::of_label(&label).ok_or(UnusableBase::OtherContent)?,
            label: fingerprint(&self.label),
            anchor,
            consistent_ms: if anchor.is_some() { last_change_ms } else { ended_ms },
            replayed: is_label_of_replica(&label).then(|| min_recovery_point(&self.control)),
            has_replayed_wal: is_label_of_replica(&label) && self.has_wal,
        })
    }

    /// Whether the stream began as a base backup, and ends before that is complete.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        !self.label.is_empty() && (self.content > 0 || self.control.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use tar::EntryType;

    use super::*;

    const LABEL: &str = "START WAL LOCATION: 0/2000028 (file 0)\nSTART TIMELINE: 1\n";

    fn tar_of(label: &str, last_member: EntryType) -> Vec<u8> {
        let mut tar = tar::Builder::new(Vec::new());
        for (path, kind, content) in [
            ("backup_label", EntryType::Regular, label),
            ("global/pg_control", EntryType::Regular, "12345678"),
            ("last", last_member, ""),
        ] {
            let mut header = tar::Header::new_ustar();
            header.set_entry_type(kind);
            header.set_size(content.len() as u64);
            header.set_mtime(1);
            tar.append_data(&mut header, path, content.as_bytes()).expect("appended");
        }
        tar.into_inner().expect("finished")
    }

    fn flaw_of(stream: &[u8]) -> Option<UnusableBase> {
        let mut scanner = BaseScanner::default();
        scanner.feed(stream);
        scanner.finish(0, 0).err()
    }

    #[test]
    fn only_a_full_uncompressed_tar_of_files_and_folders_is_a_base_backup() {
        assert_eq!(flaw_of(&tar_of(LABEL, EntryType::Directory)), None);

        let incremental = format!("{LABEL}INCREMENTAL FROM LSN: 0/1000028\n");
        for (stream, flaw) in [
            (tar_of(&incremental, EntryType::Directory), UnusableBase::Incremental),
            (tar_of(LABEL, EntryType::Symlink), UnusableBase::SpecialFile("last".into())),
            ([0x1f, 0x8b].repeat(TAR_BLOCK), UnusableBase::Compressed),
            (b"-- a dump\n".repeat(TAR_BLOCK), UnusableBase::OtherContent),
        ] {
            assert_eq!(flaw_of(&stream), Some(flaw));
        }
    }
}
