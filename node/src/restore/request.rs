//! What the coordinator asks a restore to do.
//!
//! The wire format has a flag for each feature, and some flags change the meaning of others. They are
//! parsed here, once. No other code of the agent reads them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_hypervisor::{BootCheck, NetworkMapping};
use outrider_proto::ids::{ChunkId, PointId, VmGuid};
use outrider_proto::manifest::Manifest;
use outrider_proto::model::{FieldError, parse, parse_optional};
use outrider_proto::rpc::job_lease::Work;
use outrider_proto::rpc::{self, RestoreWork};

use super::write::disk_files::DiskNames;

/// The option that accepts harm to the VM which only its host can see.
pub(crate) const FORCE: &str = "--force";

const MESSAGE: &str = "RestoreWork";
const DEFAULT_BOOT_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_BOOT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The work of a lease that carries a [`RestoreWork`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RestoreJob {
    /// Work that needs a hypervisor.
    Vm(VmAction, Box<RestoreRequest>),
    /// A test restore that reads and checks all data of this manifest, and writes nothing.
    ReadTest(ChunkId),
    /// A test restore in which PostgreSQL recovers a database.
    DatabaseTest(DatabaseTest),
    /// Removes what a database test that was given up has left in this folder, or in the default one.
    RemoveDatabaseTest(Option<PathBuf>),
    /// A read test that was given up. It has left nothing.
    EndReadTest,
}

/// What a job does about the VM of its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VmAction {
    Restore,
    /// The restore was given up: what it wrote is removed, and a VM that it was to replace returns.
    Undo,
    /// The test restore was given up, or could not remove its VM.
    RemoveTestVm,
}

/// The restore of one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RestoreRequest {
    pub(crate) source: PointSource,
    pub(crate) mode: RestoreMode,
    /// Empty: the name that the VM has in the recovery point.
    pub(crate) name: String,
    pub(crate) identity: VmIdentity,
    pub(crate) destination: Destination,
    /// The volume that the plan names for the disk in each slot.
    pub(crate) planned_volumes: BTreeMap<String, PathBuf>,
    /// `None`: a VM with the same name or GUID is an obstacle.
    pub(crate) replacement: Option<Replacement>,
    /// Ids of disks that are not backed up. Their files stay when their VM is replaced.
    pub(crate) excluded_disks: Vec<String>,
    pub(crate) networks: NetworkMapping,
    pub(crate) is_highly_available: bool,
    pub(crate) discards_saved_state: bool,
    /// Whether encrypted disks are written in the clear.
    pub(crate) decrypts: bool,
    pub(crate) start: StartMode,
    /// Whether it brings back a VM that is lost.
    pub(crate) is_recovery: bool,
    /// Whether the operator has given [`FORCE`].
    pub(crate) accepts_harm: bool,
    pub(crate) disk_names: DiskNames,
}

/// What is restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PointSource {
    pub(crate) point: PointId,
    pub(crate) manifest: ChunkId,
    pub(crate) content: PointContent,
    /// Whether the VM gets its checkpoints back. Otherwise each disk is one file.
    pub(crate) with_checkpoints: bool,
    /// Whether data that storage has lost is restored as zeros. Otherwise the restore fails.
    pub(crate) zeroes_lost_data: bool,
}

/// How a VM is made of a recovery point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PointContent {
    /// The VM as it was at the point.
    Vm,
    /// The VM as it was at the checkpoint with this name or GUID.
    Checkpoint(String),
    /// A machine, whose disks are assembled from its volumes and their layout.
    Machine,
    /// The disks of a standby, with the definition that this manifest has of its original.
    Failback { original_manifest: ChunkId },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RestoreMode {
    /// The disks are written first, and then the VM is registered.
    Full,
    /// The VM runs from the recovery point while its disks are written.
    Instant,
    /// Like a full restore, but the VM and its files are removed at the end, whatever the result.
    Test,
}

/// The GUID of the restored VM, and the ids of its disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VmIdentity {
    New,
    Original,
    /// New ones, for a VM that is its original in all else.
    Successor,
    /// Those of an original that remains on another host.
    Duplicate,
}

/// Where the folder of the restored VM is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    /// The operator has named the folder itself, which must be empty or new.
    Folder(PathBuf),
    /// A new folder in this one. A test restore must never own a folder that the operator named.
    Below(PathBuf),
    /// A new folder on the volume that the plan names.
    Volume(PathBuf),
    /// A new folder on a volume that this host chooses.
    AnyVolume,
}

/// The operator's permission to replace an existing VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Replacement {
    /// The VM that is replaced. It had the name of the restored VM when the restore was planned.
    /// `None`: only the original may be replaced.
    pub(crate) named_vm: Option<VmGuid>,
    pub(crate) keeps_files: bool,
    /// Whether the state of that VM becomes a recovery point first.
    pub(crate) stores_way_back: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StartMode {
    LeaveOff,
    PowerOn,
    /// The VM is started, and the restore waits for a sign that it has booted.
    CheckBoot(BootCheck),
}

/// The test restore of a PostgreSQL database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DatabaseTest {
    pub(crate) base_manifest: ChunkId,
    /// A `RecoveryPlan`, as JSON.
    pub(crate) recovery_plan: String,
    /// The manifest of each part of the plan's log.
    pub(crate) log_manifests: Vec<ChunkId>,
    /// The folder in which the test makes its own. `None`: the default of this host.
    pub(crate) parent_folder: Option<PathBuf>,
}

impl RestoreJob {
    /// `None` for work of another kind.
    pub(crate) fn parse(work: &Work) -> Result<Option<Self>, FieldError> {
        let (action, work) = match work {
            Work::TestRestore(work) if work.read_only => return Self::without_vm(work).map(Some),
            Work::Restore(work) | Work::TestRestore(work) => {
                let only_removes = work.discard && work.discard_only;
                (if only_removes { VmAction::RemoveTestVm } else { VmAction::Restore }, work)
            }
            Work::UndoRestore(work) | Work::DiscardRestore(work) => (VmAction::Undo, work),
            _ => return Ok(None),
        };

        Ok(Some(Self::Vm(action, Box::new(RestoreRequest::parse(work)?))))
    }

    fn without_vm(work: &RestoreWork) -> Result<Self, FieldError> {
        let is_database = !work.recovery_plan.is_empty();
        let parent_folder = optional_path(&work.target_folder);
        if work.discard_only && is_database {
            return Ok(Self::RemoveDatabaseTest(parent_folder));
        }
        if work.discard_only {
            return Ok(Self::EndReadTest);
        }

        let manifest = parse(MESSAGE, "manifest_id", &work.manifest_id)?;
        if !is_database {
            return Ok(Self::ReadTest(manifest));
        }

        let log_manifests =
            work.log_manifest_ids.iter().map(|id| parse(MESSAGE, "log_manifest_ids", id));
        Ok(Self::DatabaseTest(DatabaseTest {
            base_manifest: manifest,
            recovery_plan: work.recovery_plan.clone(),
            log_manifests: log_manifests.collect::<Result<_, _>>()?,
            parent_folder,
        }))
    }
}

impl RestoreRequest {
    /// A replacement is undone with the checkpoints that it has ended.
    pub(crate) fn completed_by(&self, manifest: &Manifest) -> Self {
        let source = &self.source;
        let is_undo = manifest.way_back.is_some() && self.replacement.is_some();
        let has_checkpoints = !manifest.tree.checkpoints.is_empty()
            && source.content == PointContent::Vm
            && !source.zeroes_lost_data;

        let mut request = self.clone();
        request.source.with_checkpoints |=
            is_undo && has_checkpoints && self.mode == RestoreMode::Full;
        request
    }

    /// A full restore as a new VM that stays off.
    pub(crate) fn new(point: PointId, manifest: ChunkId) -> Self {
        Self {
            source: PointSource {
                point,
                manifest,
                content: PointContent::Vm,
                with_checkpoints: false,
                zeroes_lost_data: false,
            },
            mode: RestoreMode::Full,
            name: String::new(),
            identity: VmIdentity::New,
            destination: Destination::AnyVolume,
            planned_volumes: BTreeMap::new(),
            replacement: None,
            excluded_disks: Vec::new(),
            networks: NetworkMapping::default(),
            is_highly_available: false,
            discards_saved_state: false,
            decrypts: false,
            start: StartMode::LeaveOff,
            is_recovery: false,
            accepts_harm: false,
            disk_names: DiskNames::Own,
        }
    }

    /// The plain restore of the recovery point that a standby is brought to, or written back from.
    pub(crate) fn of_standby(work: &rpc::StandbyWork) -> Result<Self, FieldError> {
        let point = parse("StandbyWork", "point_id", &work.point_id)?;
        let manifest = parse("StandbyWork", "manifest_id", &work.manifest_id)?;
        Ok(Self::new(point, manifest))
    }

    pub(crate) fn parse(work: &RestoreWork) -> Result<Self, FieldError> {
        let mode = RestoreMode::parse(work);
        let replacement = Replacement {
            named_vm: parse_optional(MESSAGE, "replace", &work.replace)?,
            keeps_files: work.keep_replaced,
            // A failback has made its own backup. A coordinator of 0.6.0 does not say so.
            stores_way_back: !work.skips_way_back && work.original_manifest_id.is_empty(),
        };
        let planned_volumes = work
            .disk_places
            .iter()
            .filter_map(|place| Some((place.slot.clone(), optional_path(&place.volume)?)));
        let switches = work.switches.iter().map(|switch| (switch.from.clone(), switch.to.clone()));

        Ok(Self {
            source: PointSource::parse(work)?,
            mode,
            name: work.target_name.clone(),
            identity: VmIdentity::parse(work),
            destination: Destination::parse(work, mode),
            planned_volumes: planned_volumes.collect(),
            replacement: work.overwrite.then_some(replacement),
            excluded_disks: work.excluded_disks.clone(),
            networks: NetworkMapping { choices: switches.collect(), disconnect: work.disconnect },
            is_highly_available: work.highly_available,
            discards_saved_state: work.discard_saved_state,
            decrypts: work.decrypt,
            start: StartMode::parse(work, mode),
            is_recovery: work.is_recovery,
            accepts_harm: work.force,
            disk_names: DiskNames::Own,
        })
    }

    /// The name that the restored VM gets.
    pub(crate) fn vm_name<'a>(&'a self, manifest: &'a Manifest) -> &'a str {
        if self.name.is_empty() { &manifest.vm_name } else { &self.name }
    }

    /// The volumes on which the VM may get a folder, if the operator has named none: those that the
    /// host lists, and those of the plan.
    pub(crate) fn candidate_volumes(&self, roots: &[(PathBuf, u64)]) -> Vec<PathBuf> {
        let mut volumes: Vec<PathBuf> = roots.iter().map(|(root, _)| root.clone()).collect();

        for volume in self.planned_volumes.values() {
            if !volumes.contains(volume) {
                volumes.push(volume.clone());
            }
        }
        volumes
    }

    pub(crate) fn is_test(&self) -> bool {
        self.mode == RestoreMode::Test
    }

    pub(crate) fn is_instant(&self) -> bool {
        self.mode == RestoreMode::Instant
    }

    pub(crate) fn keeps_guid(&self) -> bool {
        matches!(self.identity, VmIdentity::Original | VmIdentity::Duplicate)
    }

    pub(crate) fn keeps_replaced_files(&self) -> bool {
        self.replacement.is_some_and(|replacement| replacement.keeps_files)
    }

    pub(crate) fn stores_way_back(&self) -> bool {
        self.replacement.is_some_and(|replacement| replacement.stores_way_back)
    }

    /// The VM that the plan replaces. The restored VM takes the name that this one has by then.
    pub(crate) fn named_replacement(&self) -> Option<VmGuid> {
        self.replacement?.named_vm
    }

    /// Whether the restored VM stands for one that has existed, even if that one is gone.
    pub(crate) fn comes_back(&self) -> bool {
        self.identity != VmIdentity::New || self.named_replacement().is_some()
    }

    pub(crate) fn starts_vm(&self) -> bool {
        self.start != StartMode::LeaveOff
    }
}

impl PointSource {
    fn parse(work: &RestoreWork) -> Result<Self, FieldError> {
        let original_manifest =
            parse_optional(MESSAGE, "original_manifest_id", &work.original_manifest_id)?;
        let content = match original_manifest {
            Some(original_manifest) => PointContent::Failback { original_manifest },
            None if work.from_layout => PointContent::Machine,
            None if work.checkpoint.is_empty() => PointContent::Vm,
            None => PointContent::Checkpoint(work.checkpoint.clone()),
        };

        Ok(Self {
            point: parse(MESSAGE, "point_id", &work.point_id)?,
            manifest: parse(MESSAGE, "manifest_id", &work.manifest_id)?,
            content,
            with_checkpoints: work.with_checkpoints,
            zeroes_lost_data: work.zero_lost,
        })
    }

    pub(crate) fn is_machine(&self) -> bool {
        self.content == PointContent::Machine
    }
}

impl RestoreMode {
    pub(crate) fn parse(work: &RestoreWork) -> Self {
        if work.discard {
            Self::Test
        } else if work.instant {
            Self::Instant
        } else {
            Self::Full
        }
    }
}

impl VmIdentity {
    fn parse(work: &RestoreWork) -> Self {
        if !work.keep_guid {
            if work.keep_addresses { Self::Successor } else { Self::New }
        } else if work.is_duplicate {
            Self::Duplicate
        } else {
            Self::Original
        }
    }
}

impl Destination {
    fn parse(work: &RestoreWork, mode: RestoreMode) -> Self {
        match optional_path(&work.target_folder) {
            Some(parent) if mode == RestoreMode::Test => Self::Below(parent),
            Some(folder) => Self::Folder(folder),
            None => optional_path(&work.volume).map_or(Self::AnyVolume, Self::Volume),
        }
    }

    /// The folder that the operator has named.
    pub(crate) fn named_folder(&self) -> Option<&Path> {
        match self {
            Self::Folder(folder) | Self::Below(folder) => Some(folder),
            Self::Volume(_) | Self::AnyVolume => None,
        }
    }
}

impl StartMode {
    fn parse(work: &RestoreWork, mode: RestoreMode) -> Self {
        match &work.boot_check {
            Some(check) => Self::CheckBoot(boot_check(check)),
            None if work.power_on || mode == RestoreMode::Instant => Self::PowerOn,
            None => Self::LeaveOff,
        }
    }
}

/// The boot check that a restore or a failover asks for.
pub(crate) fn boot_check(check: &rpc::BootCheck) -> BootCheck {
    let timeout = match check.patience_ms {
        0 => DEFAULT_BOOT_TIMEOUT,
        millis => Duration::from_millis(millis).min(MAX_BOOT_TIMEOUT),
    };
    let text = Some(check.text.trim().to_owned()).filter(|text| !text.is_empty());

    BootCheck { timeout, text, screen: check.screen, port: check.port.parse().ok() }
}

fn optional_path(path: &str) -> Option<PathBuf> {
    (!path.is_empty()).then(|| path.into())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn with_point(work: &RestoreWork) -> RestoreWork {
        RestoreWork {
            point_id: PointId::random().to_string(),
            manifest_id: ChunkId::HOLE.to_string(),
            ..work.clone()
        }
    }

    /// The request of this work, for any recovery point.
    pub(crate) fn request(work: &RestoreWork) -> RestoreRequest {
        RestoreRequest::parse(&with_point(work)).expect("valid")
    }

    #[test]
    fn each_kind_of_work_becomes_its_own_job() {
        let job = |work: Work| RestoreJob::parse(&work).expect("valid").expect("a restore");
        let vm_job = |work| match job(work) {
            RestoreJob::Vm(action, request) => (action, request.mode),
            other => panic!("{other:?}"),
        };
        let plain = with_point(&RestoreWork::default());
        let instant = RestoreWork { instant: true, ..plain.clone() };
        let test = RestoreWork { discard: true, ..plain.clone() };
        let given_up = |work: &RestoreWork| RestoreWork { discard_only: true, ..work.clone() };

        assert_eq!(vm_job(Work::Restore(plain.clone())), (VmAction::Restore, RestoreMode::Full));
        assert_eq!(vm_job(Work::UndoRestore(plain)), (VmAction::Undo, RestoreMode::Full));
        assert_eq!(vm_job(Work::DiscardRestore(instant)), (VmAction::Undo, RestoreMode::Instant));
        assert_eq!(vm_job(Work::TestRestore(test.clone())), (VmAction::Restore, RestoreMode::Test));
        assert_eq!(vm_job(Work::TestRestore(given_up(&test))).0, VmAction::RemoveTestVm);

        let read = RestoreWork { read_only: true, ..test };
        assert_eq!(job(Work::TestRestore(given_up(&read))), RestoreJob::EndReadTest);
        assert_eq!(job(Work::TestRestore(read.clone())), RestoreJob::ReadTest(ChunkId::HOLE));

        let database = RestoreWork { recovery_plan: "{}".into(), ..read };
        let removal = job(Work::TestRestore(given_up(&database)));
        assert_eq!(removal, RestoreJob::RemoveDatabaseTest(None));
        assert!(matches!(job(Work::TestRestore(database)), RestoreJob::DatabaseTest(_)));
    }

    #[test]
    fn a_test_restore_never_owns_the_folder_that_the_operator_names() {
        let named = RestoreWork { target_folder: "/vms".into(), ..RestoreWork::default() };
        assert_eq!(request(&named).destination, Destination::Folder("/vms".into()));

        let test = RestoreWork { discard: true, ..named };
        assert_eq!(request(&test).destination, Destination::Below("/vms".into()));
    }

    #[test]
    fn an_instant_recovery_always_starts_its_vm() {
        assert!(!request(&RestoreWork::default()).starts_vm());
        assert!(request(&RestoreWork { instant: true, ..RestoreWork::default() }).starts_vm());
    }

    #[test]
    fn a_check_has_a_bound_and_an_empty_text_is_none() {
        let check =
            rpc::BootCheck { patience_ms: 0, text: " ".into(), screen: true, port: "22".into() };
        let expected = BootCheck {
            timeout: DEFAULT_BOOT_TIMEOUT,
            text: None,
            screen: true,
            port: "22".parse().ok(),
        };
        assert_eq!(boot_check(&check), expected);

        let check =
            rpc::BootCheck { patience_ms: u64::MAX, text: "up".into(), ..Default::default() };
        let check = boot_check(&check);
        assert_eq!((check.timeout, check.text.as_deref()), (MAX_BOOT_TIMEOUT, Some("up")));
    }
}
