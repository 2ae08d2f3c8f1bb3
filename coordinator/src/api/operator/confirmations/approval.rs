//! What a request that waits for a second operator would do now.

use std::collections::BTreeSet;

use outrider_api::ConfirmationPreview;
use outrider_proto::ids::VmKey;
use outrider_state::offsite::TargetChange;
use outrider_state::retention::{RetentionChange, moment};
use outrider_state::storage::desired_layout::LayoutChange;
use outrider_state::{Change, Command, Outcome, State};
use serde_json::json;

use super::expiry::Expiry;
use super::{FABRIC_CONFIRMATION, PreviewResult, decided, described};
use crate::api::operator::OperatorService;
use crate::api::operator::findings::decisions::concerned_vms;
use crate::api::operator::targets::losses;
use crate::api::refused;

impl OperatorService {
    pub(in crate::api::operator) fn preview_approval(
        &self,
        state: &State,
        id: &str,
    ) -> PreviewResult {
        let waiting = self.waiting_request(state, id)?;
        let change = self.approvable_change(state, &waiting)?;
        let mut after = state.clone();
        let outcome = after.apply(Command { at_ms: self.now(), change: change.clone() });
        if let Outcome::Refused(refusal) = outcome {
            return Err(refused(&refusal));
        }

        let request = &waiting.request;
        let effect = format!(
            "This is done as soon as you approve it: {}. {} asked for it at {}.",
            waiting.description(),
            request.by,
            moment(request.at_ms)
        );
        let mut preview = match self.expiry_by(&change, state, &after) {
            Some(expiry) => expiry.preview(effect, FABRIC_CONFIRMATION, self.delete_delay()),
            None => without_expiry(effect, &change),
        };
        preview.copy_loss = losses::between(state, &after);

        let topic = format!("approval of {}", waiting.id());
        let facts = json!({ "losses": outrider_api::describe_losses(&preview.copy_loss) });
        decided(&topic, waiting.description(), &facts, preview)
    }

    /// `None` for a change that has no effect on retention.
    fn expiry_by(&self, change: &Change, before: &State, after: &State) -> Option<Expiry> {
        let members = |group| after.with_logs(after.members(group));
        let vms = match change {
            Change::Retention(change) => match &**change {
                RetentionChange::Delete { points, .. } => {
                    return Some(Expiry::by_deletion(before, points.iter().map(|(id, _)| id)));
                }
                RetentionChange::SetRule { group, .. } => members(*group),
                RetentionChange::AcceptPolicy { vms, .. } => vms.clone(),
                _ => return None,
            },
            Change::ClearUnusualChange { vm, .. } | Change::AcceptUnassessed { vm, .. } => {
                vec![vm.clone()]
            }
            Change::Findings(change) => concerned_vms(before, change).into_iter().collect(),
            Change::Offsite(offsite) => match &offsite.change {
                TargetChange::DeleteCopies { points } => {
                    let target = before.offsite.targets.get(&offsite.target)?;
                    return Some(Expiry::by_copy_deletion(target, points));
                }
                TargetChange::Set { .. } | TargetChange::SetPolicy { .. } => {
                    return Some(Expiry::of_copies(after, offsite.target));
                }
                _ => return None,
            },
            _ => return None,
        };

        let vms: BTreeSet<VmKey> = vms.into_iter().collect();
        Some(Expiry::of(after, |vm, _| vms.contains(vm), self.now()))
    }
}

fn without_expiry(effect: String, change: &Change) -> ConfirmationPreview {
    let name_to_type = match change {
        Change::Offsite(_) => {
            return described(vec![effect], "This deletes nothing on the target.");
        }
        Change::Layout(change) => match &**change {
            LayoutChange::Remove { node, .. } => node,
            _ => FABRIC_CONFIRMATION,
        },
        _ => FABRIC_CONFIRMATION,
    };

    ConfirmationPreview {
        name_to_type: name_to_type.to_owned(),
        ..described(vec![effect], "This cannot be undone: the data that it gives up is gone.")
    }
}
