//! Says what the actions that alarms propose would do, before an operator confirms them.
//!
//! The call that carries an action out runs its preview again, which states the facts for both.

mod approval;
mod expiry;
mod membership;

use std::collections::BTreeSet;
use std::time::Duration;

use expiry::Expiry;
use outrider_api as api;
use outrider_api::{ConfirmationPreview, ConfirmationRequest, ConfirmedAction};
use outrider_process::config::ByteSize;
use outrider_proto::ids::{PointId, VmKey};
use outrider_state::State;
use outrider_state::retention::{RetentionChange, moment};
use outrider_state::storage::StorageState;
use serde_json::{Value, json};
use tonic::Status;

use super::inventory::vm_settings;
use super::refusals::named;
use super::{OperatorService, names, retention};
use crate::access::wording;
use crate::api::facts;

/// What an operator types to confirm an action that concerns the whole fabric.
const FABRIC_CONFIRMATION: &str = "delete";
/// The subject of the facts of such an action.
const FABRIC: &str = "Outrider";
const MAX_NAMED_VMS: usize = 20;

type PreviewResult = Result<ConfirmationPreview, Status>;

impl OperatorService {
    /// Changes nothing. Fails if the action's objects are unknown.
    pub fn preview_confirmation(&self, request: &ConfirmationRequest) -> PreviewResult {
        let state = &self.read(State::clone);
        let ConfirmationRequest { group, vm, .. } = request;

        match request.action {
            ConfirmedAction::AcceptRetention => self.preview_acceptance(state, group, vm),
            ConfirmedAction::ReleasePoints => self.preview_release(state, &request.point_ids),
            ConfirmedAction::InheritHistory => self.preview_heir(state, request),
            ConfirmedAction::SettleCleanup => settlement(state, vm),
            ConfirmedAction::ConfirmGuardians => guardians(state, vm),
            ConfirmedAction::ConfirmClock => self.preview_clock(state),
            ConfirmedAction::ConfirmRecovery => self.preview_recovery(state),
            ConfirmedAction::ConfirmGarbageCollection => garbage_collection(&self.gc_status()),
            ConfirmedAction::AcceptEmptyNode => empty_node(state, &request.node),
            ConfirmedAction::ConfirmCopyStop => {
                let vms = if vm.is_empty() { &[] } else { std::slice::from_ref(vm) };
                self.preview_copy_stop(&request.target, vms)
            }
            ConfirmedAction::LeaveGroup => self.preview_departure(state, request),
            ConfirmedAction::AcceptIncomplete => self.preview_incomplete_backups(state, request),
            ConfirmedAction::ApproveRequest => self.preview_approval(state, &request.request),
        }
    }

    /// Stops a call that confirms a preview, unless `preview` still shows the same.
    pub(super) fn as_previewed<T>(
        &self,
        preview: impl FnOnce(&State) -> Result<T, Status>,
    ) -> Result<(), Status> {
        if facts::are_wanted() {
            preview(&self.read(State::clone))?;
        }
        Ok(())
    }

    fn delete_delay(&self) -> Duration {
        self.leader.settings().retention.delete_delay
    }

    fn approval_notice(&self) -> Option<String> {
        let notice = "It is done only when two operators have asked for it.";

        self.leader.settings().retention.needs_approval().then(|| notice.to_owned())
    }

    fn with_expiry(
        &self,
        after: &State,
        is_affected: impl Fn(&VmKey, &PointId) -> bool,
        effect: String,
        name_to_type: &str,
    ) -> ConfirmationPreview {
        Expiry::of(after, is_affected, self.now()).preview(
            effect,
            name_to_type,
            self.delete_delay(),
        )
    }

    pub(super) fn preview_acceptance(&self, state: &State, group: &str, vm: &str) -> PreviewResult {
        let (group, vms) = retention::unaccepted_vms(state, group, vm)?;
        let affected_vms = BTreeSet::from_iter(vms.iter().cloned());
        let after = self.check(&RetentionChange::AcceptPolicy { group, vms })?;

        let name = state.groups.get(&group).map_or("", |group| &group.name);
        let count = counted(affected_vms.len(), "VM", "VMs");
        let effect = format!(
            "The retention policy of group {name:?} also applies to the earlier recovery points \
             of {count}."
        );
        let mut preview = self.with_expiry(&after, |vm, _| affected_vms.contains(vm), effect, name);
        preview.effects.extend(self.approval_notice().filter(|_| !affected_vms.is_empty()));

        let vm_names = affected_vms.iter().map(|vm| wording::names::of_id(state, &vm.to_string()));
        let facts = json!({
            "retention": retention::rule_of(state, group).to_string(),
            "vms": Vec::from_iter(vm_names),
        });
        decided(&format!("acceptance for {group}"), name, &facts, preview)
    }

    pub(super) fn preview_release(&self, state: &State, point_ids: &[String]) -> PreviewResult {
        let ids = point_ids.iter().map(|id| names::point_id(state, id).map_err(named));
        let points = ids.collect::<Result<Vec<_>, _>>()?;
        let Some(first) = points.first().and_then(|id| state.points.get(id)) else {
            return Err(Status::invalid_argument("name a recovery point that is not deleted"));
        };
        let after = self.check(&RetentionChange::Release { points: points.clone() })?;

        let others = match points.len() - 1 {
            0 => String::new(),
            count => format!(" and on {count} more"),
        };
        let effect = format!(
            "The hold on the recovery point of VM {:?} from {}{others} ends. The retention policy \
             then decides how long it is kept.",
            first.vm_name,
            moment(first.taken_ms)
        );
        let mut preview =
            self.with_expiry(&after, |_, id| points.contains(id), effect, &first.vm_name);
        if preview.losses.is_empty() {
            "You can hold it again, until it expires.".clone_into(&mut preview.undo);
        }

        // A colleague may have held a point again, for another reason.
        let holds = points.iter().filter_map(|id| state.retention.holds.get(id));
        let facts = json!({
            "released_points": BTreeSet::from_iter(points.iter().map(ToString::to_string)),
            "holds": BTreeSet::from_iter(holds.map(|hold| format!("{}: {}", hold.by, hold.why))),
        });
        decided("release", &first.vm_name, &facts, preview)
    }

    fn preview_heir(&self, state: &State, request: &ConfirmationRequest) -> PreviewResult {
        let api::InheritedHistory { inheritance: heir, effect, copy_loss } =
            self.decide_inheritance(state, &request.vm, &request.from)?;
        let former = names::former_vm(state, &request.from).map_err(named)?;
        let former_name = state.vms.get(&former).map_or(&request.from, |vm| &vm.name);

        let points = counted(heir.points, "recovery point", "recovery points");
        let mut effects = vec![format!(
            "VM {:?} continues the history and the settings of the former VM {former_name:?}, and \
             then has {points}.",
            heir.name
        )];
        if heir.kept_points + heir.kept_copies > 0 {
            effects.push(format!(
                "The inherited points and off-site copies are kept until you accept the retention \
                 policy for them. That policy would delete {}.",
                counted(effect.former_policy.unwrap_or(0), "recovery point", "recovery points")
            ));
        }
        Ok(ConfirmationPreview {
            copy_loss: copy_loss.unwrap_or_default(),
            ..described(effects, "This cannot be undone: the two histories become one.")
        })
    }

    pub(super) fn preview_clock(&self, state: &State) -> PreviewResult {
        let now_ms = self.now();
        let points = Vec::from_iter(state.date_conflicts(now_ms).future.into_keys());
        let effect = format!(
            "You confirm that it is {} now. Outrider stops trusting the dates of {} from the \
             future, and retention resumes.",
            moment(now_ms),
            counted(points.len(), "recovery point", "recovery points")
        );
        let facts = json!({ "misdated_points": points.len() });

        let after = self.check(&RetentionChange::MarkMisdated { points })?;
        let preview = self.with_expiry(&after, |_, _| true, effect, FABRIC_CONFIRMATION);
        decided("clock", FABRIC, &facts, preview)
    }

    pub(super) fn preview_recovery(&self, state: &State) -> PreviewResult {
        let effect = format!(
            "You confirm that the catalogue is complete with {} and {}. Retention and garbage \
             collection resume.",
            counted(state.points.len(), "recovery point", "recovery points"),
            counted(state.groups.len(), "group", "groups")
        );
        let preview = self.with_expiry(state, |_, _| true, effect, FABRIC_CONFIRMATION);

        // Each backup changes the number of points.
        let groups = BTreeSet::from_iter(state.groups.values().map(|group| &group.name));
        let facts = json!({ "unconfirmed": state.is_unconfirmed(), "groups": groups });
        decided("recovery", FABRIC, &facts, preview)
    }

    pub(super) fn preview_copy_stop(&self, target: &str, vms: &[String]) -> PreviewResult {
        let (stopped, _) = self.stops_to_confirm(target, vms)?;
        let Some(first) = stopped.first() else {
            return Err(Status::failed_precondition(format!(
                "no stopped copies to target {target:?} wait for a confirmation"
            )));
        };
        facts::decide(|facts| {
            let topic = facts.topic(&format!("stop of copies to {}", first.target_name));
            for copy in &stopped {
                topic.add(&format!("{}/{}", copy.target, copy.vm), &copy.vm_name, &());
            }
        })?;

        let mut names = Vec::from_iter(stopped.iter().map(|copy| copy.vm_name.clone()));
        if names.len() > MAX_NAMED_VMS {
            let others = names.split_off(MAX_NAMED_VMS);
            names.push(format!("and {} more", others.len()));
        }
        let mut effects = vec![
            format!(
                "New backups of these VMs get no copy on target {:?}: {}.",
                first.target_name,
                names.join(", ")
            ),
            "The alarm about that ends. This deletes no existing copy.".to_owned(),
        ];
        effects.extend(self.approval_notice());
        Ok(described(effects, "To copy them again, give their group a copy policy."))
    }
}

pub(super) fn settlement(state: &State, vm: &str) -> PreviewResult {
    let (key, name) = find_vm(state, vm)?;
    let effects = vec![
        format!("Outrider stops reporting that the deleted VM {name:?} may have left files."),
        "Nothing is deleted: its recovery points stay, and so do any disks and checkpoint files on \
         its volume. Remove those files yourself."
            .to_owned(),
    ];
    let preview = described(effects, "This cannot be undone: the alarm does not return.");

    let tasks = state.cleanup_tasks.values().filter(|task| task.vm == key && !task.is_open());
    let is_deleted = state.vms.get(&key).is_some_and(|vm| vm.gone_since_ms.is_some());
    let facts = json!({ "is_deleted": is_deleted, "cleanup_tasks": tasks.count() });
    decided(&format!("cleanup of {key}"), name, &facts, preview)
}

pub(super) fn guardians(state: &State, vm: &str) -> PreviewResult {
    vm_settings::confirmation(state, vm, true)?;

    let (key, name) = find_vm(state, vm)?;
    let effects = vec![
        format!(
            "You confirm that the guardian certificates of VM {name:?} are stored outside its \
             hosts, with their private keys. The alarm ends for all VMs with these guardians."
        ),
        "Outrider does not check that. Without the keys, a VM that is restored on another host \
         does not start."
            .to_owned(),
    ];
    let undo = "You can withdraw this with `outrider vm confirm-guardians --withdraw`.";

    let facts =
        json!({ "guardians": state.guardians.vms.get(&key).map(|report| &report.guardians) });
    decided(&format!("guardians of {key}"), name, &facts, described(effects, undo))
}

pub(super) fn garbage_collection(status: &api::GarbageCollection) -> PreviewResult {
    let bytes = status.nodes.iter().map(|node| node.reclaimable_bytes).sum();
    let mut effects = vec![format!(
        "The storage nodes erase about {} that no recovery point in the catalogue uses.",
        ByteSize(bytes)
    )];
    if !status.reason.is_empty() {
        effects.push(format!("Outrider asks because {}.", status.reason));
    }
    effects.push("If you miss a recovery point, do not confirm.".to_owned());

    let preview = ConfirmationPreview {
        name_to_type: FABRIC_CONFIRMATION.to_owned(),
        ..described(effects, "This cannot be undone: erased data is gone.")
    };
    let facts = json!({ "state": status.state, "reason": status.reason });
    decided("garbage collection", FABRIC, &facts, preview)
}

pub(super) fn empty_node(state: &State, node: &str) -> PreviewResult {
    let storage = &state.storage;
    if !storage.nodes.contains_key(node) {
        return Err(Status::not_found(format!(
            "no storage node {node:?} is known; `outrider storage list` shows them"
        )));
    }

    let lost_percent = sole_replica_share(storage, node);
    let consequence = match lost_percent {
        0 if storage.layout.min_durable > 1 => {
            "It fetches its share from the other replicas. Recovery points become damaged only if \
             those have lost the data, too."
                .to_owned()
        }
        0 => "It fetches its share from the other replicas. Recovery points whose data had not \
              reached them yet become damaged."
            .to_owned(),
        percent => format!(
            "No other storage node has {percent}% of the backup data. Expect to lose all recovery \
             points on the storage nodes: {} in all. Off-site copies stay.",
            state.points.len()
        ),
    };
    let effects = vec![
        format!("Storage node {node} gives up its old disk, and continues with an empty folder."),
        consequence,
        "If the disk is only not mounted, mount it instead.".to_owned(),
    ];
    let preview = ConfirmationPreview {
        name_to_type: node.to_owned(),
        ..described(effects, "This cannot be undone.")
    };

    let facts = json!({ "awaits_disk": storage.awaits_disk(node), "lost_percent": lost_percent });
    decided(&format!("empty disk of {node}"), node, &facts, preview)
}

/// The percentage of the placement groups of which no other node with a disk has a replica.
fn sole_replica_share(storage: &StorageState, node: &str) -> usize {
    let layout = &storage.layout;
    let is_lost = |replicas: &&Vec<u16>| {
        let mut holders = replicas.iter().filter_map(|place| layout.nodes.get(usize::from(*place)));
        holders.clone().any(|holder| holder == node)
            && holders.all(|holder| holder == node || storage.awaits_disk(holder))
    };
    (100 * layout.pgs.iter().filter(is_lost).count()).div_ceil(layout.pgs.len().max(1))
}

/// States the facts of an action, with the losses that its preview lists.
fn decided(topic: &str, name: &str, action: &Value, preview: ConfirmationPreview) -> PreviewResult {
    facts::decide(|facts| {
        let topic = facts.topic(topic).add("", name, action);

        for api::LostPoints { vm_name, target, count, taken_unix_ms } in &preview.losses {
            let place = if target.is_empty() { String::new() } else { format!(" ({target})") };
            let loss = json!({ "lost_points": count, "lost_unix_ms": taken_unix_ms.first() });
            topic.add(&format!("{target}/{vm_name}"), &format!("{vm_name}{place}"), &loss);
        }
    })?;
    Ok(preview)
}

fn find_vm<'s>(state: &'s State, wanted: &'s str) -> Result<(VmKey, &'s str), Status> {
    let key = names::vm(state, wanted).map_err(named)?;
    let name = state.vms.get(&key).map_or(wanted, |vm| &vm.name);
    Ok((key, name))
}

/// A preview without a list of recovery points.
fn described(effects: Vec<String>, undo: &str) -> ConfirmationPreview {
    ConfirmationPreview { effects, undo: undo.to_owned(), ..ConfirmationPreview::default() }
}

fn counted(count: impl std::fmt::Display, singular: &str, plural: &str) -> String {
    let count = format!("{count}");
    format!("{count} {}", if count == "1" { singular } else { plural })
}
