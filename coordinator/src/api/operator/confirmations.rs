//! Says what the actions that alarms propose would do, before an operator confirms them.

mod expiry;

use std::collections::BTreeSet;

use expiry::Expiry;
use outrider_api as api;
use outrider_api::{ConfirmationPreview, ConfirmationRequest, ConfirmedAction};
use outrider_process::config::ByteSize;
use outrider_proto::ids::{PointId, VmKey};
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::retention::{RetentionChange, moment};
use outrider_state::storage::StorageState;
use tonic::Status;

use super::inventory::vm_settings;
use super::refusals::named;
use super::{OperatorService, names, retention};

/// What an operator types to confirm an action that concerns the whole fabric.
const FABRIC_CONFIRMATION: &str = "delete";
const MAX_NAMED_VMS: usize = 20;

type PreviewResult = Result<ConfirmationPreview, Status>;

impl OperatorService {
    /// Changes nothing. Fails if the action's objects are unknown.
    pub fn preview_confirmation(&self, request: &ConfirmationRequest) -> PreviewResult {
        let state = &self.read(State::clone);
        match request.action {
            ConfirmedAction::AcceptRetention => self.preview_acceptance(state, request),
            ConfirmedAction::ReleasePoints => self.preview_release(state, &request.point_ids),
            ConfirmedAction::InheritHistory => self.preview_heir(state, request),
            ConfirmedAction::SettleCleanup => settlement(state, &request.vm),
            ConfirmedAction::ConfirmGuardians => guardians(state, &request.vm),
            ConfirmedAction::ConfirmClock => self.preview_clock(state),
            ConfirmedAction::ConfirmRecovery => Ok(self.preview_recovery(state)),
            ConfirmedAction::ConfirmGarbageCollection => {
                Ok(garbage_collection(&self.leader.gc_status()))
            }
            ConfirmedAction::AcceptEmptyNode => empty_node(state, &request.node),
            ConfirmedAction::ConfirmCopyStop => self.preview_copy_stop(request),
            ConfirmedAction::LeaveGroup => departure(state, request),
            ConfirmedAction::AcceptIncomplete => incomplete_backups(state, &request.vm),
        }
    }

    fn with_expiry(
        &self,
        after: &State,
        is_affected: impl Fn(&VmKey, &PointId) -> bool,
        effect: String,
        name_to_type: &str,
    ) -> ConfirmationPreview {
        let delete_delay = self.leader.settings().retention.delete_delay;
        Expiry::of(after, is_affected, self.now()).preview(effect, name_to_type, delete_delay)
    }

    fn preview_acceptance(&self, state: &State, request: &ConfirmationRequest) -> PreviewResult {
        let (group, vms) = retention::unaccepted_vms(state, &request.group, &request.vm)?;
        let affected_vms = BTreeSet::from_iter(vms.iter().cloned());
        let after = self.check(&RetentionChange::AcceptPolicy { group, vms })?;

        let name = state.groups.get(&group).map_or("", |group| &group.name);
        let count = counted(affected_vms.len(), "VM", "VMs");
        let effect = format!(
            "The retention policy of group {name:?} also applies to the earlier recovery points \
             of {count}."
        );
        Ok(self.with_expiry(&after, |vm, _| affected_vms.contains(vm), effect, name))
    }

    fn preview_release(&self, state: &State, point_ids: &[String]) -> PreviewResult {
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
        Ok(preview)
    }

    fn preview_heir(&self, state: &State, request: &ConfirmationRequest) -> PreviewResult {
        let inherit = api::InheritRequest { from: request.from.clone(), reduce_protection: false };
        let api::InheritancePreview { inheritance: heir, former_policy } =
            self.preview_inheritance(&request.vm, &inherit)?;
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
                counted(former_policy, "recovery point", "recovery points")
            ));
        }
        Ok(described(effects, "This cannot be undone: the two histories become one."))
    }

    fn preview_clock(&self, state: &State) -> PreviewResult {
        let now_ms = self.now();
        let points = Vec::from_iter(state.date_conflicts(now_ms).future.into_keys());
        let effect = format!(
            "You confirm that it is {} now. Outrider stops trusting the dates of {} from the \
             future, and retention resumes.",
            moment(now_ms),
            counted(points.len(), "recovery point", "recovery points")
        );
        let after = self.check(&RetentionChange::MarkMisdated { points })?;
        Ok(self.with_expiry(&after, |_, _| true, effect, FABRIC_CONFIRMATION))
    }

    fn preview_recovery(&self, state: &State) -> ConfirmationPreview {
        let effect = format!(
            "You confirm that the catalogue is complete with {} and {}. Retention and garbage \
             collection resume.",
            counted(state.points.len(), "recovery point", "recovery points"),
            counted(state.groups.len(), "group", "groups")
        );
        self.with_expiry(state, |_, _| true, effect, FABRIC_CONFIRMATION)
    }

    fn preview_copy_stop(&self, request: &ConfirmationRequest) -> PreviewResult {
        let vms = if request.vm.is_empty() { Vec::new() } else { vec![request.vm.clone()] };
        let (stopped, _) = self.stops_to_confirm(&request.target, &vms)?;
        let Some(first) = stopped.first() else {
            return Err(Status::failed_precondition(format!(
                "no stopped copies to target {:?} wait for a confirmation",
                request.target
            )));
        };

        let mut names = Vec::from_iter(stopped.iter().map(|copy| copy.vm_name.clone()));
        if names.len() > MAX_NAMED_VMS {
            let others = names.split_off(MAX_NAMED_VMS);
            names.push(format!("and {} more", others.len()));
        }
        let effects = vec![
            format!(
                "New backups of these VMs get no copy on target {:?}: {}.",
                first.target_name,
                names.join(", ")
            ),
            "The alarm about that ends. This deletes no existing copy.".to_owned(),
        ];
        Ok(described(effects, "To copy them again, give their group a copy policy."))
    }
}

fn settlement(state: &State, vm: &str) -> PreviewResult {
    let (_, name) = find_vm(state, vm)?;
    let effects = vec![
        format!("Outrider stops reporting that the deleted VM {name:?} may have left files."),
        "Nothing is deleted: its recovery points stay, and so do any disks and checkpoint files on \
         its volume. Remove those files yourself."
            .to_owned(),
    ];
    Ok(described(effects, "This cannot be undone: the alarm does not return."))
}

fn guardians(state: &State, vm: &str) -> PreviewResult {
    vm_settings::confirmation(state, vm, true)?;

    let (_, name) = find_vm(state, vm)?;
    let effects = vec![
        format!(
            "You confirm that the guardian certificates of VM {name:?} are stored outside its \
             hosts, with their private keys. The alarm ends for all VMs with these guardians."
        ),
        "Outrider does not check that. Without the keys, a VM that is restored on another host \
         does not start."
            .to_owned(),
    ];
    Ok(described(effects, "You can withdraw this with `outrider vm confirm-guardians --withdraw`."))
}

fn garbage_collection(status: &api::GarbageCollection) -> ConfirmationPreview {
    let bytes = status.nodes.iter().map(|node| node.reclaimable_bytes).sum();
    let mut effects = vec![format!(
        "The storage nodes erase about {} that no recovery point in the catalogue uses.",
        ByteSize(bytes)
    )];
    if !status.reason.is_empty() {
        effects.push(format!("Outrider asks because {}.", status.reason));
    }
    effects.push("If you miss a recovery point, do not confirm.".to_owned());

    ConfirmationPreview {
        name_to_type: FABRIC_CONFIRMATION.to_owned(),
        ..described(effects, "This cannot be undone: erased data is gone.")
    }
}

fn empty_node(state: &State, node: &str) -> PreviewResult {
    let storage = &state.storage;
    if !storage.nodes.contains_key(node) {
        return Err(Status::not_found(format!(
            "no storage node {node:?} is known; `outrider storage list` shows them"
        )));
    }

    let consequence = match sole_replica_share(storage, node) {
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
    Ok(ConfirmationPreview {
        name_to_type: node.to_owned(),
        ..described(effects, "This cannot be undone.")
    })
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

fn departure(state: &State, request: &ConfirmationRequest) -> PreviewResult {
    let (_, name) = find_vm(state, &request.vm)?;
    let group = names::group(state, &request.group).map_err(named)?;
    let group_name = state.groups.get(&group).map_or("", |group| &group.name);
    let effects = vec![format!(
        "VM {name:?} is no longer a member of group {group_name:?}. Unless another group has it, \
         it gets no more scheduled backups, and no alarm reports that."
    )];
    Ok(described(effects, "To protect the VM again, add it to a group."))
}

fn incomplete_backups(state: &State, vm: &str) -> PreviewResult {
    let (key, name) = find_vm(state, vm)?;
    let mut effects = vec![format!(
        "VM {name:?} counts as protected even if its backups lack disks, or restore as disks only. \
         What they lack cannot be restored."
    )];
    for disk in state.latest(&key).map(Point::missing_disks).unwrap_or_default() {
        let lack = format!("Its newest recovery point lacks disk {} ({}).", disk.slot, disk.path);
        effects.push(outrider_control::job_messages::with_disk_names(&lack));
    }
    Ok(described(effects, "You can change this again in the backup options of the VM."))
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
