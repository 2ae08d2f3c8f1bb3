//! Recognises a base backup while its tar passes by.

use crate::records::u64_at;
use crate::{BaseBackup, WalFile, WalPosition, WalScanner, fingerprint};

/// The size of a header, and the unit of all content.
pub const TAR_BLOCK: usize = 512;
const MAX_LABEL_BYTES: usize = 16 << 10;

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
    anchor: Option<(u64, u64)>,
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
        let header = tar::Header::from_byte_slice(&block);
        self.content = header.entry_size().ok()?;
        self.padding = self.content.checked_next_multiple_of(TAR_BLOCK as u64)? - self.content;
        let is_small = self.content < MAX_LABEL_BYTES as u64;
        self.member = match String::from_utf8_lossy(&header.path_bytes()).trim_start_matches("./") {
            "backup_label" if is_small && self.label.is_empty() => {
                self.label_ms = header.mtime().ok()?.saturating_add(1).saturating_mul(1000);
                Member::Label
            }
            _ if self.label.is_empty() => return None,
            "global/pg_control" if is_small && self.control.is_empty() => Member::Control,
            path => match path.strip_prefix("pg_wal/").map(str::parse) {
                Some(Ok(WalFile::Segment(..))) => Member::Segment,
                _ => Member::Other,
            },
        };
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
            let run = self.wal.end_segment(0);
            self.anchor = self.wal.is_switched.then(|| (run.start.lsn, run.segments[0].0));
        }
    }

    /// The backup, if the stream was one. The times are those of its first and of its last byte.
    #[must_use]
    pub fn finish(self, began_ms: u64, ended_ms: u64) -> Option<BaseBackup> {
        let label = String::from_utf8_lossy(&self.label);
        // A replica may lag, so the time of its backup says nothing about the content.
        let anchor = self.anchor.filter(|_| !label.contains("BACKUP FROM: standby"));
        let last_change_ms =
            self.label_ms.min(began_ms).max(self.wal.last_commit_us.div_ceil(1000));
        Some(BaseBackup {
            system: u64_at(&self.control, 0),
            start: WalPosition::of_label(&label)?,
            label: fingerprint(&self.label),
            anchor,
            consistent_ms: if anchor.is_some() { last_change_ms } else { ended_ms },
        })
    }

    /// Whether the stream began as a base backup, and ends before that is complete.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        !self.label.is_empty() && (self.content > 0 || self.control.is_empty())
    }
}
