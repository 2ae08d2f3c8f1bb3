//! The second phase of a capture: it stores all that a restore needs beside the disks.

use std::path::Path;

use outrider_hypervisor::layout::LAYOUT_FILE;
use outrider_proto::manifest::{ConfigFile, GuardianKeys, Machine};
use outrider_proto::workload::PointContent;

use super::journal_start::JournalledPlan;
use super::machine::machine;
use super::notes::PointNotes;
use super::{Capture, guardians};
use crate::backup::BackupAttempt;
use crate::backup::config::ConfigSets;
use crate::job::JobError;
use crate::pipeline::Pipeline;

const NO_DEFINITION: &str = "the checkpoint has no file that defines the VM; check why the host \
                             does not write it, and back up again";

/// The stored configuration of a workload.
pub(super) struct SavedDefinition {
    pub(super) files: Vec<ConfigFile>,
    pub(super) sets: ConfigSets,
    pub(super) content: PointContent,
    pub(super) machine: Machine,
    pub(super) guardian_keys: Vec<GuardianKeys>,
    pub(super) lacks_tpm_keys: bool,
}

impl Capture<'_> {
    pub(super) async fn save_definition(
        self,
        plan: &JournalledPlan,
        pipeline: &Pipeline,
        notes: &mut PointNotes<'_>,
    ) -> Result<SavedDefinition, JobError> {
        let BackupAttempt { context, vm, work, .. } = self.attempt;
        let checkpoint = &self.open.checkpoint;

        let mut sets = ConfigSets::new(plan.start.chunk_size);
        let mut files = sets.save(context, checkpoint, pipeline).await?;

        let requirements =
            context.source.start_requirements(checkpoint, !work.skip_secrets).await?;
        files.extend(sets.save_requirements(context, &requirements, pipeline).await?);
        if !requirements.external.is_empty() {
            let external = requirements.external.join(", ");
            notes.add(format!("not stored, and needed on the VM's host: {external}"));
        }
        for warning in requirements.warnings {
            notes.warn(warning);
        }

        let content = self.point_content(&files, notes).await?;
        let machine = machine(context, vm.guid, self.open, notes.warnings).await?;
        let guardian_keys = guardians::export(context, work, &machine, notes.warnings).await;
        let lacks_tpm_keys = requirements.lacks_tpm_keys;
        Ok(SavedDefinition { files, sets, content, machine, guardian_keys, lacks_tpm_keys })
    }

    /// What a restore can make of a point with these configuration files.
    async fn point_content(
        self,
        files: &[ConfigFile],
        notes: &mut PointNotes<'_>,
    ) -> Result<PointContent, JobError> {
        let source = &self.attempt.context.source;
        let hypervisor = source.hypervisor();

        let is_defined = hypervisor.is_none_or(|hypervisor| {
            files.iter().any(|file| hypervisor.is_definition(Path::new(&file.name)))
        });
        let obstacle = source.definition_obstacle(&self.open.checkpoint).await?;
        let obstacle = obstacle.or_else(|| (!is_defined).then(|| NO_DEFINITION.to_owned()));
        if let Some(why) = &obstacle {
            notes.warn(format!(
                "only the disks of this point can be restored, no VM can be made of it: {why}"
            ));
        }

        Ok(match hypervisor {
            Some(_) => obstacle.map_or(PointContent::Vm, PointContent::Disks),
            None if files.iter().any(|file| file.name == LAYOUT_FILE) => PointContent::Machine,
            None => PointContent::Volumes,
        })
    }
}
