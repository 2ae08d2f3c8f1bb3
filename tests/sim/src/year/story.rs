//! The steps of a year.
//!
//! A step names a VM by the number that it got when it was created. The number is the
//! administrators' idea of the VM: it stays when the VM is renamed, moved or restored, and a copy
//! gets its own. A step that makes no sense in its situation does nothing.

use serde::{Deserialize, Serialize};

use super::oracle::{Selector, VmNumber};

/// Two hosts of each cluster.
pub(crate) const YEAR_HOSTS: [&str; 4] = ["e1", "e2", "w1", "w2"];
pub(crate) const CLUSTERS: [&str; 2] = ["east", "west"];
/// Only the first one can have a pattern.
pub(crate) const GROUPS: [&str; 2] = ["gold", "silver"];
pub(crate) const LABEL: &str = "backup=gold";
pub(crate) const PRODUCTION_FOLDER: &str = "Production";

/// How the groups are set up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct YearShape {
    /// What `gold` takes in by itself.
    pub pattern: Pattern,
    /// Whether the groups run once a week. Otherwise they run every day.
    pub weekly: bool,
}

/// The VMs that a group matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pattern {
    /// It has only the VMs that were added to it.
    Nothing,
    /// The names `web*`.
    Web,
    /// The names `*`.
    All,
    /// The VMs that have got [`Alteration::Label`].
    Label,
    /// The VMs whose disks are in [`Folder::Production`].
    Folder,
}

impl Pattern {
    pub(crate) fn selector(self) -> Option<Selector> {
        match self {
            Self::Nothing => None,
            Self::Web => Some(Selector::NamePrefix("web")),
            Self::All => Some(Selector::NamePrefix("")),
            Self::Label => Some(Selector::Label(LABEL)),
            Self::Folder => Some(Selector::Folder(PRODUCTION_FOLDER)),
        }
    }
}

/// Something that happens in a year.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum YearStep {
    /// The guests write, the groups run, and it is 09:00 on the day of the next run.
    Night,
    /// So many hours pass, but the working day does not end.
    Hours(u8),

    /// A VM is created, and added to `group` if there is one.
    Create { vm: VmNumber, name: String, host: String, group: Option<String> },
    /// A VM gets another name.
    Rename { vm: VmNumber, name: String },
    /// Two VMs exchange their names.
    Swap { vm: VmNumber, other: VmNumber },
    /// A VM is started or shut down.
    Power { vm: VmNumber, on: bool },
    /// A VM gets something that a plain one lacks, or loses it.
    Alter { vm: VmNumber, alteration: Alteration },
    /// A VM is deleted. As with `Remove-VM`, its disk stays unless somebody deletes that, too.
    Delete {
        vm: VmNumber,
        #[serde(default, skip_serializing_if = "is_default")]
        with_files: bool,
    },
    /// A VM is exported, and imported as another VM that runs, too.
    Clone { vm: VmNumber, copy: VmNumber, name: String, host: String, keeps_id: bool },
    /// A VM moves to the other host of its cluster.
    Migrate { vm: VmNumber },
    /// A VM is exported, and imported with its id in the other cluster. The old one is deleted, or
    /// stays there and is off.
    Move { vm: VmNumber, host: String, keeps_old: bool },
    /// Hyper-V Replica begins to send a VM to the other cluster.
    Replicate { vm: VmNumber, host: String },
    /// A VM's replica takes over. Unless the old side is lost, that becomes the replica.
    FailOverReplica { vm: VmNumber },
    /// A VM's disk is expanded, and its guest writes to the new part.
    Grow { vm: VmNumber },
    /// Ransomware encrypts a VM's files.
    Encrypt { vm: VmNumber },
    /// What moves and recoveries have left of a VM is deleted.
    DeleteLeftovers { vm: VmNumber },
    /// A host or a whole cluster fails. A host's VMs start on the other host, if that works.
    Lose(String),
    /// A host or a cluster works again. VMs that were recovered elsewhere stay off.
    Regain(String),
    /// The volumes have no room for another disk, or have room again.
    FillVolumes(bool),

    /// `outrider group edit GROUP --vm NAME --move`.
    Protect { vm: VmNumber, group: String },
    /// The guest writes; `outrider backup run`.
    BackUp { vm: VmNumber },
    /// The same, and `outrider job cancel` after so many calls of the hypervisor.
    CancelBackup { vm: VmNumber, after_calls: u8 },
    /// The group gets another hour of the evening.
    Schedule { group: String, hour: u8 },
    /// `outrider group pause` or `resume`.
    PauseGroup { group: String, paused: bool },
    /// `outrider vm pause` or `resume`.
    PauseVm { vm: VmNumber, paused: bool },
    /// `outrider vm forget`, for a VM that was deleted.
    Forget { vm: VmNumber },
    /// `outrider vm inherit`, from a VM that was deleted. With its own number: from what the VM was
    /// before it was moved or restored.
    Inherit { vm: VmNumber, from: VmNumber },
    /// `outrider restore` or `outrider rollback`, if its dry run shows no obstacle. The operator adds
    /// `--point` or `--again` if a refusal asks for that.
    Restore(Restore),
    /// `outrider standby enable`, for the group of this VM.
    EnableStandby { vm: VmNumber, host: String },
    /// `outrider standby failover --planned`.
    FailOver { vm: VmNumber },
    /// `outrider standby failover --unplanned`, for a VM that is lost.
    FailOverUnplanned { vm: VmNumber },
    /// `outrider standby failback`.
    FailBack { vm: VmNumber },
    /// `outrider standby undo`.
    UndoFailover { vm: VmNumber },
    /// `outrider standby commit`.
    CommitFailover { vm: VmNumber },
    /// The coordinator is off for eight minutes.
    RestartCoordinator,
    /// The operator runs the commands that the alarms about VMs advise.
    FollowAdvice,
    /// The operator reads the protection report on the whole story.
    Report,
}

/// What makes a VM untidy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Alteration {
    /// Its notes get the label of `gold`, or lose it.
    Label(bool),
    /// Its definition and its disk move to a new folder.
    MoveStorage(Folder),
    /// It gets a new shared disk, in the place of any that it has.
    SharedDisk,
    /// It gets a new pass-through disk, in the place of any that it has.
    PassThroughDisk,
    /// It loses the disks of both kinds.
    DetachSharedDisks,
    /// Its fixed disk is converted to a dynamic one with larger blocks.
    DynamicDisk,
    /// It gets a checkpoint, and keeps it.
    Checkpoint,
    /// Its role gets other settings.
    RoleSettings,
    /// Its role gets a cluster disk.
    ClusterDisk,
    /// It joins the role of this VM.
    JoinRole(VmNumber),
}

/// Where a VM has its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Folder {
    /// In a folder below `Production`.
    Production,
    /// In a folder that is a junction.
    Junction,
}

/// A restore, as an operator thinks of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Restore {
    /// What it is for.
    pub purpose: Purpose,
    /// `--vm`, once for each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<VmNumber>,
    /// `--group`, to recover all of its VMs that are lost, or to roll the others back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// Of a single VM. Several VMs get their newest points.
    #[serde(skip_serializing_if = "is_default")]
    pub point: PointChoice,
    /// `--name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// `--to-host`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// `--new-guid`.
    #[serde(skip_serializing_if = "is_default")]
    pub new_guid: bool,
    /// `--quick`.
    #[serde(skip_serializing_if = "is_default")]
    pub quick: bool,
    /// `--keep-replaced`.
    #[serde(skip_serializing_if = "is_default")]
    pub keep_replaced: bool,
    /// Whether the operator repeats the command at once. One for a single VM is repeated only if it has
    /// succeeded.
    #[serde(skip_serializing_if = "is_default")]
    pub twice: bool,
    /// Whether the first VM migrates while its new disk is written.
    #[serde(skip_serializing_if = "is_default")]
    pub migrates: bool,
    /// How far a backup of the first VM has got, which lasts longer than the restore.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub during_backup: Option<BackupStage>,
    /// The host or cluster whose agents are cut off meanwhile. Its VMs go on running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent: Option<String>,
    /// How it runs and ends.
    #[serde(skip_serializing_if = "is_default")]
    pub course: Course,
    /// The agents are killed and start again, so many calls of the hypervisor after the event of its
    /// course, or after its start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent_killed_after: Option<u8>,
}

/// How far a backup has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupStage {
    /// Its VM was busy, so it waits for another attempt.
    Queued,
    /// It has its checkpoint.
    Running,
}

/// How a restore runs and ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Course {
    /// The operator waits for it.
    #[default]
    Awaited,
    /// `outrider job cancel`, after so many calls of the hypervisor.
    CancelledAfter(u8),
    /// The hypervisor refuses the call that follows so many others.
    RefusedAfter(u8),
    /// `--boot-check`, and the guest that starts first is too slow.
    SlowBoot,
    /// `--instant`, and `outrider instant finish`.
    InstantFinished,
    /// `--instant`, and `outrider instant discard`.
    InstantDiscarded,
}

impl Course {
    pub(crate) fn is_instant(self) -> bool {
        matches!(self, Self::InstantFinished | Self::InstantDiscarded)
    }
}

/// What a restore is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// The guest has damaged its data: `--overwrite --power-on`.
    #[default]
    Overwrite,
    /// The same, with `outrider rollback --power-on`.
    RollBack,
    /// The VM was deleted, or lost with its cluster: `--power-on`.
    Recover,
    /// A drill or a look-up. The copy gets this number, and stays off. Only that of a lost VM needs
    /// `--disconnect`.
    Copy(VmNumber),
}

/// Points count back from the VM's newest one, which is 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PointChoice {
    /// The command names only the VM.
    #[default]
    Newest,
    /// `--before`, with the moment after this point.
    Before(u8),
    /// `--point`.
    Id(u8),
    /// `--before-change`.
    BeforeChange,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// `None` for the hosts of other stories.
pub(crate) fn cluster_of(host: &str) -> Option<&'static str> {
    let position = YEAR_HOSTS.iter().position(|known| *known == host)?;
    Some(CLUSTERS[position / 2])
}

/// The hosts of a cluster, or the host of this name.
pub(crate) fn hosts_of(place: &str) -> impl Iterator<Item = &'static str> {
    YEAR_HOSTS.into_iter().filter(move |host| *host == place || cluster_of(host) == Some(place))
}
