//! Converts state backups to records: the text is cut into parts, and each is sealed with
//! keys derived from the key-encryption key.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use outrider_control::state_backups::holdings::{StateBackupHead, keys_digest};
use outrider_process::secret::kek::KeyEncryptionKey;
use outrider_proto::ids::{ChunkId, DomainId, FabricId, KeyEpoch, WriterId};
use outrider_proto::record::{Kind, Record};
use outrider_proto::seal::{DomainKeys, Key32, SealError, Sealer};
use outrider_proto::state_backup::{StateBackupName, StateBackupPiece, key_record_name};
use outrider_state::State;
use outrider_state::access::keys::{DedupDomain, WrappedKeys};

use crate::identity::kek::active;

/// Plain bytes of a part: small compared to the largest record, large compared to the cost of an
/// fsync.
const PART_BYTES: usize = 2 << 20;
/// Version of the head's format. New fields need defaults.
const HEAD_FORMAT: u32 = 1;

/// Why a record of a state backup cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("its seal does not open")]
    Seal(#[from] SealError),
    #[error("it was written after a key rotation, with a key that only a newer recovery kit has")]
    NewerKey,
    #[error("it was written under another name")]
    Name,
    #[error("it is not a state backup")]
    Content(#[source] serde_json::Error),
    #[error("it is of fabric {0}")]
    Fabric(FabricId),
    #[error("it was written by a newer release (format {0}); use that release")]
    Newer(u32),
}

/// Seals and opens the state backups of one fabric.
#[derive(Debug, Clone)]
pub(crate) struct StateBackupSealer {
    fabric: FabricId,
    kek: KeyEncryptionKey,
    writer: WriterId,
}

impl StateBackupSealer {
    pub(crate) fn new(fabric: FabricId, kek: &KeyEncryptionKey, writer: &str) -> Self {
        Self { fabric, kek: kek.clone(), writer: WriterId::of(fabric, writer) }
    }

    /// Opens records of all keys, and seals with the active one of `kek`.
    fn sealer(&self, kek: &KeyEncryptionKey) -> Sealer {
        let key = |purpose: &str| Key32(*kek.derive_from_first(purpose).expose());
        let epoch = KeyEpoch(1);
        let mut keys = DomainKeys {
            domain: DomainId::from_bytes(self.fabric.to_bytes()),
            id_key: key("ids of state copies"),
            data_keys: BTreeMap::from([(epoch, key("state copies"))]),
            current: epoch,
        };
        kek.add_data_keys(&mut keys);
        Sealer::new(Arc::new(keys), self.writer)
    }

    /// Seals with the key that is active in the state with these keys.
    fn sealer_for(&self, keys: Option<&WrappedKeys>) -> io::Result<Sealer> {
        active(&self.kek, keys).map(|kek| self.sealer(&kek)).map_err(io::Error::other)
    }

    fn open(&self, key: &[u8], record: &Record) -> Result<Vec<u8>, OpenError> {
        if record.clear() != key {
            return Err(OpenError::Name);
        }
        self.sealer(&self.kek).open(record).map_err(|error| match error {
            SealError::NoKey { .. } => OpenError::NewerKey,
            error => error.into(),
        })
    }

    /// Opens the head of a state backup.
    pub(crate) fn open_head(
        &self,
        name: &StateBackupName,
        record: &Record,
    ) -> Result<StateBackupHead, OpenError> {
        let plain = self.open(&name.key(StateBackupPiece::Head), record)?;
        let head: StateBackupHead = serde_json::from_slice(&plain).map_err(OpenError::Content)?;
        if head.fabric != self.fabric {
            return Err(OpenError::Fabric(head.fabric));
        }
        if head.format > HEAD_FORMAT {
            return Err(OpenError::Newer(head.format));
        }
        Ok(head)
    }

    /// Opens a part that a head lists.
    pub(crate) fn open_part(
        &self,
        name: &StateBackupName,
        head: &StateBackupHead,
        number: u32,
        record: &Record,
    ) -> Result<Vec<u8>, OpenError> {
        if head.parts.get(number as usize) != Some(&record.id()) {
            return Err(OpenError::Name);
        }
        self.open(&name.key(StateBackupPiece::Part(number)), record)
    }

    /// Seals one key record for each dedup domain, and returns the records by name.
    pub(crate) fn key_records(&self, keys: &WrappedKeys) -> io::Result<BTreeMap<Vec<u8>, Record>> {
        let sealer = self.sealer_for(Some(keys))?;
        let record = |(id, domain): (&DomainId, &DedupDomain)| {
            let alone = WrappedKeys {
                fabric: keys.fabric,
                ticket_key: keys.ticket_key.clone(),
                ticket_public: keys.ticket_public.clone(),
                domains: BTreeMap::from([(*id, domain.clone())]),
                default_domain: keys.default_domain,
                rotations: Vec::new(),
            };
            let plain = serde_json::to_vec(&alone).expect("keys have text keys only");
            let name = key_record_name(*id, &plain);
            seal(&sealer, &name, &plain).map(|record| (name, record))
        };
        keys.domains.iter().map(record).collect()
    }

    /// Opens a key record.
    pub(crate) fn open_key_record(
        &self,
        name: &[u8],
        record: &Record,
    ) -> Result<WrappedKeys, OpenError> {
        serde_json::from_slice(&self.open(name, record)?).map_err(OpenError::Content)
    }

    /// Seals a state part by part. `take` receives each record with its key, the head last, and
    /// returns whether to continue. At most one part of the text is in memory at a time.
    pub(crate) fn cut(
        &self,
        name: &StateBackupName,
        state: &State,
        ca_pem: &str,
        take: impl FnMut(Vec<u8>, Record) -> bool,
    ) -> io::Result<()> {
        let sealer = self.sealer_for(state.keys.as_ref())?;
        let mut cutter = Cutter {
            sealer: &sealer,
            name,
            buffer: Vec::with_capacity(PART_BYTES),
            parts: vec![],
            take,
        };
        state.write_json(&mut cutter)?;
        cutter.close()?;
        let head = StateBackupHead {
            format: HEAD_FORMAT,
            fabric: self.fabric,
            generation: name.generation,
            term: name.term,
            index: name.index,
            at_ms: name.at_unix_ms,
            parts: std::mem::take(&mut cutter.parts),
            keys: state.keys.as_ref().map(keys_digest).unwrap_or_default(),
            layout: state.storage.layout.epoch.0,
            ca_pem: ca_pem.to_owned(),
            points: state.points.len() as u64,
            stamp: state.state_backups.latest,
        };
        let (key, plain) = (name.key(StateBackupPiece::Head), serde_json::to_vec(&head)?);
        let record = seal(&sealer, &key, &plain)?;
        if (cutter.take)(key, record) { Ok(()) } else { Err(given_up()) }
    }
}

/// Seals the text of the state while it is written.
struct Cutter<'a, F> {
    sealer: &'a Sealer,
    name: &'a StateBackupName,
    buffer: Vec<u8>,
    parts: Vec<ChunkId>,
    take: F,
}

impl<F: FnMut(Vec<u8>, Record) -> bool> Cutter<'_, F> {
    fn close(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let number = u32::try_from(self.parts.len()).map_err(io::Error::other)?;
        let key = self.name.key(StateBackupPiece::Part(number));
        let record = seal(self.sealer, &key, &self.buffer)?;
        self.buffer.clear();
        self.parts.push(record.id());
        if (self.take)(key, record) { Ok(()) } else { Err(given_up()) }
    }
}

impl<F: FnMut(Vec<u8>, Record) -> bool> io::Write for Cutter<'_, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PART_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        if self.buffer.len() == PART_BYTES {
            self.close()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn seal(sealer: &Sealer, key: &[u8], plain: &[u8]) -> io::Result<Record> {
    let id = sealer.id_of(Kind::State, key, plain);
    sealer.seal(Kind::State, id, key, plain).map_err(io::Error::other)
}

fn given_up() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "no storage node takes the state backup any more")
}

#[cfg(test)]
mod tests {
    use outrider_process::secret::{Secret, SecretBytes};

    use super::*;
    use crate::identity::keys;

    #[test]
    fn golden_heads_of_state_backups_keep_every_field() {
        outrider_state::golden::check::<StateBackupHead>("state-backup-head");
    }

    #[test]
    fn a_state_of_several_parts_comes_back_and_opens_with_its_own_key_only() {
        let (fabric, kek) = (FabricId::random(), KeyEncryptionKey::generate());
        let sealer = StateBackupSealer::new(fabric, &kek, "c1");
        let mut state =
            State { keys: Some(keys::create(fabric, &kek).expect("made")), ..State::default() };
        for member in 0..40_000 {
            state.advertised.insert(member, format!("{member:0>100}"));
        }
        let name = StateBackupName { generation: 3, term: 2, index: 9, at_unix_ms: 1 };
        let mut records = Vec::new();
        let take = |key: Vec<u8>, record: Record| {
            records.push((key, record));
            true
        };
        sealer.cut(&name, &state, "PEM", take).expect("sealed");
        let (key, head) = records.pop().expect("a head");
        assert_eq!(key, name.key(StateBackupPiece::Head));
        let head = sealer.open_head(&name, &head).expect("opens");
        assert_eq!((head.parts(), records.len(), head.ca_pem.as_str()), (3, 3, "PEM"));
        let mut text = Vec::new();
        for (number, (_, record)) in (0..).zip(&records) {
            text.extend(sealer.open_part(&name, &head, number, record).expect("opens"));
        }
        assert_eq!(serde_json::from_slice::<State>(&text).expect("a state"), state);

        // A part in the place of another one must not open, nor must one with another key.
        sealer.open_part(&name, &head, 1, &records[0].1).expect_err("another part");
        let other = StateBackupSealer::new(fabric, &KeyEncryptionKey::generate(), "c1");
        other.open_part(&name, &head, 0, &records[0].1).expect_err("another key");
    }

    #[test]
    fn a_key_record_of_this_release_opens_and_gets_the_same_name_again() {
        let golden = include_str!("../../tests/golden/key-record-v1.hex");
        let bytes = hex::decode(golden.trim()).expect("hexadecimal");
        let kek = KeyEncryptionKey::new(golden_kek());
        let fabric = FabricId::from_bytes([7; 16]);
        let sealer = StateBackupSealer::new(fabric, &kek, "c1");
        let record = Record::decode(bytes.into()).expect("a record");
        let name = record.clear().to_vec();
        let opened = sealer.open_key_record(&name, &record).expect("opens");
        keys::KeyRing::open(&opened, fabric, &kek).expect("usable keys");
        let again = sealer.key_records(&opened).expect("sealed");
        assert_eq!(again[&name].id(), record.id());

        let other = StateBackupSealer::new(fabric, &KeyEncryptionKey::generate(), "c1");
        other.open_key_record(&name, &record).expect_err("another key");
    }

    fn golden_kek() -> Secret<32> {
        Secret::try_from(&SecretBytes::new(vec![9; 32])).expect("32 bytes")
    }
}
