//! Names and bytes of the objects. Each name ends with a digest of salted content, so it is never
//! used for other bytes, and any version of an object can be checked without a key.

pub(crate) mod pack;
pub(crate) mod root;

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// No object of this format is larger.
pub(crate) const MAX_OBJECT_BYTES: u64 = 64 << 20;

/// The first 16 bytes of a BLAKE3 hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Digest(pub(crate) [u8; 16]);

impl Digest {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self(*blake3::hash(bytes).as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut digest = Self([0; 16]);
        hex::decode_to_slice(text, &mut digest.0).ok()?;
        Some(digest)
    }

    pub(crate) fn encode_list<'a>(digests: impl IntoIterator<Item = &'a Self>) -> Vec<u8> {
        digests.into_iter().flat_map(|digest| digest.0).collect()
    }

    pub(crate) fn decode_list(bytes: &[u8]) -> Vec<Self> {
        bytes.as_chunks().0.iter().copied().map(Self).collect()
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// Random bytes that make an object, and so its name, unique.
pub(crate) fn salt() -> [u8; 16] {
    Uuid::new_v4().into_bytes()
}

/// What an object holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ObjectKind {
    Pack,
    Root,
    Lease,
    Probe,
    DamageMark,
    Settings,
    Note,
    Lookup,
}

impl ObjectKind {
    const ALL: [Self; 8] = [
        Self::Pack,
        Self::Root,
        Self::Lease,
        Self::Probe,
        Self::DamageMark,
        Self::Settings,
        Self::Note,
        Self::Lookup,
    ];

    pub(crate) fn folder(self) -> &'static str {
        match self {
            Self::Pack => "packs",
            Self::Root => "points",
            Self::Lease => "leases",
            Self::Probe => "probes",
            Self::DamageMark => "damage",
            Self::Settings => "settings",
            Self::Note => "notes",
            Self::Lookup => "lookup",
        }
    }
}

/// `FOLDER/DIGEST` or `FOLDER/LABEL.DIGEST`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ObjectName {
    pub(crate) kind: ObjectKind,
    /// The point of a root or note, the purpose of a lease, the subject of a damage mark, the revision of
    /// settings; otherwise empty.
    pub(crate) label: String,
    pub(crate) digest: Digest,
}

impl ObjectName {
    /// The name of an object whose digest covers `content`.
    pub(crate) fn of(kind: ObjectKind, label: &str, content: &[u8]) -> Self {
        Self { kind, label: label.to_owned(), digest: Digest::of(content) }
    }

    pub(crate) fn pack(digest: Digest) -> Self {
        Self { kind: ObjectKind::Pack, label: String::new(), digest }
    }

    /// `None` for anything that this format does not write.
    pub(crate) fn parse(key: &str) -> Option<Self> {
        let (folder, file) = key.split_once('/')?;
        let kind = ObjectKind::ALL.into_iter().find(|kind| kind.folder() == folder)?;
        let (label, digest) = file.split_once('.').unwrap_or(("", file));
        let name = Self { kind, label: label.to_owned(), digest: Digest::parse(digest)? };
        let is_plain = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        let is_expected = kind != ObjectKind::Pack || label.is_empty();
        (is_plain && is_expected && name.to_string() == key).then_some(name)
    }

    /// Whether these are all the bytes that were written under this name.
    pub(crate) fn matches(&self, content: &bytes::Bytes) -> bool {
        match self.kind {
            ObjectKind::Pack => pack::is_intact(self.digest, content),
            ObjectKind::Root => root::Root::decode(self, content).is_some(),
            _ => Digest::of(content) == self.digest,
        }
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dot = if self.label.is_empty() { "" } else { "." };
        write!(f, "{}/{}{dot}{}", self.kind.folder(), self.label, self.digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_format_are_parsed() {
        let digest = "0123456789abcdef0123456789abcdef";
        for key in [format!("packs/{digest}"), format!("leases/copy.{digest}")] {
            assert_eq!(ObjectName::parse(&key).unwrap().to_string(), key);
        }
        for key in [
            format!("packs/{digest}.tmp"),
            format!("packs/.{digest}"),
            format!("packs/label.{digest}"),
            format!("packs/{}", digest.to_uppercase()),
            format!("points/../{digest}"),
            format!("points/a/b.{digest}"),
            format!("other/{digest}"),
        ] {
            assert_eq!(ObjectName::parse(&key), None, "{key}");
        }
    }
}
