//! The request of a restore with its manifest and its host, and the checks that need all three.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_hypervisor::paths::is_within;
use outrider_hypervisor::requirements::{PointConfig, SECRET_PREFIX};
use outrider_hypervisor::{HostFacts, Hypervisor, Inventory};
use outrider_proto::ids::{JobId, VmGuid};
use outrider_proto::manifest::{ConfigFile, DiskManifest, Manifest};
use outrider_proto::risk::Risk;
use outrider_proto::rpc::{DiskPlace, MissingResource};
use outrider_proto::windows_names::{NodeName, ResourceName};

use super::location::{self, RestoreLocation};
use super::{former_paths, host};
use crate::job::JobError;
use crate::restore::request::{FORCE, PointContent, RestoreRequest, StartMode};
use crate::restore::space::volumes::HostVolumes;
use crate::restore::start::{boot, instant_recovery};
use crate::restore::without_vm::export;
use crate::restore::write::disk_files::{self, DiskFile};
use crate::restore::write::machine::MachinePoint;
use crate::restore::{
    CHECKPOINTS_FOLDER, DEFINITION_FOLDER, RestoreContext, RestoreReader, blocking, fetch_manifest,
    standby,
};

/// Larger than the definitions and secrets that libvirt accepts.
const MAX_DEFINITION_BYTES: u64 = 32 << 20;

/// A restore and its host. It holds no lease, so it cannot change a VM.
#[derive(Clone, Copy)]
pub(crate) struct RestoreInputs<'a> {
    pub(crate) hypervisor: &'a Arc<dyn Hypervisor>,
    pub(crate) host: &'a str,
    pub(crate) state_dir: &'a Path,
    pub(crate) reader: &'a RestoreReader,
    pub(crate) manifest: &'a Manifest,
    pub(crate) request: &'a RestoreRequest,
}

/// The manifest of the VM that the request makes of its recovery point.
pub(crate) async fn manifest(
    hypervisor: &Arc<dyn Hypervisor>,
    reader: &RestoreReader,
    request: &RestoreRequest,
) -> Result<Manifest, JobError> {
    let source = &request.source;
    let manifest = fetch_manifest(reader, source.manifest).await?;
    if manifest.point != source.point {
        return Err(JobError::Unrestorable(format!(
            "manifest {} describes recovery point {}, not {}",
            source.manifest.short(),
            manifest.point,
            source.point
        )));
    }

    match &source.content {
        PointContent::Vm => Ok(manifest),
        PointContent::Checkpoint(checkpoint) => {
            manifest.at(checkpoint).map_err(|error| JobError::HostUnsuitable(error.to_string()))
        }
        PointContent::Machine => MachinePoint::open(reader, request).await?.as_vm(request),
        PointContent::Failback { original_manifest } => {
            let original = fetch_manifest(reader, *original_manifest).await?;
            standby::failback_manifest(original, manifest, |file| hypervisor.is_definition(file))
        }
    }
}

/// The warning for files of a clustered VM in a folder that the other nodes do not reach.
pub(crate) fn failover_harm(
    hypervisor: &dyn Hypervisor,
    folder: &Path,
    roots: &[(PathBuf, u64)],
) -> Option<String> {
    // A folder on a file server has a warning of its own.
    let is_shared = roots.iter().any(|(root, _)| is_within(folder, root))
        || hypervisor.folder_warning(folder).is_some();

    (hypervisor.cluster().is_some() && !is_shared).then(|| {
        format!(
            "{} is on no Cluster Shared Volume, so the clustered VM cannot migrate or fail over \
             with files there: choose a shared folder",
            folder.display()
        )
    })
}

impl<'a> RestoreInputs<'a> {
    pub(crate) fn of(
        context: &'a RestoreContext,
        reader: &'a RestoreReader,
        manifest: &'a Manifest,
        request: &'a RestoreRequest,
    ) -> Self {
        Self {
            hypervisor: &context.hypervisor,
            host: &context.host,
            state_dir: &context.state_dir,
            reader,
            manifest,
            request,
        }
    }

    /// Refuses options that this host does not support. Returns warnings.
    pub(crate) fn check_options(self, facts: &HostFacts) -> Result<Vec<String>, JobError> {
        let Self { hypervisor, manifest, request, .. } = self;

        let mut warnings = host::check(manifest, request, facts, self.host)?;
        if request.source.is_machine() {
            warnings.extend_from_slice(&manifest.reasons);
        }
        if request.is_highly_available && hypervisor.cluster().is_none() {
            warnings.push(format!(
                "host {} has no failover cluster, so the VM is not made a cluster role",
                self.host
            ));
        }

        if let StartMode::CheckBoot(check) = &request.start {
            boot::check_supported(hypervisor.as_ref(), check)?;
        }
        instant_recovery::check_supported(hypervisor.as_ref(), manifest, request)?;
        if self.restores_checkpoints() && hypervisor.checkpoint_trees().is_none() {
            return Err(JobError::HostUnsuitable(
                "this host's hypervisor cannot restore checkpoints: restore the VM without them"
                    .into(),
            ));
        }

        if let Some(folder) = request.destination.named_folder() {
            self.check_path(folder)?;
        }
        Ok(warnings)
    }

    /// Goes on only without a risk, or with the operator's consent.
    pub(crate) fn accept(self, risk: Option<Risk>) -> Result<(), JobError> {
        Ok(risk.map_or(Ok(()), |risk| risk.unless(self.request.accepts_harm))?)
    }

    /// Chooses the folders, and finds the VM that is replaced.
    pub(crate) async fn locate(
        self,
        mut inventory: Inventory,
        volumes: &HostVolumes,
        disks: &[DiskPlace],
        job: JobId,
    ) -> Result<RestoreLocation, JobError> {
        let original = self.manifest.vm.guid;
        let original_name = &self.manifest.vm_name;

        // The planned VM of another import has the original's name for a moment.
        if self.hypervisor.cluster().is_some() {
            inventory
                .vms
                .retain(|vm| vm.realized || vm.guid == original || vm.name != *original_name);
        }
        if self.request.keeps_guid() {
            self.check_guid_is_free(&inventory).await?;
        }
        let namesake_node = self.node_of_namesake(&inventory).await?;
        let new_owner = match self.request.named_replacement() {
            Some(vm) => self.other_owner(vm, &inventory).await?,
            None => None,
        };

        let manifest = self.manifest.clone();
        let request = self.request.clone();
        let volumes = volumes.clone();
        let disks = disks.to_vec();
        let choose =
            move || location::choose(&manifest, &request, &inventory, &volumes, &disks, job);
        let mut target = blocking(choose).await??;

        if let Some(node) = new_owner.filter(|_| target.makes_additional_vm()) {
            return Err(JobError::VmMoved { host: node.to_string() });
        }

        let is_new_copy = target.replaces.is_none() && target.progress.is_none();
        if let Some(node) = namesake_node.filter(|_| is_new_copy) {
            return Err(JobError::TargetTaken(format!(
                "VM {original_name:?} exists on the cluster node {node}; restore a copy with \
                 another --name, or replace the VM with --overwrite and without --to-host"
            )));
        }

        if target.progress.is_none() {
            target = former_paths::assign(self, target).await?;
        }

        for path in target.disk_paths(&self.disk_files()) {
            self.check_path(&path)?;
        }
        // Hyper-V names the definition by a GUID.
        self.check_path(&target.folder.join(DEFINITION_FOLDER).join(format!("{original}.vmcx")))?;
        Ok(target)
    }

    fn check_path(self, path: &Path) -> Result<(), JobError> {
        match self.hypervisor.path_obstacle(path) {
            Some(obstacle) => Err(JobError::HostUnsuitable(obstacle)),
            None => Ok(()),
        }
    }

    /// The working node that has a VM, unless that is this host.
    pub(crate) async fn other_owner(
        self,
        vm: VmGuid,
        inventory: &Inventory,
    ) -> Result<Option<NodeName>, JobError> {
        let is_here = inventory.vms.iter().any(|other| other.guid == vm && other.realized);
        let Some(cluster) = self.hypervisor.cluster().filter(|_| !is_here) else { return Ok(None) };

        let this_node = inventory.node.clone().unwrap_or_else(|| self.host.into());
        let is_up = |owner: &NodeName| inventory.nodes_up.iter().any(|node| owner.is(node));
        let owner = cluster.owner_of(vm).await?.as_deref().map(NodeName::from);
        Ok(owner.filter(|owner| *owner != this_node && is_up(owner)))
    }

    /// The restored VM may get a cluster role, and a folder that only this host reaches.
    pub(crate) fn failover_risk(
        self,
        inventory: &Inventory,
        roots: &[(PathBuf, u64)],
    ) -> Option<Risk> {
        let Self { hypervisor, manifest, request, .. } = self;
        let folder = request.destination.named_folder()?;

        let replaced = request.replacement.map(|old| old.named_vm.unwrap_or(manifest.vm.guid));
        let had_role = match inventory.vms.iter().find(|vm| Some(vm.guid) == replaced) {
            Some(old_vm) => old_vm.clustered,
            None => request.comes_back() && manifest.machine.group.is_some(),
        };
        if !had_role && !request.is_highly_available {
            return None;
        }
        failover_harm(hypervisor.as_ref(), folder, roots).map(|harm| Risk::new(harm, FORCE))
    }

    /// The working node that has the original, if a copy would get the original's name.
    async fn node_of_namesake(self, inventory: &Inventory) -> Result<Option<NodeName>, JobError> {
        let Some(cluster) = self.hypervisor.cluster() else { return Ok(None) };
        let original = self.manifest.vm.guid;
        let original_name = &self.manifest.vm_name;

        let takes_name = ResourceName::from(self.request.vm_name(self.manifest)).is(original_name);
        let was_renamed =
            inventory.vms.iter().any(|vm| vm.guid == original && vm.name != *original_name);
        if !takes_name || was_renamed || self.request.keeps_guid() {
            return Ok(None);
        }

        // The role of a lost VM is no namesake.
        if inventory.vms.iter().all(|vm| vm.guid != original) {
            return self.other_owner(original, inventory).await;
        }

        let owner = cluster.owner_of(original).await?.as_deref().map(NodeName::from);
        Ok(owner.filter(|owner| inventory.nodes_up.iter().any(|node| owner.is(node))))
    }

    /// Refuses a GUID that a VM on another host has: the cluster and all tools would take the two for
    /// one VM.
    async fn check_guid_is_free(self, inventory: &Inventory) -> Result<(), JobError> {
        let Some(cluster) = self.hypervisor.cluster() else { return Ok(()) };
        let guid = self.manifest.vm.guid;
        let is_here = inventory.vms.iter().any(|vm| vm.guid == guid && vm.realized);
        let this_node = inventory.node.clone().unwrap_or_else(|| self.host.into());

        match cluster.owner_of(guid).await? {
            Some(owner) if !is_here && NodeName::from(owner.as_str()) != this_node => {
                Err(JobError::TargetTaken(format!(
                    "the cluster has a role for VM {:?} ({guid}) on node {owner}. Restore the VM \
                     there, or move the role with Move-ClusterGroup; with --new-guid, it comes \
                     back here as a new VM",
                    self.manifest.vm_name
                )))
            }
            _ => Ok(()),
        }
    }

    /// Reads the definition and the secrets. A test restore leaves no secret on a host, so it gets
    /// only their names.
    pub(crate) async fn config(self) -> Result<PointConfig, JobError> {
        let mut config = PointConfig::default();

        for file in &self.manifest.config {
            let is_definition = self.hypervisor.is_definition(Path::new(&file.name));
            let is_needed_secret = file.name.starts_with(SECRET_PREFIX) && !self.request.is_test();

            let mut content = None;
            if (is_definition || is_needed_secret) && file.size <= MAX_DEFINITION_BYTES {
                content =
                    Some(export::read_config(self.reader, file, self.manifest.chunk_size).await?);
            }
            config.0.insert(file.name.clone(), content);
        }
        Ok(config)
    }

    /// Refuses to replace a VM with one that cannot start. Otherwise returns a warning for each thing
    /// that has to be provided first.
    pub(crate) fn check_startable(
        self,
        missing: &[MissingResource],
        replaces_vm: bool,
    ) -> Result<Vec<String>, JobError> {
        let host = self.host;
        let problems: Vec<String> = missing
            .iter()
            .filter(|resource| resource.prevents_start)
            .map(|MissingResource { kind, name, remedy, .. }| {
                format!("the VM cannot start on host {host} without the {kind} {name}: {remedy}")
            })
            .collect();

        let is_harmless = self.request.keeps_replaced_files() && !self.request.starts_vm();
        if problems.is_empty() || !replaces_vm || is_harmless {
            return Ok(problems);
        }
        Err(JobError::HostUnsuitable(format!(
            "{}. The existing VM stays; to replace it anyway, add --keep-replaced and no option \
             that starts the VM",
            problems.join("; ")
        )))
    }

    pub(crate) fn restores_checkpoints(self) -> bool {
        self.request.source.with_checkpoints && !self.manifest.tree.checkpoints.is_empty()
    }

    /// An exported disk is in use from its creation, and the files of checkpoints name each other.
    pub(crate) fn renames_disks(self) -> bool {
        !self.request.is_instant() && !self.restores_checkpoints()
    }

    /// The configuration files of the VM and of each restored checkpoint, with their subfolder.
    pub(crate) fn config_sets(self) -> Vec<(&'a [ConfigFile], &'static str)> {
        let mut sets = vec![(self.manifest.config.as_slice(), DEFINITION_FOLDER)];

        if self.restores_checkpoints() {
            for checkpoint in &self.manifest.tree.checkpoints {
                sets.push((checkpoint.config.as_slice(), CHECKPOINTS_FOLDER));
            }
        }
        sets
    }

    /// The disk files that the restore writes.
    pub(crate) fn disk_files(self) -> Vec<DiskFile> {
        let instant = self.hypervisor.instant_recovery().filter(|_| self.request.is_instant());
        let extension = |disk: &DiskManifest| match instant {
            Some(instant) => instant.export_extension(disk),
            None => self.hypervisor.disk_extension(disk),
        };

        if self.restores_checkpoints() {
            disk_files::with_checkpoints(self.manifest, self.request.disk_names, extension)
        } else {
            disk_files::flat(self.manifest, self.request.disk_names, extension)
        }
    }
}
