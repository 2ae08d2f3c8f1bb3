//! The checks before a restore changes anything. A job and a plan run the same ones.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_hypervisor::requirements::{PointConfig, SECRET_PREFIX};
use outrider_hypervisor::{HostFacts, Hypervisor, Inventory};
use outrider_proto::ids::{ChunkId, JobId};
use outrider_proto::manifest::{DiskManifest, Manifest};
use outrider_proto::model::parse;
use outrider_proto::rpc::{MissingResource, RestoreWork};
use outrider_proto::windows_names::{NodeName, ResourceName};

use crate::job::JobError;
use crate::restore::check::host;
use crate::restore::check::location::{self, RestoreLocation};
use crate::restore::start::{boot, instant_recovery};
use crate::restore::without_vm::export;
use crate::restore::write::disk_files::{self, DiskFile};
use crate::restore::write::machine::MachinePoint;
use crate::restore::{RestoreContext, RestoreReader, blocking, fetch_manifest};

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
    pub(crate) work: &'a RestoreWork,
}

/// The manifest of the recovery point, or of its checkpoint that is to be restored.
pub(crate) async fn manifest(
    hypervisor: &Arc<dyn Hypervisor>,
    reader: &RestoreReader,
    work: &RestoreWork,
) -> Result<Manifest, JobError> {
    let id: ChunkId = parse("RestoreWork", "manifest_id", &work.manifest_id)?;
    let manifest = fetch_manifest(reader, id).await?;
    if manifest.point.to_string() != work.point_id {
        return Err(JobError::Unrestorable(format!(
            "manifest {} describes recovery point {}, not {}",
            id.short(),
            manifest.point,
            work.point_id
        )));
    }
    if !work.original_manifest_id.is_empty() {
        let id = parse("RestoreWork", "original_manifest_id", &work.original_manifest_id)?;
        return crate::restore::standby::failback_manifest(
            fetch_manifest(reader, id).await?,
            manifest,
            |file| hypervisor.is_definition(file),
        );
    }
    if work.from_layout {
        return MachinePoint::open(reader, work).await?.as_vm(work);
    }
    match work.checkpoint.as_str() {
        "" => Ok(manifest),
        wanted => manifest.at(wanted).map_err(|e| JobError::HostUnsuitable(e.to_string())),
    }
}

impl<'a> RestoreInputs<'a> {
    pub(crate) fn of(
        context: &'a RestoreContext,
        reader: &'a RestoreReader,
        manifest: &'a Manifest,
        work: &'a RestoreWork,
    ) -> Self {
        let (hypervisor, host, state_dir) =
            (&context.hypervisor, &context.host, &context.state_dir);
        Self { hypervisor, host, state_dir, reader, manifest, work }
    }

    /// Refuses options that this host does not support. Returns warnings.
    pub(crate) fn check_options(self, facts: &HostFacts) -> Result<Vec<String>, JobError> {
        let Self { hypervisor, manifest, work, .. } = self;
        let mut warnings = host::check(manifest, work, facts, self.host)?;
        if work.from_layout {
            warnings.extend_from_slice(&manifest.reasons);
        }
        if work.highly_available && self.hypervisor.cluster().is_none() {
            warnings.push(format!(
                "host {} has no failover cluster, so the VM is not made a cluster role",
                self.host
            ));
        }
        boot::check_supported(hypervisor.as_ref(), work)?;
        instant_recovery::check_supported(hypervisor.as_ref(), manifest, work)?;
        if self.restores_checkpoints() && hypervisor.checkpoint_trees().is_none() {
            return Err(JobError::HostUnsuitable(
                "this host's hypervisor cannot restore checkpoints: restore the VM without them"
                    .into(),
            ));
        }
        match hypervisor.path_obstacle(Path::new(&work.target_folder)) {
            Some(why) => Err(JobError::HostUnsuitable(why)),
            None => Ok(warnings),
        }
    }

    /// Chooses the folder, and finds the VM that is replaced.
    pub(crate) async fn locate(
        self,
        mut inventory: Inventory,
        roots: &[(PathBuf, u64)],
        job: JobId,
    ) -> Result<RestoreLocation, JobError> {
        if self.hypervisor.cluster().is_some() {
            // The planned VM of another import has the original's name for a moment.
            inventory.vms.retain(|vm| {
                vm.realized || vm.guid == self.manifest.vm.guid || vm.name != self.manifest.vm_name
            });
        }
        if self.work.keep_guid {
            self.check_guid_is_free(&inventory).await?;
        }
        let twin = self.twin(&inventory).await?;
        let (manifest, work, roots) = (self.manifest.clone(), self.work.clone(), roots.to_vec());
        let target =
            blocking(move || location::choose(&manifest, &work, &inventory, &roots, job)).await??;
        if let Some(node) = twin.filter(|_| target.replaces.is_none() && target.progress.is_none())
        {
            return Err(JobError::TargetTaken(format!(
                "VM {:?} exists on the cluster node {node}: restore under another name, or there \
                 with --overwrite",
                self.manifest.vm_name
            )));
        }
        let mut files = disk_files::paths(&self.disk_files(), &target.folder);
        // Hyper-V names the definition by a GUID.
        let definition = format!("{}.vmcx", self.manifest.vm.guid);
        files.push(target.folder.join(crate::restore::DEFINITION_FOLDER).join(definition));
        match files.iter().find_map(|file| self.hypervisor.path_obstacle(file)) {
            Some(why) => Err(JobError::HostUnsuitable(why)),
            None => Ok(target),
        }
    }

    /// The working node that has the original, if the restored VM would get its name.
    async fn twin(self, inventory: &Inventory) -> Result<Option<NodeName>, JobError> {
        let name = self.work.target_name.as_str();
        let is_namesake = name.is_empty() || ResourceName::from(name).is(&self.manifest.vm_name);
        let Some(cluster) =
            self.hypervisor.cluster().filter(|_| is_namesake && !self.work.keep_guid)
        else {
            return Ok(None);
        };
        let guid = self.manifest.vm.guid;
        if inventory.vms.iter().any(|vm| vm.guid == guid && vm.name != self.manifest.vm_name) {
            return Ok(None);
        }
        let owner = cluster.owner_of(guid).await?.as_deref().map(NodeName::from);
        Ok(owner.filter(|owner| inventory.nodes_up.iter().any(|node| owner.is(node))))
    }

    /// Refuses a GUID that a VM on another host has: the cluster and all tools would take the two for
    /// one VM.
    async fn check_guid_is_free(self, inventory: &Inventory) -> Result<(), JobError> {
        let guid = self.manifest.vm.guid;
        let here = inventory.vms.iter().any(|vm| vm.guid == guid && vm.realized);
        let Some(cluster) = self.hypervisor.cluster() else { return Ok(()) };
        let this = inventory.node.clone().unwrap_or_else(|| self.host.into());
        match cluster.owner_of(guid).await? {
            Some(owner) if !here && NodeName::from(owner.as_str()) != this => {
                Err(JobError::TargetTaken(format!(
                    "VM {:?} ({guid}) runs on the cluster node {owner}: restore it there, or \
                     with a new GUID here",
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
            let is_needed = self.hypervisor.is_definition(Path::new(&file.name))
                || file.name.starts_with(SECRET_PREFIX) && !self.work.discard;
            let content = match is_needed && file.size <= MAX_DEFINITION_BYTES {
                true => {
                    Some(export::read_config(self.reader, file, self.manifest.chunk_size).await?)
                }
                false => None,
            };
            config.0.insert(file.name.clone(), content);
        }
        Ok(config)
    }

    /// Refuses to replace a VM with one that cannot start. Otherwise returns a warning for each thing
    /// that has to be provided first.
    pub(crate) fn check_startable(
        self,
        missing: &[MissingResource],
        replaces: bool,
    ) -> Result<Vec<String>, JobError> {
        let describe = |MissingResource { kind, name, remedy, .. }: &MissingResource| {
            format!("the VM cannot start on host {} without the {kind} {name}: {remedy}", self.host)
        };
        let problems: Vec<String> =
            missing.iter().filter(|it| it.prevents_start).map(describe).collect();
        if problems.is_empty() || !replaces || self.work.keep_replaced && !self.starts_vm() {
            return Ok(problems);
        }
        Err(JobError::HostUnsuitable(format!(
            "{}. The existing VM stays; to replace it anyway, add --keep-replaced and no option that starts the VM",
            problems.join("; ")
        )))
    }

    pub(crate) fn starts_vm(self) -> bool {
        self.work.power_on || self.work.instant || boot::requested(self.work).is_some()
    }

    pub(crate) fn restores_checkpoints(self) -> bool {
        self.work.with_checkpoints && !self.manifest.tree.checkpoints.is_empty()
    }

    /// The disk files that the restore writes.
    pub(crate) fn disk_files(self) -> Vec<DiskFile> {
        let extension = |disk: &DiskManifest| match self
            .hypervisor
            .instant_recovery()
            .filter(|_| self.work.instant)
        {
            Some(instant) => instant.export_extension(disk),
            None => self.hypervisor.disk_extension(disk),
        };
        match self.restores_checkpoints() {
            true => disk_files::with_checkpoints(self.manifest, extension),
            false => disk_files::flat(self.manifest, extension),
        }
    }
}
