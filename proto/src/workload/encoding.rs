//! How kinds are written in ids, manifests, messages and the coordinators' state. No other code
//! knows these marks and sentences. They are formats: never reword them.
//!
//! A kind follows from the id and the recovery points, so it survives the loss of the state.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{KindProfile, WorkloadAction, WorkloadKind};
use crate::ids::{FabricId, VmGuid, VmKey};
use crate::model::legacy::DISKS_ONLY_PREFIX;
use crate::rpc;
use crate::source::{derived_id, is_guest};

/// What a workload without a power state has in its place.
pub const STREAM_POWER_STATE: &str = "stream";

/// The last bytes of the GUIDs of streams and of WAL archives.
const STREAM_MARK: [u8; 7] = *b"streamS";
const WAL_MARK: [u8; 7] = *b"streamW";

const VOLUMES: &str = "it holds the volumes of a machine";
const MACHINE: &str = "it holds a whole machine";
const STREAM: &str = "it holds a stream";

/// What a recovery point holds. It is stored and sent as the text `disks_only`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum PointContent {
    /// The disks and the definition of a VM.
    #[default]
    Vm,
    /// The disks of a VM, and why its definition is missing or unusable.
    Disks(String),
    /// Volumes with the layout of their disks, from which a VM can be assembled.
    Machine,
    /// Volumes without that layout.
    Volumes,
    /// A sequence of bytes.
    Stream,
}

impl From<String> for PointContent {
    fn from(text: String) -> Self {
        match text.as_str() {
            "" => Self::Vm,
            MACHINE => Self::Machine,
            VOLUMES => Self::Volumes,
            STREAM => Self::Stream,
            _ => Self::Disks(text),
        }
    }
}

impl From<PointContent> for String {
    fn from(content: PointContent) -> Self {
        content.encode(&[]).to_owned()
    }
}

impl PointContent {
    /// Whether the field is left out where it is stored.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::Vm
    }

    /// The text `disks_only`. A point of version 0.1.0 has it among its `reasons`.
    #[must_use]
    pub fn encode<'p>(&'p self, reasons: &'p [String]) -> &'p str {
        let legacy = |text: &'p String| text.strip_prefix(DISKS_ONLY_PREFIX)?.strip_prefix(": ");
        match self {
            Self::Vm => reasons.iter().find_map(legacy).unwrap_or_default(),
            Self::Disks(why) => why,
            Self::Machine => MACHINE,
            Self::Volumes => VOLUMES,
            Self::Stream => STREAM,
        }
    }

    /// Why no VM can be created from a point with these `reasons`.
    #[must_use]
    pub fn vm_obstacle<'p>(&'p self, reasons: &'p [String]) -> Option<&'p str> {
        Some(self.encode(reasons)).filter(|why| !matches!(*why, "" | MACHINE))
    }

    /// The stable name in the API.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Vm | Self::Disks(_) => "vm",
            Self::Machine => "machine",
            Self::Volumes => "volumes",
            Self::Stream => "stream",
        }
    }

    /// The kind of the workload that was backed up. Its id comes first: a guest must not pass its
    /// point off as that of a VM, whose definition a host would trust.
    #[must_use]
    pub fn kind(&self, origin: &VmKey) -> WorkloadKind {
        match (origin.implied_kind(), self) {
            (WorkloadKind::Vm, Self::Machine | Self::Volumes) => WorkloadKind::Machine,
            (WorkloadKind::Vm, Self::Stream) => WorkloadKind::Stream,
            (kind, _) => kind,
        }
    }
}

impl rpc::Point {
    /// What it holds.
    #[must_use]
    pub fn content(&self) -> PointContent {
        self.disks_only.clone().into()
    }

    /// Why no VM can be created from the point.
    #[must_use]
    pub fn vm_obstacle(&self) -> Option<String> {
        self.content().vm_obstacle(&self.reasons).map(str::to_owned)
    }

    /// What can be done with it.
    pub fn actions(&self) -> impl Iterator<Item = WorkloadAction> {
        let key = self.vm.as_ref().and_then(|key| VmKey::try_from(key).ok());
        let kind = key.map_or(WorkloadKind::Vm, |key| self.content().kind(&key));
        kind.point_actions(self.vm_obstacle().is_none())
    }
}

impl VmGuid {
    /// The id of the volumes of a host's own machine, or of the shared disk with this name.
    #[must_use]
    pub fn of_machine(fabric: FabricId, host: &str) -> Self {
        Self(derived_id(fabric.0, host.as_bytes()))
    }

    /// The id of a host's stream.
    #[must_use]
    pub fn of_stream(fabric: FabricId, host: &str, name: &str) -> Self {
        Self(derived_id(Self::of_machine(fabric, host).0, name.as_bytes())).marked(STREAM_MARK)
    }

    fn marked(self, mark: [u8; 7]) -> Self {
        let mut bytes = self.0.into_bytes();
        bytes[9..].copy_from_slice(&mark);
        Self(Uuid::from_bytes(bytes))
    }
}

impl VmKey {
    /// The kind, as far as the id shows it. A machine that is not a guest has the id of a VM, and a
    /// database that of a stream.
    #[must_use]
    pub fn implied_kind(&self) -> WorkloadKind {
        match self.guid.0.as_bytes().last_chunk() {
            Some(&STREAM_MARK) => WorkloadKind::Stream,
            Some(&WAL_MARK) => WorkloadKind::WalArchive,
            _ if is_guest(&self.realm) => WorkloadKind::Machine,
            _ => WorkloadKind::Vm,
        }
    }

    /// The row of [`Self::implied_kind`]. Its `history`, `is_inventoried` and `has_disks` are exact.
    #[must_use]
    pub fn profile(&self) -> KindProfile {
        self.implied_kind().profile()
    }

    /// Whether this is the log of another workload, which lists show in its place.
    #[must_use]
    pub fn is_log(&self) -> bool {
        self.profile().history == super::HistoryShape::Log
    }

    /// The WAL archive that belongs to this stream.
    #[must_use]
    pub fn wal_archive(&self) -> Self {
        Self { guid: self.guid.marked(WAL_MARK), ..self.clone() }
    }

    /// The stream of base backups, if this is a WAL archive.
    #[must_use]
    pub fn base_backups(&self) -> Option<Self> {
        (self.implied_kind() == WorkloadKind::WalArchive)
            .then(|| Self { guid: self.guid.marked(STREAM_MARK), ..self.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::VmRole;

    #[test]
    fn released_texts_keep_their_meaning_and_their_bytes() {
        let key = |realm: &str| VmKey {
            realm: realm.into(),
            guid: VmGuid::from_bytes([1; 16]),
            role: VmRole::Primary,
        };
        for (text, kind, makes_vm) in [
            ("", WorkloadKind::Vm, true),
            ("no definition", WorkloadKind::Vm, false),
            ("it holds a whole machine", WorkloadKind::Machine, true),
            ("it holds the volumes of a machine", WorkloadKind::Machine, false),
            ("it holds a stream", WorkloadKind::Stream, false),
        ] {
            let content = PointContent::from(text.to_owned());
            assert_eq!(content.kind(&key("hv")), kind);
            assert_eq!(content.kind(&key("guest:db")), WorkloadKind::Machine);
            assert_eq!(content.vm_obstacle(&[]).is_none(), makes_vm);
            assert_eq!(postcard::to_vec(&content), postcard::to_vec(text));
        }
        let reasons = ["first backup".into(), format!("{DISKS_ONLY_PREFIX}: x")];
        assert_eq!(PointContent::Vm.vm_obstacle(&reasons), Some("x"));
    }

    #[test]
    fn the_id_of_a_stream_never_changes() {
        let id = VmGuid::of_stream(FabricId::from_bytes([1; 16]), "db1", "main");
        assert_eq!(id.to_string(), "d795abbd-9f88-8ac0-b073-747265616d53");
    }
}
