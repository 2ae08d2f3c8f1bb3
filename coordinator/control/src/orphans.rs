//! Compares what backups left on hosts with the state. Finds checkpoints, reference points and
//! child files that no cleanup task and no base explains, and determines their likely owner and a
//! remedy. Pure; it changes nothing on hosts.

pub mod controller;
pub mod kept_disks;
mod message;
mod since;
pub mod unfinished_writes;
mod watch;

use std::collections::BTreeSet;

pub use message::from_message;
use outrider_proto::ids::VmKey;
use outrider_state::State;
pub use watch::SurveyLog;

/// What a host reports about one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmSurvey {
    pub vm: VmKey,
    pub name: String,
    pub checkpoints: Vec<Checkpoint>,
    pub points: Vec<ReferencePoint>,
    pub foreign_bitmaps: Vec<ForeignBitmap>,
    pub chains: Vec<DiskChain>,
    pub merging: bool,
    /// Why the VM may have more than this.
    pub unknown: Option<String>,
}

impl VmSurvey {
    /// Tells an operator that the host could not inspect the VM, if that is so.
    pub fn gap(&self) -> Option<String> {
        Some(format!("VM {:?} may have more than was found: {}", self.name, self.unknown.as_ref()?))
    }
}

/// Type of a checkpoint, by who creates such checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointKind {
    Recovery,
    User,
    Replica,
}

/// A checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    pub id: String,
    pub name: String,
    pub kind: CheckpointKind,
    /// When it was created, Unix milliseconds; 0: unknown.
    pub created_ms: u64,
    /// Whether its name has Outrider's format.
    pub ours: bool,
}

/// A reference point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReferencePoint {
    pub id: String,
    pub name: String,
    /// Whether it is Outrider's. `None` if that cannot be determined.
    pub ours: Option<bool>,
}

/// A dirty bitmap of another fabric.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignBitmap {
    pub name: String,
    pub image: String,
    /// How an operator removes it in the VM's present state.
    pub removal: String,
}

impl ForeignBitmap {
    fn orphan(&self) -> Orphan {
        Orphan {
            what: OrphanKind::ReferencePoint,
            id: self.name.clone(),
            name: self.name.clone(),
            owner: OrphanOwner::AnotherFabric,
            created_ms: 0,
            chain: vec![self.image.clone()],
            why: "a dirty bitmap of the Outrider fabric whose id begins with the first eight \
                  digits in its name"
                .to_owned(),
            next: format!(
                "leave it if that fabric still backs up the VM. If you import all points of that \
                 fabric, the VM's next backup removes it. Otherwise {}",
                self.removal
            ),
        }
    }
}

/// A disk that writes to a child file. `files` starts with that file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskChain {
    pub slot: String,
    pub files: Vec<String>,
    pub broken: String,
}

impl DiskChain {
    /// Number of child files.
    fn children(&self) -> usize {
        self.files.len().saturating_sub(1)
    }
}

/// What the state records about a VM that may explain what its host reports.
#[derive(Debug, Clone, Default)]
pub struct RecordedArtifacts {
    pub cleanup_tasks: Vec<RecordedCleanup>,
    /// Id of the bound reference point.
    pub bound: Option<String>,
}

/// An open cleanup task.
#[derive(Debug, Clone, Default)]
pub struct RecordedCleanup {
    pub checkpoint: String,
    pub checkpoint_name: String,
    pub reference_point: String,
    /// Whether its checkpoint may exist without its name.
    pub unnamed: bool,
    /// Whether its conversion has started, but the resulting reference point was not reported.
    pub converting: bool,
}

impl RecordedArtifacts {
    /// Reads what the state records about a VM.
    pub fn of(state: &State, vm: &VmKey) -> Self {
        let duty = |duty: &outrider_state::jobs::cleanup::CleanupTask| RecordedCleanup {
            checkpoint: duty.checkpoint.clone(),
            checkpoint_name: duty.checkpoint_name.clone(),
            reference_point: duty.reference_point.clone(),
            unnamed: duty.state == outrider_state::jobs::cleanup::CleanupState::Recorded,
            converting: duty.converting.is_some() && duty.reference_point.is_empty(),
        };
        Self {
            cleanup_tasks: state.open_cleanup_tasks(vm).map(duty).collect(),
            bound: state.bases.get(vm).map(|base| base.binding.reference_point.clone()),
        }
    }

    fn explains_checkpoint(&self, c: &Checkpoint) -> bool {
        self.cleanup_tasks.iter().any(|d| {
            (!d.checkpoint.is_empty() && same(&d.checkpoint, &c.id))
                || (!d.checkpoint_name.is_empty() && d.checkpoint_name == c.name)
        })
    }

    fn explains_point(&self, p: &ReferencePoint) -> bool {
        self.bound.as_deref().is_some_and(|bound| same(bound, &p.id))
            || self
                .cleanup_tasks
                .iter()
                .any(|d| !d.reference_point.is_empty() && same(&d.reference_point, &p.id))
    }
}

/// The likely owner of an orphan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrphanOwner {
    Outrider,
    AnotherFabric,
    AnotherProduct,
    User,
    Replica,
    Unknown,
}

impl OrphanOwner {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Outrider => "ours",
            Self::AnotherFabric => "another fabric",
            Self::AnotherProduct => "another product",
            Self::User => "user",
            Self::Replica => "replica",
            Self::Unknown => "unknown",
        }
    }
}

/// The kind of an orphan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrphanKind {
    Checkpoint,
    ReferencePoint,
    Chain,
}

impl OrphanKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Checkpoint => "checkpoint",
            Self::ReferencePoint => "reference point",
            Self::Chain => "chain",
        }
    }
}

/// A checkpoint, reference point or chain that nothing in the state explains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Orphan {
    pub what: OrphanKind,
    pub id: String,
    pub name: String,
    pub owner: OrphanOwner,
    pub created_ms: u64,
    pub chain: Vec<String>,
    pub why: String,
    pub next: String,
}

/// The orphans of a VM, and the number of checkpoints and reference points that are
/// explained.
pub fn orphans(found: &VmSurvey, known: &RecordedArtifacts) -> (Vec<Orphan>, u32) {
    let mut orphans = Vec::new();
    let mut explained = 0;
    let files = |chains: &[DiskChain]| -> Vec<String> {
        chains.iter().max_by_key(|c| c.files.len()).map(|c| c.files.clone()).unwrap_or_default()
    };
    let recovery = || found.checkpoints.iter().filter(|c| c.kind == CheckpointKind::Recovery);
    let nameless: BTreeSet<&str> = recovery()
        .filter(|c| !c.ours && !known.explains_checkpoint(c))
        .map(|c| c.id.as_str())
        .collect();
    for checkpoint in &found.checkpoints {
        if known.explains_checkpoint(checkpoint) {
            explained += 1;
            continue;
        }
        let (owner, why, next) = match checkpoint.kind {
            CheckpointKind::User => (
                OrphanOwner::User,
                "an administrator's checkpoint; every write goes to its child file".to_owned(),
                "delete it in Hyper-V Manager when it is no longer needed; backups continue",
            ),
            CheckpointKind::Replica => (
                OrphanOwner::Replica,
                "a recovery point of Hyper-V Replica".to_owned(),
                "nothing: Hyper-V Replica removes it by its own rules",
            ),
            CheckpointKind::Recovery if checkpoint.ours => (
                OrphanOwner::Outrider,
                "it has one of Outrider's names, and no open cleanup task refers to it".to_owned(),
                "run a backup of the VM (`outrider backup run --vm`): it removes what earlier ones left before it begins",
            ),
            CheckpointKind::Recovery
                if nameless.len() == 1 && known.cleanup_tasks.iter().any(|d| d.unnamed) =>
            {
                // A checkpoint of Outrider that was created but not named yet.
                explained += 1;
                continue;
            }
            CheckpointKind::Recovery => (
                OrphanOwner::AnotherProduct,
                "a backup checkpoint of another product or of another fabric".to_owned(),
                "find out which other product backs up this VM; if none of its backups runs, remove it with Get-VMSnapshot -SnapshotType Recovery | \
                 Remove-VMSnapshot (QEMU: block-export-del). Outrider never touches it, and waits with the VM's backup",
            ),
        };
        orphans.push(Orphan {
            what: OrphanKind::Checkpoint,
            id: checkpoint.id.clone(),
            name: checkpoint.name.clone(),
            owner,
            created_ms: checkpoint.created_ms,
            chain: files(&found.chains),
            why,
            next: next.to_owned(),
        });
    }
    for point in &found.points {
        if known.explains_point(point) {
            explained += 1;
            continue;
        }
        let (owner, why, next) = match point.ours {
            Some(true) => (
                OrphanOwner::Outrider,
                "made by this fabric, and neither bound nor named by a cleanup task",
                "run a backup of the VM (`outrider backup run --vm`): it removes those that are not bound",
            ),
            Some(false) => (
                OrphanOwner::AnotherProduct,
                "another program's",
                "leave it to the program that made it; changed blocks are recorded for it as long as it exists",
            ),
            None if known.cleanup_tasks.iter().any(|d| d.converting) => (
                OrphanOwner::Unknown,
                "a conversion by Outrider was not reported; this may be its result",
                "nothing: the next job of the VM finds out. If it stays, `outrider vm list --json` shows its cleanup task",
            ),
            None => (
                OrphanOwner::Unknown,
                "not bound and not named by a cleanup task; reference points have no name, so it is another product's or of a fabric \
                 that was removed without --clean",
                "if no other backup product protects the VM, remove it with the method DestroyReferencePoint of \
                 Msvm_VirtualSystemReferencePointService; Outrider never touches it",
            ),
        };
        orphans.push(Orphan {
            what: OrphanKind::ReferencePoint,
            id: point.id.clone(),
            name: point.name.clone(),
            owner,
            created_ms: 0,
            chain: Vec::new(),
            why: why.to_owned(),
            next: next.to_owned(),
        });
    }
    orphans.extend(found.foreign_bitmaps.iter().map(ForeignBitmap::orphan));
    orphans.extend(found.chains.iter().filter_map(|chain| unexplained_chain(found, chain)));
    (orphans, explained)
}

/// Each checkpoint has one child file per disk. Only a running merge explains additional files.
fn unexplained_chain(found: &VmSurvey, chain: &DiskChain) -> Option<Orphan> {
    let checkpoints = found.checkpoints.len();
    let children = chain.children();
    let broken = !chain.broken.is_empty();
    if found.merging || (children <= checkpoints && !broken) {
        return None;
    }
    let (why, next) = if broken {
        (
            format!("its parents cannot be followed: {}", chain.broken),
            "do not start, move or merge the VM before the missing file is back; look for it beside the file named last",
        )
    } else {
        (
            format!(
                "{children} child file(s), {checkpoints} checkpoint(s), and no merge under way: a merge that did not happen"
            ),
            "shut the VM down when that is possible: Hyper-V merges then. If the files stay, merge them in Hyper-V Manager (Edit \
             Disk) from the file that is written to",
        )
    };
    Some(Orphan {
        what: OrphanKind::Chain,
        id: chain.slot.clone(),
        name: chain.files.first().cloned().unwrap_or_default(),
        owner: OrphanOwner::Unknown,
        created_ms: 0,
        chain: chain.files.clone(),
        why,
        next: next.to_owned(),
    })
}

fn same(a: &str, b: &str) -> bool {
    a.eq_ignore_ascii_case(b)
}

#[cfg(test)]
mod tests;
