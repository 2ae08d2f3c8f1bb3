//! Keeps sequences of values in a temporary file. The file has no name, and is compressed and encrypted
//! with a key that never leaves the memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::sync::Arc;

use outrider_process::io::fs::free_space;
use outrider_proto::ids::{DomainId, KeyEpoch, WriterId};
use outrider_proto::record::{Kind, Record};
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// What is sealed at once, and what the reader of a sequence holds.
const BLOCK_BYTES: usize = 64 << 10;
/// What is left to others on the volume of the file.
const RESERVE_BYTES: u64 = 256 << 20;

pub(crate) struct SpillFile {
    file: File,
    sealer: Sealer,
}

/// The rest of a sequence.
pub(crate) struct Sequence {
    /// Its blocks in the file, each after its length.
    unread: Range<u64>,
    /// Its values, each after its length. They go on in the next block.
    bytes: Vec<u8>,
    taken: usize,
}

impl SpillFile {
    pub(crate) fn new() -> io::Result<Self> {
        let keys = DomainKeys {
            domain: DomainId::random(),
            id_key: Key32(rand::random()),
            data_keys: BTreeMap::from([(KeyEpoch(1), Key32(rand::random()))]),
            current: KeyEpoch(1),
        };
        let sealer = Sealer::new(Arc::new(keys), WriterId([0; 16]));
        Ok(Self { file: tempfile::tempfile()?, sealer })
    }

    pub(crate) fn append(
        &mut self,
        values: impl Iterator<Item = impl Serialize>,
    ) -> io::Result<Sequence> {
        if free_space(&std::env::temp_dir()).is_ok_and(|free| free < RESERVE_BYTES) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let start = self.file.seek(SeekFrom::End(0))?;
        let mut bytes = Vec::new();
        for value in values {
            let header = bytes.len();
            bytes.extend([0; 4]);
            postcard::to_extend(&value, &mut bytes).map_err(io::Error::other)?;
            let len = (bytes.len() - header - 4) as u32;
            bytes[header..][..4].copy_from_slice(&len.to_le_bytes());

            if bytes.len() >= BLOCK_BYTES {
                self.write_blocks(&bytes)?;
                bytes.clear();
            }
        }
        self.write_blocks(&bytes)?;

        Ok(Sequence { unread: start..self.file.stream_position()?, bytes: Vec::new(), taken: 0 })
    }

    fn write_blocks(&mut self, bytes: &[u8]) -> io::Result<()> {
        for block in bytes.chunks(2 * BLOCK_BYTES) {
            let id = self.sealer.chunk_id(block);
            let record = self.sealer.seal(Kind::Data, id, &[], block).map_err(io::Error::other)?;
            self.file.write_all(&(record.bytes().len() as u32).to_le_bytes())?;
            self.file.write_all(record.bytes())?;
        }
        Ok(())
    }

    pub(crate) fn next<T: DeserializeOwned>(
        &mut self,
        sequence: &mut Sequence,
    ) -> io::Result<Option<T>> {
        loop {
            if let Some((len, rest)) = sequence.bytes[sequence.taken..].split_first_chunk()
                && let Some(value) = rest.get(..u32::from_le_bytes(*len) as usize)
            {
                sequence.taken += len.len() + value.len();
                return postcard::from_bytes(value).map(Some).map_err(io::Error::other);
            }
            if sequence.unread.is_empty() {
                return Ok(None);
            }
            self.read_block(sequence)?;
        }
    }

    fn read_block(&mut self, sequence: &mut Sequence) -> io::Result<()> {
        let mut len = [0; 4];
        self.file.seek(SeekFrom::Start(sequence.unread.start))?;
        self.file.read_exact(&mut len)?;
        let mut sealed = vec![0; u32::from_le_bytes(len) as usize];
        self.file.read_exact(&mut sealed)?;
        sequence.unread.start += (len.len() + sealed.len()) as u64;

        let record = Record::decode_unverified(sealed.into()).map_err(io::Error::other)?;
        let block = self.sealer.open(&record).map_err(io::Error::other)?;
        sequence.bytes = [&sequence.bytes[sequence.taken..], &block].concat();
        sequence.taken = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_any_length_come_back_and_the_file_does_not_show_them() {
        let secret = String::from_iter((0..40).map(|_| rand::random_range('a'..='z')));
        let values = [secret.clone(), "x".repeat(5 * BLOCK_BYTES), String::new()];
        let mut spill = SpillFile::new().expect("a temporary file");
        let mut sequences =
            [&values[..1], &values[..]].map(|values| spill.append(values.iter()).expect("written"));

        let mut stored = Vec::new();
        spill.file.rewind().and_then(|()| spill.file.read_to_end(&mut stored)).expect("read");
        assert!(!stored.windows(8).any(|bytes| bytes == &secret.as_bytes()[..8]));

        let read = std::iter::from_fn(|| spill.next::<String>(&mut sequences[1]).expect("read"));
        assert_eq!(Vec::from_iter(read), values);
    }
}
