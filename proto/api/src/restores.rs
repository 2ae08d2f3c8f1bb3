//! Restores of one VM, of many VMs, and of files.

use std::collections::BTreeMap;

use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::general::Empty;
use crate::jobs::{Job, JobAnswer};
use crate::points::RecoveryPoint;
use crate::view::view;

/// The longest time for which the plan of many VMs waits for its hosts.
pub const MAX_PLAN_TIME: std::time::Duration = std::time::Duration::from_secs(180);

calls! {
    restores::restore_calls;

    /// what a restore would do; changes nothing
    plan: POST "/restores/plan" (RestoreRequest) -> RestorePlanAnswer, RestoreOperator, unaudited,
        grpc(&["Plans.PlanRestore"]);
    /// start a restore or an instant recovery
    start: POST "/restores" (RestoreRequest) -> JobAnswer, RestoreOperator,
        grpc(&["Operator.Restore"]),
        example(r#"{"vm": "web", "name": "web-copy", "disconnect": true}"#);
    /// restore one disk onto a host, and attach it to a VM
    start_disk: POST "/restores/disk" (DiskRestoreRequest) -> JobAnswer, RestoreOperator,
        grpc(&["Restores.RestoreDisk"]),
        example(r#"{"vm": "web", "disk": "2", "attach_to": "web"}"#);
    /// what restores of many VMs would do; changes nothing
    plan_bulk: POST "/restores/bulk/plan" (BulkRestoreRequest) -> BulkRestorePlanAnswer,
        RestoreOperator, unaudited, unscoped, grpc(&["Restores.PlanRestores"]);
    /// start restores or test restores of many VMs; repeating it finishes an interrupted call
    start_bulk: POST "/restores/bulk" (BulkRestoreRequest) -> StartedRestores, RestoreOperator,
        unscoped, grpc(&["Restores.StartRestores"]),
        example(r#"{"group": "nightly", "test": true}"#);
    /// report that `outrider restore --wait` has succeeded, so that repeating it is a new restore
    confirm_bulk: POST "/restores/bulk/confirm" (ConfirmedRestores) -> Empty, RestoreOperator,
        unscoped;
}

/// The jobs for which a command has waited.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmedRestores {
    pub job_ids: Vec<String>,
}

/// The options of `outrider restore`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreRequest {
    pub point_id: String,
    /// For its newest recovery point, instead of `point_id`.
    pub vm: String,
    /// Empty: where the VM ran last.
    pub to_host: String,
    /// Empty: the present name of the VM.
    pub name: String,
    pub folder: String,
    pub overwrite: bool,
    /// Also for a copy. A VM that is replaced or recovered keeps its GUID anyway.
    pub keep_guid: bool,
    /// Give a VM that is replaced or recovered a new GUID and new MAC addresses.
    pub new_guid: bool,
    pub highly_available: bool,
    /// Maps switches of the VM (`*`: any other one) to switches of the host.
    pub switches: BTreeMap<String, String>,
    pub disconnect: bool,
    /// Connect the VM although its original, or another copy, is on the same network.
    pub connect: bool,
    /// Replace a VM that has run since it was restored, and discard what it has written.
    pub again: bool,
    /// Restore although the VM would exist twice, or lose its group, its replication, a device or
    /// later data. The refusal says which.
    pub force: bool,
    /// Write encrypted disks in the clear.
    pub decrypt: bool,
    pub discard_saved_state: bool,
    /// Restore lost data as zeros. The job then lists the ranges, and has an error code.
    pub zero_lost: bool,
    pub with_checkpoints: bool,
    /// Restore the VM as of this user checkpoint.
    pub checkpoint: String,
    /// Keep the files of the replaced VM, and hold the recovery point with its present state.
    pub keep_replaced: bool,
    /// Do not store the present state of the replaced VM first. The restore cannot be undone.
    pub discard: bool,
    /// Id of another VM of that name, which `overwrite` may replace.
    pub replace: String,
    pub power_on: bool,
    /// Instant recovery: start the VM at once, and hydrate its disks while it runs.
    pub instant: bool,
    /// Start the VM, and check that it boots within this time.
    pub boot_check_seconds: u64,
    /// For the boot check: a text that must appear on a serial console.
    pub boot_text: String,
    /// For the boot check: `[ADDRESS:]PORT` on which the guest must accept connections.
    pub boot_port: String,
    /// For the boot check: a settled screen counts, too.
    pub boot_screen: bool,
}

impl From<RestoreRequest> for rpc::RestoreRequest {
    fn from(request: RestoreRequest) -> Self {
        let boot_check = rpc::BootCheck {
            patience_ms: request.boot_check_seconds.saturating_mul(1000),
            text: request.boot_text,
            port: request.boot_port,
            screen: request.boot_screen,
        };
        Self {
            point_id: request.point_id,
            vm: request.vm,
            to_host: request.to_host,
            new_name: request.name,
            target_folder: request.folder,
            overwrite: request.overwrite,
            keep_guid: request.keep_guid,
            new_guid: request.new_guid,
            connect: request.connect,
            again: request.again,
            force: request.force,
            decrypt: request.decrypt,
            highly_available: request.highly_available,
            switches: switches(request.switches),
            disconnect: request.disconnect,
            discard_saved_state: request.discard_saved_state,
            zero_lost: request.zero_lost,
            with_checkpoints: request.with_checkpoints,
            checkpoint: request.checkpoint,
            keep_replaced: request.keep_replaced,
            discard: request.discard,
            replace: request.replace,
            power_on: request.power_on,
            instant: request.instant,
            boot_check: (request.boot_check_seconds > 0).then_some(boot_check),
            ..Self::default()
        }
    }
}

view! {
    RestorePlan from |plan: rpc::RestorePlan| {
        point: Option<RecoveryPoint>,
        host: String,
        name: String,
        /// Empty: the host chooses one beside the original.
        folder: String,
        replaces: String,
        disk_bytes: u64,
        /// At the rate of the latest restores; 0: unknown.
        expected_ms: u64,
        /// Why it would fail or wait.
        obstacles: Vec<String>,
        /// The fields of the request that accept obstacles, such as `again`.
        risk_options: Vec<String>,
        remarks: Vec<String>,
        /// The remarks that need attention before the restore starts.
        warnings: Vec<String> = plan.copy_warnings.clone(),
        outline: Option<RestoreOutline>,
        /// Null: the host has not checked the plan.
        effects: Option<RestoreEffects>,
        /// Why the host has not completed its checks; also among the remarks. Empty: it has, or was not asked.
        unchecked: String,
    }
}

view! {
    /// What a restore does with one VM. Plans and jobs show the same outline.
    RestoreOutline from |outline: rpc::RestoreOutline| {
        /// `replace`, `recover`, `copy`, `test` or `rollback`.
        intent: String,
        /// Of the restored VM. Empty: it gets a new one.
        guid: String,
        /// Empty: the host chooses their places.
        disks: Vec<DiskPlace>,
        disconnect: bool,
        /// Other adapters return to the switches that they had.
        switches: BTreeMap<String, String> = outline
            .switches
            .iter()
            .map(|choice| (choice.from.clone(), choice.to.clone()))
            .collect(),
        /// `keep`, `create` or `none`.
        cluster_role: String,
        /// GUID of the VM that is turned off and removed. Empty: none.
        replaces: String,
        keeps_replaced_disks: bool,
        /// For the VM's definition. Empty: the host has not checked the plan.
        folder: String,
        starts: bool,
        /// Id of the workload whose history the VM continues. Empty: it begins its own.
        continues: String,
        /// A rollback compares only what change tracking names.
        quick: bool,
        /// Of a planned rollback. Null: the host has not checked the plan.
        estimate: Option<RollbackEstimate>,
        /// Null: no present state is stored.
        way_back: Option<WayBackPlan>,
    }
}

view! {
    /// How the present state of a VM is stored before a restore discards it.
    WayBackPlan from |plan: rpc::WayBackPlan| {
        /// The point stays until it is released, and not only for the delete delay.
        is_held: bool,
        /// New data since the last backup, at the VM's usual rate. Null: unknown.
        expected_bytes: Option<u64> = plan.expected_bytes,
        /// The size of the VM's disks.
        max_bytes: u64,
    }
}

view! {
    /// What a rollback is expected to take.
    RollbackEstimate from |estimate: rpc::RollbackEstimate| {
        /// Of the VM's disks.
        read_bytes: u64,
        /// What differs between the point and the last backup. Later changes are written, too.
        write_bytes: u64,
        /// Without the start of the guest.
        downtime_ms: u64,
    }
}

view! {
    /// Where a restore writes one disk.
    DiskPlace from |place: rpc::DiskPlace| {
        disk_id: String,
        slot: String,
        volume: String,
        /// Empty: the host makes a folder on the volume.
        folder: String,
        /// Empty: the host has not checked the plan.
        path: String,
        size_bytes: u64,
        /// The most space that its files take.
        needed_bytes: u64,
    }
}

view! {
    /// What a restore would do on its host.
    RestoreEffects from |effects: rpc::RestoreEffects| {
        files: Vec<PlannedFile>,
        conversions: Vec<DiskConversion>,
        missing: Vec<MissingResource>,
    }
}

view! {
    /// An existing file, device or network disk.
    PlannedFile from |file: rpc::PlannedFile| {
        path: String,
        /// `delete`, `replace` or `keep`.
        action: String,
        reason: String,
    }
}

view! {
    /// A disk that is restored as another kind of disk.
    DiskConversion from |conversion: rpc::DiskConversion| {
        disk: String,
        from: String,
        to: String,
    }
}

view! {
    /// Something that the VM used and the host lacks.
    MissingResource from |missing: rpc::MissingResource| {
        /// Such as `secret`, `kernel`, `firmware`, `medium` or `network`.
        kind: String,
        name: String,
        prevents_start: bool,
        /// What the restore does about it, or what the operator has to do.
        remedy: String,
    }
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct RestorePlanAnswer {
    pub plan: RestorePlan,
}

/// Names a group, or VMs.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BulkRestoreRequest {
    pub group: String,
    pub vms: Vec<BulkRestoreVm>,
    /// The VMs are spread over these; empty: over all that fit.
    pub hosts: Vec<String>,
    /// Take the newest recovery points before this time; 0: the newest.
    pub before_unix_ms: u64,
    /// Take the point before each VM's unusual change. Without a time, no other VM is replaced.
    pub before_change: bool,
    /// For all VMs. `point_id`, `vm` and `to_host` are ignored; a `*` in `name` stands for the VM's own name.
    pub options: RestoreRequest,
    /// Test restores: each VM is removed after the check, and the result is recorded.
    pub test: bool,
    /// A test restore does not start the VM.
    pub disks_only: bool,
}

/// One VM. Omitted fields are as for all VMs.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BulkRestoreVm {
    pub vm: String,
    pub point_id: String,
    pub host: String,
    pub folder: String,
    pub name: String,
    pub switches: BTreeMap<String, String>,
    pub disconnect: bool,
    /// Lower numbers are restored first, VMs without one last.
    pub order: Option<u32>,
    /// Pause after the restores with lower numbers.
    pub delay_ms: u64,
}

impl From<BulkRestoreRequest> for rpc::RestoresRequest {
    fn from(request: BulkRestoreRequest) -> Self {
        let BulkRestoreRequest {
            group,
            vms,
            hosts,
            before_unix_ms,
            before_change,
            options,
            test,
            disks_only,
        } = request;
        let vms = vms.into_iter().map(|vm| rpc::WantedVm {
            vm: vm.vm,
            point_id: vm.point_id,
            host: vm.host,
            folder: vm.folder,
            name: vm.name,
            switches: switches(vm.switches),
            disconnect: vm.disconnect,
            order: vm.order,
            delay_ms: vm.delay_ms,
        });
        Self {
            group,
            vms: vms.collect(),
            hosts,
            before_unix_ms,
            before_change,
            options: Some(options.into()),
            test,
            will_confirm: false,
            disks_only,
        }
    }
}

view! {
    BulkRestorePlan from |plan: rpc::RestoresPlan| {
        restores: Vec<PlannedRestore>,
        volumes: Vec<PlannedVolume>,
    }
}

view! {
    PlannedRestore from |restore: rpc::PlannedRestore| {
        vm_name: String,
        vm: String,
        /// `restore`, `started`, `under way`, `there`, `left out` or `blocked`.
        state: String,
        point: Option<RecoveryPoint>,
        host: String,
        name: String,
        folder: String,
        volume: String,
        replaces: String,
        disk_bytes: u64,
        /// The most space that the disks take.
        needed_bytes: u64,
        order: Option<u32>,
        delay_ms: u64,
        /// They need a decision: the VM is not restored.
        obstacles: Vec<String>,
        /// The fields of the request that accept obstacles, such as `again`.
        risk_options: Vec<String>,
        remarks: Vec<String>,
        /// The remarks that need attention before the restore starts.
        warnings: Vec<String>,
        /// Null: it is not restored.
        outline: Option<RestoreOutline>,
        job: Option<Job>,
        /// Null: the host has not checked the plan.
        effects: Option<RestoreEffects>,
        /// Why the host has not completed its checks; also among the remarks. Empty: it has, or was not asked.
        unchecked: String,
    }
}

view! {
    PlannedVolume from |volume: rpc::PlannedVolume| {
        /// The cluster, if its hosts share the volume.
        host: String,
        path: String,
        free_bytes: u64,
        needed_bytes: u64,
        vms: u32,
    }
}

view! {
    BulkRestorePlanAnswer from |plan: rpc::RestoresPlan| {
        plan: BulkRestorePlan = plan.into(),
    }
}

view! {
    StartedRestores from |plan: rpc::RestoresPlan| {
        jobs: Vec<Job> = crate::list(plan.restores.iter().filter_map(|restore| restore.job.as_ref())),
        plan: BulkRestorePlan = plan.into(),
    }
}

/// The options of `outrider files restore --into-vm`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct FileRestoreRequest {
    pub point: String,
    /// For its newest recovery point, instead of `point`.
    pub vm: String,
    pub paths: Vec<String>,
    /// From 1; 0: any.
    pub disk: u32,
    pub volume: String,
    /// It gets a new folder with the files.
    pub folder: String,
    /// Let the files inherit the permissions of that folder, even if their own are stricter.
    pub no_acls: bool,
}

/// The options of `outrider disk restore`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DiskRestoreRequest {
    pub point: String,
    /// For its newest recovery point, instead of `point`.
    pub vm: String,
    /// The disk's id, slot, or number from 1.
    pub disk: String,
    /// Name or id of the VM that gets the disk; empty: only its file is written.
    pub attach_to: String,
    /// Empty: that of `attach_to`, or else where the VM ran last.
    pub to_host: String,
    /// It gets a new folder with the disk; empty: the folder of a disk of `attach_to`.
    pub folder: String,
    /// Write an encrypted disk in the clear.
    pub decrypt: bool,
}

pub(crate) fn switches(map: BTreeMap<String, String>) -> Vec<rpc::SwitchChoice> {
    map.into_iter().map(|(from, to)| rpc::SwitchChoice { from, to }).collect()
}
