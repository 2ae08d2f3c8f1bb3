//! The names of everything that Outrider creates in a QEMU. They distinguish it from other
//! programs' objects, and let a restarted agent find it again. Pure.
//!
//! | object | name |
//! | --- | --- |
//! | dirty bitmap of a reference point | `outrider-FABRIC-CHECKPOINT` (FABRIC: first 8 digits of the fabric's id) |
//! | copy of such a bitmap while it is read | `outrider-FABRIC-CHECKPOINT-changes` |
//! | block nodes of a checkpoint | `outrider-a0-CHECKPOI...` (12 digits); `a`: exported, `c`: filter, `s`: scratch |
//! | export of a frozen disk | `outrider-0-CHECKPOINT-NAME`; `_XX` replaces characters that QEMU does not allow |

use std::path::{Path, PathBuf};

use outrider_proto::ids::{CheckpointId, FabricId};
use uuid::Uuid;

const PREFIX: &str = "outrider-";
const CHANGES: &str = "-changes";
const FABRIC_DIGITS: usize = 8;
/// Keeps node names within QEMU's limit of 31 characters.
const NODE_DIGITS: usize = 12;

/// The role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NodeRole {
    /// The exported node: the disk as it was.
    Access,
    /// The filter below the guest's device.
    Filter,
    /// The target of the filter's copies.
    Scratch,
}

impl NodeRole {
    fn letter(self) -> char {
        match self {
            Self::Access => 'a',
            Self::Filter => 'c',
            Self::Scratch => 's',
        }
    }
}

/// The name of a node of a checkpoint.
pub(crate) fn node(kind: NodeRole, disk: usize, checkpoint: CheckpointId) -> String {
    format!("{PREFIX}{}{disk}-{}", kind.letter(), digits(checkpoint))
}

/// The parts of a node's name, if it is one of Outrider's: role, disk, and the first digits of the
/// checkpoint's id.
pub(crate) fn parse_node(name: &str) -> Option<(NodeRole, usize, &str)> {
    let rest = name.strip_prefix(PREFIX)?;
    let kind = match rest.chars().next()? {
        'a' => NodeRole::Access,
        'c' => NodeRole::Filter,
        's' => NodeRole::Scratch,
        _ => return None,
    };
    let (disk, checkpoint) = rest[1..].split_once('-')?;
    let hex = checkpoint.len() == NODE_DIGITS && checkpoint.bytes().all(|b| b.is_ascii_hexdigit());
    hex.then_some((kind, disk.parse().ok()?, checkpoint))
}

/// The first digits of a checkpoint's id, as in node names.
pub(crate) fn digits(checkpoint: CheckpointId) -> String {
    checkpoint.0.simple().to_string()[..NODE_DIGITS].to_owned()
}

/// The id of the export of a frozen disk.
pub(crate) fn export(disk: usize, checkpoint: CheckpointId, name: &str) -> String {
    let mut id = format!("{PREFIX}{disk}-{}-", checkpoint.0.simple());
    for byte in name.bytes() {
        if byte.is_ascii_alphanumeric() {
            id.push(char::from(byte));
        } else {
            id.push_str(&format!("_{byte:02x}"));
        }
    }
    id
}

/// The parts of an export's id: disk, checkpoint, and the checkpoint's name.
pub(crate) fn parse_export(id: &str) -> Option<(usize, CheckpointId, String)> {
    let mut parts = id.strip_prefix(PREFIX)?.splitn(3, '-');
    let disk = parts.next()?.parse().ok()?;
    let checkpoint = parts.next().filter(|p| p.len() == 32)?;
    let checkpoint = CheckpointId(Uuid::try_parse(checkpoint).ok()?);
    let mut name = Vec::new();
    let mut bytes = parts.next()?.bytes();
    while let Some(byte) = bytes.next() {
        if byte != b'_' {
            name.push(byte);
            continue;
        }
        let pair = [bytes.next()?, bytes.next()?];
        name.push(u8::from_str_radix(std::str::from_utf8(&pair).ok()?, 16).ok()?);
    }
    Some((disk, checkpoint, String::from_utf8(name).ok()?))
}

/// The NBD name of a frozen disk.
pub(crate) fn nbd_export(disk: usize, checkpoint: CheckpointId) -> String {
    format!("{}-{disk}", checkpoint.0.simple())
}

/// The URI of an NBD export, in the format of other programs.
pub(crate) fn uri(socket: &Path, export: &str) -> PathBuf {
    PathBuf::from(format!("nbd+unix:///{export}?socket={}", socket.display()))
}

/// The names of one fabric's bitmaps.
#[derive(Debug, Clone)]
pub struct BitmapNames {
    prefix: String,
}

/// A bitmap of Outrider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnBitmap {
    /// Records changes since this checkpoint.
    Since(CheckpointId),
    /// A copy for reading.
    Changes(CheckpointId),
}

impl BitmapNames {
    /// The names of this fabric.
    pub fn of(fabric: FabricId) -> Self {
        Self { prefix: format!("{PREFIX}{}-", &fabric.0.simple().to_string()[..FABRIC_DIGITS]) }
    }

    /// Begins all of these names.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Name of the bitmap that records changes since a checkpoint.
    pub fn since(&self, checkpoint: CheckpointId) -> String {
        format!("{}{}", self.prefix, checkpoint.0.simple())
    }

    /// Name of its copy for reading.
    pub fn changes(&self, checkpoint: CheckpointId) -> String {
        format!("{}{CHANGES}", self.since(checkpoint))
    }

    /// Identifies a bitmap of this fabric; `None` for any other.
    pub fn parse(&self, name: &str) -> Option<OwnBitmap> {
        let rest = name.strip_prefix(&self.prefix)?;
        let id = |digits: &str| {
            let whole = digits.len() == 32;
            whole.then(|| Uuid::try_parse(digits).ok().map(CheckpointId)).flatten()
        };
        match rest.strip_suffix(CHANGES) {
            Some(digits) => id(digits).map(OwnBitmap::Changes),
            None => id(rest).map(OwnBitmap::Since),
        }
    }

    /// Whether it is a reference point of another fabric. The copy that such a fabric is reading does
    /// not count: it is in no image, and goes by itself.
    pub fn is_foreign(&self, name: &str) -> bool {
        let fabric = name.strip_prefix(PREFIX).and_then(|rest| rest.get(..FABRIC_DIGITS));
        let Some(fabric) = fabric.filter(|digits| digits.bytes().all(|b| b.is_ascii_hexdigit()))
        else {
            return false;
        };

        let owner = Self { prefix: format!("{PREFIX}{fabric}-") };
        owner.prefix != self.prefix && matches!(owner.parse(name), Some(OwnBitmap::Since(_)))
    }

    /// Whether it is a reference point of one of these other fabrics.
    pub fn is_foreign_of(&self, name: &str, fabrics: &[FabricId]) -> bool {
        self.is_foreign(name)
            && fabrics.iter().any(|fabric| Self::of(*fabric).parse(name).is_some())
    }

    /// Whether it is removed when it is in an administrator's way. Each fabric would remove its own
    /// then, and reads everything if one is missing.
    pub fn is_expendable(&self, name: &str) -> bool {
        self.parse(name).is_some() || self.is_foreign(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_say_again_what_they_were_made_of_and_fit_into_qemus_bounds() {
        let id = CheckpointId::random();
        for kind in [NodeRole::Access, NodeRole::Filter, NodeRole::Scratch] {
            let name = node(kind, 99, id);
            assert!(name.len() <= 31, "{name}");
            assert_eq!(parse_node(&name), Some((kind, 99, digits(id).as_str())));
        }
        let name = "Outrider 0195-a 3 7";
        let export_id = export(12, id, name);
        assert!(export_id.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b)));
        assert_eq!(parse_export(&export_id), Some((12, id, name.to_owned())));
        let bitmaps = BitmapNames::of(FabricId::random());
        assert_eq!(bitmaps.parse(&bitmaps.since(id)), Some(OwnBitmap::Since(id)));
        assert_eq!(bitmaps.parse(&bitmaps.changes(id)), Some(OwnBitmap::Changes(id)));
    }

    #[test]
    fn only_reference_points_of_other_fabrics_are_foreign() {
        let [own_id, former_id, living_id] = [(); 3].map(|()| FabricId::random());
        let (own, former) = (BitmapNames::of(own_id), BitmapNames::of(former_id));
        let id = CheckpointId::random();

        assert!(own.is_foreign_of(&former.since(id), &[living_id, former_id]));
        assert!(!own.is_foreign_of(&former.since(id), &[living_id]));
        assert!(!own.is_foreign_of(&own.since(id), &[own_id]));
        assert!(own.is_expendable(&former.since(id)) && own.is_expendable(&own.changes(id)));

        let not_hex = format!("outrider-nightly0-{}", id.0.simple());
        for name in [&former.changes(id), &not_hex, "outrider-0123abcd-x", "outrider-1234567ä", "b"]
        {
            assert!(!own.is_expendable(name), "{name}");
        }
    }

    #[test]
    fn foreign_names_are_not_parsed_as_own_ones() {
        let bitmaps = BitmapNames::of(FabricId::random());
        let other = BitmapNames::of(FabricId::random());
        assert_eq!(bitmaps.parse(&other.since(CheckpointId::random())), None);
        for name in ["libvirt-3-format", "outrider-x", "outrider-", "#block123", "outrider-a-b", ""]
        {
            assert_eq!(parse_node(name), None, "{name}");
            assert_eq!(parse_export(name), None, "{name}");
            assert_eq!(bitmaps.parse(name), None, "{name}");
        }
    }
}
