//! What the fuzz targets share: seeds, checksums, and a client for servers.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, DomainId, KeyEpoch, WriterId};
use outrider_proto::record::{HEADER_LEN, Record};
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use outrider_repository::{BackendError, ReadBackend};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};

/// Runs the servers.
pub static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_all().build().expect("a runtime"));

/// A backend in memory.
pub struct Records(pub Vec<Record>);

#[async_trait::async_trait]
impl ReadBackend for Records {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        let has = |id: &ChunkId| self.0.iter().any(|record| record.id() == *id);
        Ok(ids.iter().map(|id| if has(id) { Presence::Yes } else { Presence::No }).collect())
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        let find = |id| self.0.iter().find(|record| record.id() == id).cloned();
        ids.iter().map(|&id| find(id).ok_or(BackendError::Missing { id })).collect()
    }
}

/// Writes the first inputs of a target into the folder given by `OUTRIDER_FUZZ_SEEDS`.
pub fn write_seeds(target: &str, seeds: impl IntoIterator<Item = Vec<u8>>) {
    let Some(corpus) = std::env::var_os("OUTRIDER_FUZZ_SEEDS") else { return };
    for (number, seed) in seeds.into_iter().enumerate() {
        let path = Path::new(&corpus).join(target).join(format!("seed-{number}"));
        std::fs::write(path, seed).expect("the corpus can be written");
    }
}

/// A path within the repository.
pub fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// The samples in the golden files of `proto` whose names begin with `prefix`.
pub fn golden(prefix: &str) -> Vec<Vec<u8>> {
    let files = std::fs::read_dir(repository("proto/tests/golden")).expect("a folder").flatten();
    let files = files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
    let mut files: Vec<PathBuf> = files.map(|file| file.path()).collect();
    files.sort();
    let text: String =
        files.iter().map(|f| std::fs::read_to_string(f).expect("text") + "\n").collect();
    let samples = text.lines().filter_map(|line| hex::decode(line.split_once(' ')?.1).ok());
    samples.collect()
}

/// A folder that is removed when it is dropped; in memory if the system has such a file system.
pub fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a folder")
}

/// Fixed keys.
pub fn sealer() -> Sealer {
    let keys = DomainKeys {
        domain: DomainId::from_bytes([1; 16]),
        id_key: Key32([2; 32]),
        data_keys: [(KeyEpoch(1), Key32([3; 32]))].into(),
        current: KeyEpoch(1),
    };
    Sealer::new(Arc::new(keys), WriterId([4; 16]))
}

/// Stores the CRC-32C of `bytes[..at]` behind them, if there is room.
pub fn put_crc(bytes: &mut [u8], at: usize) {
    if let Some((covered, [a, b, c, d, ..])) = bytes.split_at_mut_checked(at) {
        [*a, *b, *c, *d] = crc32c::crc32c(covered).to_le_bytes();
    }
}

/// Corrects the checksums of the record at the start of `bytes`, so that changes reach the code
/// behind them.
pub fn reseal_record(bytes: &mut [u8]) {
    let Some((header, rest)) = bytes.split_first_chunk_mut::<HEADER_LEN>() else { return };
    let len = u32::from_le_bytes([header[20], header[21], header[22], header[23]]) as usize;
    header[100..132].copy_from_slice(blake3::hash(&rest[..len.min(rest.len())]).as_bytes());
    put_crc(header, 132);
}

/// Sends the input, and reads until the server ends the connection. A server that never does is
/// reported as a timeout.
pub async fn converse(stream: impl AsyncRead + AsyncWrite, input: &[u8]) {
    let (mut from, mut to) = tokio::io::split(stream);
    let send = async {
        to.write_all(input).await.ok();
        to.shutdown().await.ok();
    };
    tokio::join!(send, async { tokio::io::copy(&mut from, &mut tokio::io::sink()).await.ok() });
}
