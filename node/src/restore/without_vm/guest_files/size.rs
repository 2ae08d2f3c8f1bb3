//! Measures how much space files of a guest take on this host, without reading their content.

use outrider_disk::guest::{Name, Stat};
use outrider_files::names::NameRules;
use outrider_files::transfer::{Acl, FileOutcome, Target, TargetError};
use outrider_files::{Content, GuestFile, transfer};

/// Blocks.
pub(super) fn needed_bytes(places: &[GuestFile<'_>]) -> u64 {
    let mut counter = SizeCounter { bytes: 0 };

    // The real transfer meets the same errors, and reports them.
    let _ = transfer(places, &mut counter, &mut |_| {});
    counter.bytes
}

/// A target that writes nothing.
struct SizeCounter {
    bytes: u64,
}

impl Target for SizeCounter {
    fn rules(&self) -> NameRules {
        NameRules::here()
    }

    fn directory(&mut self, _: &[u8], _: &Stat, _: Option<Acl>) -> Result<(), TargetError> {
        Ok(())
    }

    fn file(
        &mut self,
        _: &[u8],
        _: &Stat,
        _: Option<Acl>,
        content: &Content<'_>,
    ) -> Result<FileOutcome, TargetError> {
        // On Windows the holes of a file take space, too.
        let bytes = if cfg!(windows) { content.size } else { content.data_bytes() };
        self.bytes = self.bytes.saturating_add(bytes);
        Ok(FileOutcome::New)
    }

    fn hard_link(&mut self, _: &[u8], _: &[u8]) -> Result<bool, TargetError> {
        Ok(true)
    }

    fn symbolic_link(
        &mut self,
        _: &[u8],
        _: &Stat,
        _: &Name,
        _: bool,
    ) -> Result<FileOutcome, TargetError> {
        Ok(FileOutcome::New)
    }

    fn finish(&mut self) -> Result<Vec<(Vec<u8>, String)>, TargetError> {
        Ok(Vec::new())
    }
}
