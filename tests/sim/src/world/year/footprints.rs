//! Records the whole world around a restore, so that each difference can be compared with its plan.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use outrider_api as api;
use outrider_footprint as footprint;
use outrider_hypervisor::ReplicaRole;
use outrider_proto::ids::{JobId, VmKey, VmRole};
use outrider_state::jobs::Work;

use super::Staff;
use super::alterations::junction_targets;
use super::clusters::data_of;
use super::plans::VmPlan;
use crate::world::hypervisor::{SLOT, STANDBY_INFIX, disk_size};
use crate::world::vms::{self, Instance, Role, Side};

const STANDBY: &str = "standby";

/// The world at one moment.
pub(super) struct Snapshot {
    world: footprint::World,
    /// As `outrider vm list` shows them, with the lost ones.
    workloads: Vec<api::Vm>,
    /// The jobs that have worked on standbys so far.
    standby_jobs: BTreeSet<JobId>,
}

impl Snapshot {
    /// Administrators have moved the VM with this id and its role, which is not the restore's doing.
    pub(super) fn follow_migration(&mut self, id: &str, host: &str) {
        let role = self.world.roles.values().find(|role| role.vms.contains(id));
        let has_moved = |vm: &&mut footprint::Vm| {
            vm.guid == id || role.is_some_and(|role| role.vms.contains(&vm.guid))
        };

        for vm in self.world.vms.iter_mut().filter(has_moved) {
            host.clone_into(&mut vm.host);
        }
    }

    /// Leaves out the standbys of workloads that had none in `earlier`.
    fn leave_out_new_standbys(&mut self, earlier: &Self) {
        for workload in &self.workloads {
            let is_same = |old: &&api::Vm| has_instance(workload, &id_of(old));
            let mut old_workloads = earlier.workloads.iter().filter(is_same);
            if old_workloads.all(|old| old.standby_host.is_empty()) {
                for vm in self.world.vms.iter_mut().filter(|vm| vm.guid == id_of(workload)) {
                    vm.relations.remove(STANDBY);
                }
            }
        }
    }

    /// A duplicate gets the group of its workload when its twin no longer has its GUID.
    fn leave_out_groups_of_former_duplicates(&mut self, earlier: &Self) {
        let guid_of = |id: &str| id.split_once('/').map(|(_, guid)| guid.to_owned());

        for duplicate in earlier.workloads.iter().filter(|workload| workload.duplicate) {
            let id = id_of(duplicate);
            let has_guid = |vm: &&mut footprint::Vm| guid_of(&vm.guid) == guid_of(&id);
            if let [vm] = &mut Vec::from_iter(self.world.vms.iter_mut().filter(has_guid))[..]
                && vm.guid == id
            {
                vm.group = group_of(duplicate);
            }
        }
    }

    /// An agent that is killed right after its last report leaves the record of its rollback.
    fn leave_out_rollback_records(&mut self) -> BTreeSet<PathBuf> {
        let is_record = |path: &&PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let extension = path.extension().unwrap_or_default();
            name.starts_with("outrider-rollback-") && (extension == "json" || extension == "lock")
        };

        let records = BTreeSet::from_iter(self.world.files.0.keys().filter(is_record).cloned());
        self.world.files.0.retain(|path, _| !records.contains(path));
        records
    }

    /// A fault that was meant for a restore may hit the job of a standby, which keeps its folder for
    /// the next attempt.
    fn leave_out_unfinished_standbys(&mut self, earlier: &Self) {
        self.world.files.0.retain(|path, _| {
            earlier.world.files.0.contains_key(path)
                || !path.to_string_lossy().contains(STANDBY_INFIX)
        });
    }

    fn has_vm_in_service(&self, folder: &Path) -> bool {
        let mut vms = self.world.vms.iter();
        vms.any(|vm| vm.folder.as_deref() == Some(folder) && !vm.name.contains(STANDBY_INFIX))
    }

    /// Leaves out the VM that has this folder, and all that is in it.
    fn leave_out(&mut self, folder: &Path) {
        self.world.vms.retain(|vm| vm.folder.as_deref() != Some(folder));
        self.world.files.0.retain(|path, _| !path.starts_with(folder));
    }
}

impl Staff {
    /// Of a lost cluster, only the files are recorded.
    pub(super) async fn snapshot(&self) -> Snapshot {
        let workloads = self.world.listed_vms().await.expect("the coordinator runs");

        let mut world = footprint::World { orphans: self.orphans().await, ..Default::default() };
        for folder in [vms::volume(), junction_targets()].iter().filter(|folder| folder.exists()) {
            world.files.record(folder).expect("the volumes can be read");
        }

        for instance in self.world.vms.instances.lock().iter() {
            let host = instance.host.as_ref().filter(|host| !self.world.vms.is_down(host));
            let Some(host) = host else { continue };

            let mut vm = self.describe(instance);
            if let Some(workload) = workloads.iter().find(|workload| id_of(workload) == vm.guid) {
                add_protection(&mut vm, workload);
            }
            if let Some(role) = &instance.role {
                let name = format!("{}/{}", self.world.vms.realm(host), role.name);
                let recorded_role = world.roles.entry(name).or_insert_with(|| describe_role(role));
                recorded_role.vms.insert(vm.guid.clone());
            }
            world.vms.push(vm);
        }

        let state = self.world.coordinators.state().unwrap_or_default();
        let standby_jobs = state.jobs.iter().filter(|job| matches!(job.work, Work::Standby(_)));
        Snapshot { world, workloads, standby_jobs: standby_jobs.map(|job| job.id).collect() }
    }

    /// Demands that the world differs from `before` only by the plans of these jobs.
    pub(super) async fn judge_footprint(
        &mut self,
        mut before: Snapshot,
        jobs: &[(VmPlan, api::Job)],
        was_agent_killed: bool,
    ) {
        let mut after = self.snapshot().await;
        let old_records = before.leave_out_rollback_records();
        let records = after.leave_out_rollback_records();
        if let Some(record) = records.difference(&old_records).next().filter(|_| !was_agent_killed)
        {
            self.oracle.violate("rollback-record-stays", record.display().to_string());
        }

        after.leave_out_groups_of_former_duplicates(&before);

        // A standby is made or catches up when its VM is back, in a job of its own.
        after.leave_out_new_standbys(&before);
        if !after.standby_jobs.is_subset(&before.standby_jobs) {
            let instances = self.world.vms.instances.lock();
            for standby in instances.iter().filter(|vm| vm.side == Side::Idle) {
                // The VM of a failover has the folder of its former standby.
                if !before.has_vm_in_service(standby.folder()) {
                    before.leave_out(standby.folder());
                    after.leave_out(standby.folder());
                }
            }
            after.leave_out_unfinished_standbys(&before);
        }

        let mut restores = Vec::from_iter(jobs.iter().map(|(plan, job)| footprint::Restore {
            point: self.vm_of_point(plan, &before, &after, job),
            plan: plan.lines(self.world.vms.realm(&plan.host)),
            ending: ending(job),
        }));
        for (restore, (_, job)) in restores.iter_mut().zip(jobs) {
            keep_unstored_files(&mut restore.plan, job, &after);
        }
        if jobs.len() > 1 {
            renumber_folders(&mut restores, jobs, &before, &after);
        }

        let keeps_path = |restore: &footprint::Restore| {
            let former_path = &restore.point.disks[SLOT].path;
            restore.ending == footprint::Ending::Completed
                && restore.plan.disks.iter().any(|disk| disk.path == *former_path)
        };
        if restores.iter().any(keeps_path) {
            self.world.recorder.reach("a disk came back at its own path");
        }

        for violation in footprint::check(&before.world, &after.world, &restores) {
            self.oracle.violate(violation.kind.name(), violation.detail);
        }

        // Nobody can go on working with a VM that has lost its disk.
        let instances = self.world.vms.instances.lock();
        self.has_given_up |= instances.iter().any(|vm| vm.host.is_some() && !vm.image.exists());
    }

    /// The VM as it was backed up, with the protection that its workload had before the restore.
    fn vm_of_point(
        &self,
        plan: &VmPlan,
        before: &Snapshot,
        after: &Snapshot,
        job: &api::Job,
    ) -> footprint::Vm {
        let checkpoint = plan.point.checkpoint_id.parse().expect("a checkpoint");
        let instance = self.world.vms.cluster_facts().checkpointed_vms[&checkpoint].clone();
        // The replication of a lost VM has ended with its loss.
        let mut vm = self.describe(&Instance { is_replicated: false, ..instance });

        let is_continued = |workload: &&api::Vm| has_instance(workload, &plan.outline.continues);
        let is_restored = |workload: &&api::Vm| workload.vm == job.restored_vm;
        // Former instances are listed, too, as long as they exist.
        let is_current = |workload: &&api::Vm| {
            workload.instances.last().is_none_or(|current| *current == id_of(workload))
        };
        if let Some(workload) = before.workloads.iter().filter(is_current).find(is_continued) {
            add_protection(&mut vm, workload);
            // The point may be of an earlier instance, which may still exist and have a role.
            if plan.outline.intent == "recover" {
                vm.guid = id_of(workload);
            }
        } else {
            // A workload that was forgotten has no protection to keep.
            vm.group = after.workloads.iter().find(is_restored).and_then(group_of);
        }
        vm
    }

    /// What the hypervisor knows of a VM. Its id stands for its GUID, which both clusters may have.
    fn describe(&self, vm: &Instance) -> footprint::Vm {
        let host = vm.host.clone().expect("the VM exists");
        let role = if vm.replica == ReplicaRole::None { VmRole::Primary } else { VmRole::Replica };
        let id = VmKey { role, ..self.world.vms.key_on(&host, vm.definition.guid) };

        let mut relations = footprint::Properties::new();
        if vm.is_replicated {
            relations.insert("replication".to_owned(), "on".to_owned());
        }

        let lasting_checkpoint = vm.checkpoint_file.as_ref().map(|file| file.display().to_string());
        footprint::Vm {
            guid: id.to_string(),
            name: vm.name.clone(),
            host,
            is_running: vm.is_running,
            start_obstacle: vm.start_obstacle(),
            settings: [("notes".to_owned(), vm.definition.notes.clone())].into(),
            relations,
            group: None,
            disks: describe_disks(vm),
            checkpoints: lasting_checkpoint
                .into_iter()
                .chain(vm.rollback_checkpoint.clone())
                .collect(),
            folder: Some(vm.folder().to_owned()),
            files: vm.checkpoint_file.iter().chain([&vm.definition_file]).cloned().collect(),
            generation_id: Some(vm.generation_id.to_string()),
            content: Some(data_of(&vm.disk)),
        }
    }

    /// The files and folders that `outrider host orphans` lists.
    async fn orphans(&self) -> Vec<PathBuf> {
        let query = api::OrphanQuery::default();
        let listing = self.world.ask(async move |it| it.list_orphans(query).await).await;
        let orphans = listing.expect("the coordinator runs").orphans.into_iter();

        let names = orphans.flat_map(|orphan| orphan.chain.into_iter().chain([orphan.name]));
        names.map(PathBuf::from).filter(|path| path.has_root()).collect()
    }
}

/// A job that cannot store the old state keeps the files that it names, so its disks stay where it has
/// written them.
fn keep_unstored_files(plan: &mut footprint::Plan, job: &api::Job, after: &Snapshot) {
    let kept_files = Vec::from_iter(job.warnings.iter().filter_map(|warning| {
        let (path, _) = warning.split_once(" was kept: its present data could not be stored")?;
        Some(PathBuf::from(path))
    }));
    if kept_files.is_empty() {
        return;
    }

    plan.files.retain(|path, action| {
        *action != footprint::FileAction::Delete
            || !kept_files.iter().any(|kept| kept.starts_with(path))
    });

    let id = Some(job.restored_vm.clone()).filter(|id| !id.is_empty());
    let Some(vm) = after.world.vms.iter().find(|vm| Some(&vm.guid) == id.as_ref()) else { return };
    for disk in plan.disks.iter_mut().filter(|disk| kept_files.contains(&disk.path)) {
        disk.path.clone_from(&vm.disks[SLOT].path);
    }
}

/// Each job takes the first folder number that is free when it begins. In a command for several VMs,
/// an earlier job may have taken the planned number, or have freed a lower one by deleting a folder.
fn renumber_folders(
    restores: &mut [footprint::Restore],
    jobs: &[(VmPlan, api::Job)],
    before: &Snapshot,
    after: &Snapshot,
) {
    let mut taken_paths = after.world.orphans.clone();
    taken_paths.retain(|orphan| !before.world.orphans.contains(orphan));

    for (restore, (_, job)) in restores.iter_mut().zip(jobs) {
        let plan = &mut restore.plan;
        let id = Some(job.restored_vm.clone()).filter(|id| !id.is_empty());
        let vm = after.world.vms.iter().find(|vm| Some(&vm.guid) == id.as_ref());
        let Some(vm) = vm else { continue };

        let pairs = plan.disks.iter_mut().map(|disk| (&mut disk.path, &vm.disks[SLOT].path));
        for (planned, found) in pairs.chain(plan.folder.iter_mut().zip(&vm.folder)) {
            if planned != found && without_folder_numbers(planned) == without_folder_numbers(found)
            {
                planned.clone_from(found);
                taken_paths.push(found.clone());
            }
        }
    }

    let is_taken_folder = |path: &Path| {
        after.world.files.0.get(path) == Some(&footprint::Entry::Folder)
            && taken_paths.iter().any(|taken| taken.starts_with(path) || path.starts_with(taken))
    };
    for restore in restores {
        restore.plan.files.retain(|path, _| !is_taken_folder(path));
    }
}

/// Turns `web (2)` into `web`, and `web (restored 2)` into `web (restored)`.
fn without_folder_numbers(path: &Path) -> PathBuf {
    let names = path.iter().map(|name| {
        let name = name.to_string_lossy();
        let Some(open_name) = name.strip_suffix(')') else { return name.into_owned() };
        let stem = open_name.trim_end_matches(|letter: char| letter.is_ascii_digit());
        stem.strip_suffix(" (").map_or_else(|| format!("{})", stem.trim_end()), str::to_owned)
    });
    names.collect()
}

fn id_of(workload: &api::Vm) -> String {
    workload.vm.clone()
}

fn has_instance(workload: &api::Vm, id: &str) -> bool {
    id_of(workload) == id || workload.instances.iter().any(|instance| instance == id)
}

fn group_of(workload: &api::Vm) -> Option<String> {
    Some(workload.group_name.clone()).filter(|name| !name.is_empty())
}

fn add_protection(vm: &mut footprint::Vm, workload: &api::Vm) {
    vm.group = group_of(workload);
    if !workload.standby_host.is_empty() {
        vm.relations.insert(STANDBY.to_owned(), workload.standby_host.clone());
    }
}

fn describe_disks(vm: &Instance) -> BTreeMap<String, footprint::Disk> {
    let own_disk = footprint::Disk {
        path: vm.image.clone(),
        kind: if vm.layout.is_fixed { "fixed" } else { "dynamic" }.to_owned(),
        block_bytes: vm.layout.block_bytes.into(),
        size_bytes: disk_size(vm.disk.len()),
        is_captured: true,
    };

    let mut disks = BTreeMap::from([(SLOT.to_owned(), own_disk)]);
    for (slot, path) in &vm.definition.shared_disks {
        disks.insert(slot.clone(), footprint::Disk { path: path.clone(), ..Default::default() });
    }
    disks
}

fn describe_role(role: &Role) -> footprint::Role {
    let mut properties = footprint::Properties::from([
        ("priority".to_owned(), role.priority.to_string()),
        ("cluster disk".to_owned(), format!("{:?}", role.cluster_disk)),
    ]);
    for property in &role.properties {
        properties.insert(property.name.clone(), format!("{:?}", property.value));
    }
    footprint::Role { properties, ..Default::default() }
}

pub(super) fn ending(job: &api::Job) -> footprint::Ending {
    if job.state.starts_with("completed") && job.error_code.is_empty() {
        footprint::Ending::Completed
    } else if job.state.starts_with("cancel") {
        footprint::Ending::Cancelled
    } else {
        footprint::Ending::Failed
    }
}
