//! The redo log: all writes to one disk, made durable before the first of them is carried out. Each is
//! its offset and its length, little-endian, a byte that is 1 if data follows, and the data. Blocks.
//!
//! The data of an encrypted disk is encrypted with AES-256-GCM, and followed by its tag. The nonce is
//! the entry's position in the log. The key comes from the disk's passphrase, because the host has no
//! key of the fabric once the job's lease has ended.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Take, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use argon2::{Algorithm, Argon2, Params, Version};
use outrider_disk::{ByteRange, DiskError};
use outrider_hypervisor::NewDisk;
use outrider_process::io::private;
use parking_lot::Mutex;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::restore::space::reserve;

const MAX_WRITE_BYTES: usize = 4 << 20;
const HEADER_BYTES: usize = 17;
const TAG_BYTES: usize = 16;
/// The costs of Argon2id. A log must not make guessing the passphrase cheap.
const KEY_MEMORY_KIB: u32 = 64 << 10;
const KEY_PASSES: u32 = 3;

/// Encrypts one log.
pub(super) struct LogKey(LessSafeKey);

impl LogKey {
    /// Each log has a salt of its own.
    pub(super) fn derive(passphrase: &[u8], salt: &str) -> io::Result<Self> {
        let mut key = [0; 32];
        let derived = Params::new(KEY_MEMORY_KIB, KEY_PASSES, 1, None).and_then(|costs| {
            let hasher = Argon2::new(Algorithm::Argon2id, Version::V0x13, costs);
            hasher.hash_password_into(passphrase, salt.as_bytes(), &mut key)
        });
        derived.map_err(|error| io::Error::other(error.to_string()))?;

        let key = UnboundKey::new(&AES_256_GCM, &key).expect("AES-256 takes 32 bytes");
        Ok(Self(LessSafeKey::new(key)))
    }
}

fn nonce_at(position: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&position.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// The BLAKE3 hash and the length of a log, which its writer and its owner share.
#[derive(Clone, Default)]
pub(super) struct LogDigest(Arc<Mutex<blake3::Hasher>>);

impl LogDigest {
    pub(super) fn checksum(&self) -> String {
        self.0.lock().finalize().to_string()
    }

    pub(super) fn len(&self) -> u64 {
        self.0.lock().count()
    }
}

/// Stops at the reserve of its volume.
pub(super) struct RedoWriter {
    file: BufWriter<File>,
    path: PathBuf,
    key: Option<LogKey>,
    digest: LogDigest,
}

impl RedoWriter {
    pub(super) fn create(path: &Path, key: Option<LogKey>, digest: LogDigest) -> io::Result<Self> {
        let file = BufWriter::new(private::create_file(path)?);
        Ok(Self { file, path: path.to_owned(), key, digest })
    }

    fn append(&mut self, offset: u64, len: u64, data: &[u8]) -> Result<(), DiskError> {
        let room = reserve::check(&self.path, data.len() as u64);
        room.map_err(|shortage| reserve::write_error(&self.path, &shortage))?;

        let has_data = [u8::from(!data.is_empty())];
        let header = [&offset.to_le_bytes()[..], &len.to_le_bytes(), &has_data].concat();
        let encrypted = self.key.as_ref().filter(|_| !data.is_empty()).map(|key| {
            let mut sealed = data.to_vec();
            let nonce = nonce_at(self.digest.len());
            let appended = key.0.seal_in_place_append_tag(nonce, Aad::from(&header), &mut sealed);
            appended.expect("an entry is far below the cipher's limit");
            sealed
        });

        for part in [&header[..], encrypted.as_deref().unwrap_or(data)] {
            self.digest.0.lock().update(part);
            self.file.write_all(part).map_err(|source| self.failure(source))?;
        }
        Ok(())
    }

    fn failure(&self, source: io::Error) -> DiskError {
        DiskError::Io { path: self.path.clone(), op: "write", source }
    }
}

impl NewDisk for RedoWriter {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let mut parts = (offset..).step_by(MAX_WRITE_BYTES).zip(bytes.chunks(MAX_WRITE_BYTES));
        parts.try_for_each(|(offset, part)| self.append(offset, part.len() as u64, part))
    }

    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), DiskError> {
        self.append(offset, len, &[])
    }

    fn finish(mut self: Box<Self>) -> Result<(), DiskError> {
        let synced = self.file.flush().and_then(|()| self.file.get_ref().sync_all());
        synced.map_err(|source| self.failure(source))
    }
}

/// One write of a log.
pub(super) enum Entry<'a> {
    Data { offset: u64, bytes: &'a [u8] },
    Zeros(ByteRange),
}

pub(super) struct RedoReader<'a> {
    file: Take<BufReader<File>>,
    key: Option<&'a LogKey>,
    hasher: blake3::Hasher,
    data: Vec<u8>,
}

impl<'a> RedoReader<'a> {
    pub(super) fn open(path: &Path, len: u64, key: Option<&'a LogKey>) -> io::Result<Self> {
        let file = BufReader::new(File::open(path)?).take(len);
        Ok(Self { file, key, hasher: blake3::Hasher::new(), data: Vec::new() })
    }

    /// `None` at the end of the log.
    pub(super) fn next(&mut self) -> io::Result<Option<Entry<'_>>> {
        if self.file.limit() == 0 {
            return Ok(None);
        }

        let position = self.hasher.count();
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact(&mut header)?;
        self.hasher.update(&header);

        let number = |at: usize| u64::from_le_bytes(std::array::from_fn(|byte| header[at + byte]));
        let offset = number(0);
        let len = number(8);
        match header[HEADER_BYTES - 1] {
            0 if len > 0 && offset.checked_add(len).is_some() => {
                return Ok(Some(Entry::Zeros(ByteRange::new(offset, len))));
            }
            1 if len <= MAX_WRITE_BYTES as u64 => {}
            _ => return Err(ErrorKind::InvalidData.into()),
        }

        self.data.resize(len as usize + self.key.map_or(0, |_| TAG_BYTES), 0);
        self.file.read_exact(&mut self.data)?;
        self.hasher.update(&self.data);

        if let Some(key) = self.key {
            let opened = key.0.open_in_place(nonce_at(position), Aad::from(header), &mut self.data);
            opened.map_err(|_| ErrorKind::InvalidData)?;
        }
        Ok(Some(Entry::Data { offset, bytes: &self.data[..len as usize] }))
    }

    /// Of what was read so far.
    pub(super) fn checksum(&self) -> String {
        self.hasher.finalize().to_string()
    }
}
