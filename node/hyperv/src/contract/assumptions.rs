//! What the agent assumes of a host, and no source states. `node qualify` tests each of them.

/// One assumption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Assumption {
    /// Its name in reports.
    pub id: &'static str,
    /// What is assumed.
    pub claim: &'static str,
    /// What follows on a host where it does not hold.
    pub otherwise: &'static str,
    /// Whether backups or restores of ordinary VMs depend on it.
    pub is_essential: bool,
}

const fn essential(id: &'static str, claim: &'static str, otherwise: &'static str) -> Assumption {
    Assumption { id, claim, otherwise, is_essential: true }
}

const fn optional(id: &'static str, claim: &'static str, otherwise: &'static str) -> Assumption {
    Assumption { id, claim, otherwise, is_essential: false }
}

const FULL: &str = "the next backup reads the disk in full";

/// The assumptions that `node qualify` tests, in its order.
#[rustfmt::skip]
pub const ASSUMPTIONS: &[Assumption] = &[
    essential("classes", "the host has the classes and properties of the contract", "backups fail, or know less about a VM"),
    essential("test-vm", "a VM can be defined in the folder, and started", "nothing else can be tested"),
    essential("harmless-calls", "the methods that only read answer", "backups fail"),
    optional("events", "a change of a VM causes an event", "changes are noticed at the next inventory, within five minutes"),
    optional("screen", "a VM's screen can be read", "restore tests have no picture"),
    essential("checkpoint", "a backup checkpoint of a running VM can be made, and holds what the guest wrote", "backups fail"),
    optional("file-reader", "the files of a checkpoint can be opened", "disks are attached and read through Windows, in full extent"),
    optional("attached-reader", "a checkpoint's disk can be attached read-only", "backups fail where its files cannot be opened"),
    optional(
        "active-disk",
        "the file that a running VM writes to reports its parent",
        "no backup of a VM with checkpoints ends as clean",
    ),
    essential("reference-point", "a checkpoint becomes a reference point that names its disks, and is merged", "backups are full ones, or leave checkpoints"),
    essential("changes", "change tracking reports every write of the guest", "incremental backups cannot be trusted: do not use Outrider on this host"),
    optional("changes-of-windows", "`QueryChangesVirtualDisk` reports them, too", "where WMI has no answer, a disk is read in full"),
    optional("storage-move", "change tracking outlasts a storage migration", FULL),
    optional("checkpoints-disabled", "a VM whose checkpoints are disabled still gets backup checkpoints", "backups of such VMs fail"),
    optional("cluster-role", "a VM can be made highly available, with the settings of its group", "a restore reports what it could not set"),
    optional("shared-volume", "the free space of a Cluster Shared Volume can be read", "restores need `--to`, and free space is not checked"),
    optional("save", "a VM can be saved and resumed, in a cluster through its resource", "offline backups fail"),
    optional("live-migration", "change tracking outlasts a live migration", FULL),
    optional("checkpoint-migration", "a backup checkpoint moves with its VM", "a backup begins again, or the migration waits for it"),
    optional(
        "role-settings",
        "all settings of a cluster role can be read, and given to a new role",
        "check the role of a VM after a restore in place",
    ),
    essential("applied-checkpoint", "an applied checkpoint is noticed, or change tracking covers it", "incremental backups after it cannot be trusted"),
    optional(
        "rollback",
        "a VM has its own files and data again after a checkpoint was made, applied and removed",
        "rollbacks fail before they change any data",
    ),
    essential("restore", "a checkpoint's definition can be imported under a new GUID, and the copy starts", "only disks can be restored"),
    optional("restore-checkpoints", "a checkpoint's definition lists the VM's own checkpoints", "`--with-checkpoints` is refused"),
    optional("instant-recovery", "a VM runs from disks that the agent serves through iSCSI, and keeps its writes", "instant recovery fails"),
    optional("export", "a checkpoint's definition can be exported, and the checkpoint is merged afterwards", "leave `export_definition` off"),
    optional("keep-guid", "a checkpoint's definition has the GUID of its VM",
        "a restored VM gets a new GUID; see `keep-guid-export`"),
    optional("keep-guid-export", "an exported definition has the GUID of its VM", "`export_definition` does not help"),
    optional("tpm", "a backup can name the guardians of a virtual TPM", "a restore cannot say which certificates a host needs"),
    essential("copy", "a copy of a generation 2 VM shares no address and no file with its original", "restores beside the original are refused"),
    optional(
        "volume-rates",
        "a disk in the folder can be written as a restore does, and read as a backup does",
        "the volume's rates are unknown",
    ),
    essential("cleanup", "the test VMs and their files can be removed", "remove the VMs named \"Outrider qualification\" and the folder by hand"),
];

/// The jobs that `node qualify` runs after [`ASSUMPTIONS`], in its order.
pub const JOB_CHECKS: &[Assumption] = &[
    essential(
        "job-fabric",
        "a temporary fabric runs on this host, and lists a new VM",
        "no job can be tested",
    ),
    essential("job-full", "a full backup holds every byte of a running VM", "backups fail"),
    essential(
        "job-incremental",
        "an incremental backup holds what the guest wrote since",
        "backups after the first one fail",
    ),
    optional(
        "job-migration",
        "a backup completes although its VM migrates to another node and back",
        "a migration and a backup of the same VM can make each other fail",
    ),
    essential(
        "job-copy",
        "a restored copy has every byte of its recovery point, and boots",
        "only disks can be restored",
    ),
    optional(
        "job-rollback",
        "a VM that is rolled back has every byte of its recovery point, and boots",
        "do not use `outrider rollback`",
    ),
    optional(
        "job-in-place",
        "a VM that is restored in place has those bytes and its cluster role, and boots",
        "do not use `--overwrite` or `--replace`; restore a copy instead",
    ),
    essential(
        "job-cleanup",
        "the VMs of the jobs and their files can be removed",
        "remove the VMs named \"Outrider qualification\" and the folder by hand",
    ),
];

/// The assumptions that need an operating system in the guest, or special hardware.
#[rustfmt::skip]
pub const MANUAL_ASSUMPTIONS: &[Assumption] = &[
    optional("auto-recovery", "an application-consistent checkpoint names the disks as the guest's writers left them", "test: back up a Windows guest twice, restore it, and check its databases"),
    optional("offline-writes", "change tracking covers writes to a disk that was mounted on the host", "test: back up, write with `Mount-VHD`, back up, and compare a restored disk"),
    optional(
        "generation-id",
        "a guest sees a new VM generation ID after a checkpoint was applied and removed",
        "test: roll a domain controller back in a lab, and look for event 2170 in its Directory \
         Service log",
    ),
    optional("guest-file-copy", "Hyper-V may read `scratch_dir`, and takes a folder as destination in Linux guests", "test: restore a file into a guest"),
    optional("failback-tpm", "a VM opens its standby's TPM state with the standby's key protector", "test: fail a VM with BitLocker over and back"),
    optional("migration-codes", "a checkpoint during a migration is refused with a code that means \"busy\"", "test: start a backup while a large VM migrates"),
    optional("replica", "a replica refuses checkpoints only while it applies a log", "test: back up the receiving side of a replication"),
];
