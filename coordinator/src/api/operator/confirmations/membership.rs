//! The actions that are edits of a group. The preview of that edit states their facts.

use outrider_api::{ConfirmationPreview, ConfirmationRequest};
use outrider_settings::group::GroupSettings;
use outrider_settings::policy::PolicyChanges;
use outrider_state::State;
use outrider_state::points::Point;
use serde_json::json;

use super::{PreviewResult, decided, described, find_vm};
use crate::api::operator::OperatorService;

impl OperatorService {
    pub(super) fn preview_departure(
        &self,
        state: &State,
        request: &ConfirmationRequest,
    ) -> PreviewResult {
        let (_, name) = find_vm(state, &request.vm)?;
        let edit = self.preview_group(GroupSettings {
            group: self.visible_group(&request.group)?.to_string(),
            remove_vms: vec![request.vm.clone()],
            ..GroupSettings::default()
        })?;

        let effects = vec![format!(
            "VM {name:?} is no longer a member of group {:?}. Unless another group has it, it gets \
             no more scheduled backups, and no alarm reports that.",
            edit.group.group.name
        )];
        Ok(ConfirmationPreview {
            copy_loss: edit.copy_loss.unwrap_or_default(),
            ..described(effects, "To protect the VM again, add it to a group.")
        })
    }

    pub(super) fn preview_incomplete_backups(
        &self,
        state: &State,
        request: &ConfirmationRequest,
    ) -> PreviewResult {
        let (key, name) = find_vm(state, &request.vm)?;
        let mut effects = vec![format!(
            "VM {name:?} counts as protected even if its backups lack disks, or restore as disks \
             only. What they lack cannot be restored."
        )];
        for disk in state.latest(&key).map(Point::missing_disks).unwrap_or_default() {
            let lack =
                format!("Its newest recovery point lacks disk {} ({}).", disk.slot, disk.path);
            effects.push(outrider_control::job_messages::with_disk_names(&lack));
        }
        let preview =
            described(effects, "You can change this again in the backup options of the VM.");

        let group = match (request.group.as_str(), state.group_of(&key)) {
            ("", Some((id, _))) => id.to_string(),
            // No call carries this out for a VM without a group.
            ("", None) => return decided("no group", name, &json!({}), preview),
            (group, _) => group.to_owned(),
        };
        self.preview_group(GroupSettings {
            group,
            only_for: request.vm.clone(),
            policy: PolicyChanges { accept_incomplete: Some(true), ..PolicyChanges::default() },
            ..GroupSettings::default()
        })?;
        Ok(preview)
    }
}
