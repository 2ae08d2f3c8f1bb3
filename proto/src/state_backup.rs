//! Keys of the state backups that coordinators store on storage nodes
//! ([`Space::State`](crate::frame::Space)).
//!
//! A copy consists of sealed parts and a head that is written last. A copy without a head is
//! incomplete. Storage nodes read only the keys, which are big-endian so that they sort by age:
//! ```text
//! 0 1 'h' head or 'p' part · 1 8 generation · 9 8 term · 17 8 log index · 25 8 time (Unix ms) · 33 4 number of the part
//! ```
//!
//! Key records share the space. Each holds the wrapped keys of one dedup domain, and is never
//! replaced or removed:
//! ```text
//! 0 1 'k' · 1 16 dedup domain · 17 16 digest of the content
//! ```

use crate::ids::DomainId;

/// Number of state backups that a storage node keeps. Older ones are removed once a newer one is
/// complete.
pub const RETAINED_BACKUPS: usize = 2;
/// Prefix of the keys of all heads.
pub const HEAD_PREFIX: &[u8] = b"h";
const PART_PREFIX: u8 = b'p';
/// Prefix of the names of all key records.
pub const KEY_RECORDS: &[u8] = b"k";

/// The name of the key record with this content. Other content gets another name, so no coordinator
/// has a reason to replace a key record.
#[must_use]
pub fn key_record_name(domain: DomainId, content: &[u8]) -> Vec<u8> {
    [KEY_RECORDS, &domain.to_bytes(), &blake3::hash(content).as_bytes()[..16]].concat()
}

/// Whether a name is that of a key record.
#[must_use]
pub fn is_key_record(name: &[u8]) -> bool {
    name.len() == 33 && name.starts_with(KEY_RECORDS)
}

/// Identifies a copy. The greatest value is the newest copy: generations are compared first, then
/// positions in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StateBackupName {
    /// Generation of the fabric. Each recovery of the coordinators starts a new one.
    pub generation: u64,
    /// Raft term of the last entry in the copy.
    pub term: u64,
    /// Index of that entry.
    pub index: u64,
    /// When the copy was made according to the leader's clock, milliseconds since the Unix epoch.
    pub at_unix_ms: u64,
}

/// The piece of a copy that a key refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateBackupPiece {
    /// The head, which completes the copy.
    Head,
    /// A part, numbered from 0.
    Part(u32),
}

impl StateBackupName {
    /// The key of a piece of this copy.
    #[must_use]
    pub fn key(&self, piece: StateBackupPiece) -> Vec<u8> {
        let mut key = Vec::with_capacity(37);
        key.push(match piece {
            StateBackupPiece::Head => HEAD_PREFIX[0],
            StateBackupPiece::Part(_) => PART_PREFIX,
        });
        for number in [self.generation, self.term, self.index, self.at_unix_ms] {
            key.extend_from_slice(&number.to_be_bytes());
        }
        if let StateBackupPiece::Part(number) = piece {
            key.extend_from_slice(&number.to_be_bytes());
        }
        key
    }

    /// Decodes a key; `None` if it does not belong to a copy.
    #[must_use]
    pub fn parse(key: &[u8]) -> Option<(Self, StateBackupPiece)> {
        let (kind, rest) = key.split_first()?;
        let mut numbers = [0; 4];
        let (numbers_in, rest) = rest.split_at_checked(32)?;
        for (number, bytes) in numbers.iter_mut().zip(numbers_in.as_chunks::<8>().0) {
            *number = u64::from_be_bytes(*bytes);
        }
        let piece = match (*kind, rest) {
            (kind, []) if kind == HEAD_PREFIX[0] => StateBackupPiece::Head,
            (PART_PREFIX, number) => {
                StateBackupPiece::Part(u32::from_be_bytes(number.try_into().ok()?))
            }
            _ => return None,
        };
        let [generation, term, index, at_unix_ms] = numbers;
        Some((Self { generation, term, index, at_unix_ms }, piece))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_back_and_sort_by_age() {
        let old = StateBackupName { generation: 1, term: 9, index: 300, at_unix_ms: 7 };
        let new = StateBackupName { generation: 2, term: 1, index: 5, at_unix_ms: 3 };
        for piece in
            [StateBackupPiece::Head, StateBackupPiece::Part(0), StateBackupPiece::Part(70_000)]
        {
            assert_eq!(StateBackupName::parse(&old.key(piece)), Some((old, piece)));
            assert!(old < new && old.key(piece) < new.key(piece));
        }
        assert!(old.key(StateBackupPiece::Part(1)) < old.key(StateBackupPiece::Part(256)));
        for bad in [
            &b""[..],
            b"h",
            &old.key(StateBackupPiece::Part(1))[..36],
            &[old.key(StateBackupPiece::Head), vec![1]].concat(),
        ] {
            assert_eq!(StateBackupName::parse(bad), None);
        }
    }
}
