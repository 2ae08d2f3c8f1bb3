//! Off-site copies that have stopped, and the copies and other protection that a change would end.

use std::collections::BTreeMap;

use outrider_proto::risk::{Risk, UnacceptedRisk};
use outrider_proto::rpc::preview_copy_loss_request::Change;
use outrider_proto::rpc::{self, ProtectionKind};
use outrider_proto::shell::quote;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::view::view;

/// Number of VMs that a warning names.
const MAX_NAMED_VMS: usize = 10;

view! {
    /// Off-site copies that stop, and other protection that VMs lose. Existing copies stay.
    CopyLoss from |loss: rpc::CopyLoss| {
        vms: Vec<StoppedCopy>,
        /// Copy policies whose group is deleted.
        orphaned_policies: Vec<String>,
        protections: Vec<LostProtection>,
    }
}

view! {
    /// One kind of protection, and the VMs that lose it.
    LostProtection from |loss: rpc::LostProtection| {
        /// What ends: `scheduled_backups`, `standby`, `test_restores`, `locks`, `own_keys`,
        /// `objectives` or `hooks`. What is weaker in the new group: `backup_frequency`,
        /// `lock_period` or `consistency`.
        kind: &'static str = wording(loss.kind()).name,
        from_group: String,
        /// The same or another group; empty: none.
        to_group: String,
        vm_count: u64,
        /// The first 200.
        vm_names: Vec<String>,
    }
}

view! {
    /// A VM, and a target to which it is no longer copied.
    StoppedCopy from |copy: rpc::StoppedCopy| {
        vm: String,
        name: String,
        target: String,
    }
}

/// Exactly one change, by names or ids. `POST /groups/preview` is for the settings of groups.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CopyLossRequest {
    pub delete_group: Option<String>,
    pub remove_target: Option<String>,
    pub remove_policy: Option<String>,
    /// The copy policy that gets `group`.
    pub move_policy: Option<String>,
    pub group: String,
    pub forget_vm: Option<String>,
    /// The VM that continues the history of `from`.
    pub inherit_vm: Option<String>,
    pub from: String,
}

#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ConfirmCopyStopRequest {
    /// Names or ids; empty: all VMs that are no longer copied to the target.
    pub vms: Vec<String>,
}

impl From<CopyLossRequest> for rpc::PreviewCopyLossRequest {
    fn from(r: CopyLossRequest) -> Self {
        let (group, from) = (r.group, r.from);
        let changes = [
            r.delete_group.map(Change::DeleteGroup),
            r.remove_target.map(Change::RemoveTarget),
            r.remove_policy.map(Change::RemovePolicy),
            r.move_policy.map(|policy| Change::MovePolicy(rpc::CopyPolicyMove { policy, group })),
            r.forget_vm.map(Change::ForgetVm),
            r.inherit_vm.map(|vm| {
                Change::InheritVm(rpc::InheritVmRequest { vm, from, ..Default::default() })
            }),
        ];
        let mut named = changes.into_iter().flatten();
        Self { change: named.next().filter(|_| named.next().is_none()) }
    }
}

/// The words for one kind of lost protection.
struct LossWording {
    /// In JSON.
    name: &'static str,
    /// It follows "this", and is followed by the VMs.
    effect: &'static str,
    /// The option of `group edit` that gives it back.
    option: &'static str,
}

fn wording(kind: ProtectionKind) -> LossWording {
    let (name, effect, option) = match kind {
        ProtectionKind::Unspecified => ("", "ends a protection of", ""),
        ProtectionKind::ScheduledBackups => {
            ("scheduled_backups", "stops the scheduled backups of", "--every TIME")
        }
        ProtectionKind::Standby => ("standby", "stops the standby updates of", ""),
        ProtectionKind::TestRestores => {
            ("test_restores", "stops the test restores of", "--test-restore-every TIME")
        }
        ProtectionKind::Locks => {
            ("locks", "leaves unlocked the new recovery points of", "--lock-for TIME")
        }
        ProtectionKind::OwnKeys => {
            ("own_keys", "uses the shared encryption keys for new backups of", "--own-keys")
        }
        ProtectionKind::Objectives => ("objectives", "ends a recovery objective of", ""),
        ProtectionKind::Hooks => ("hooks", "stops a backup hook of", ""),
        ProtectionKind::BackupFrequency => {
            ("backup_frequency", "lengthens the time between backups of", "--every TIME")
        }
        ProtectionKind::LockPeriod => {
            ("lock_period", "shortens the locks of new recovery points of", "--lock-for TIME")
        }
        ProtectionKind::Consistency => {
            ("consistency", "lowers the minimum consistency of", "--minimum LEVEL")
        }
    };
    LossWording { name, effect, option }
}

/// Refuses a change that takes protection from VMs as a side effect, unless that is accepted.
/// `losses` are sentences.
///
/// # Errors
/// The risk is not accepted.
pub fn check_losses(losses: &[String], is_accepted: bool) -> Result<(), UnacceptedRisk> {
    let harm = some_of(losses.iter().cloned(), losses.len() as u64, "; ");

    Risk::new(harm, "--reduce-protection").unless(is_accepted || losses.is_empty())
}

/// A sentence for each target and each protection that VMs lose.
#[must_use]
pub fn describe_losses(loss: &rpc::CopyLoss) -> Vec<String> {
    let mut names_by_target: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for vm in &loss.vms {
        names_by_target.entry(&vm.target).or_default().push(&vm.name);
    }

    let stopped_copies = names_by_target.into_iter().map(|(target, names)| {
        let quoted_names = names.iter().map(|name| format!("{name:?}"));
        format!(
            "this stops the off-site copies of {} to target {target:?}; `outrider target policy \
             add` copies another group",
            some_of(quoted_names, names.len() as u64, ", ")
        )
    });
    stopped_copies.chain(loss.protections.iter().map(protection_warning)).collect()
}

/// The first of `count` items.
fn some_of(items: impl Iterator<Item = String>, count: u64, separator: &str) -> String {
    let mut named = Vec::from_iter(items.take(MAX_NAMED_VMS));
    let unnamed_count = count.saturating_sub(named.len() as u64);
    if unnamed_count > 0 {
        named.push(format!("and {unnamed_count} more"));
    }
    named.join(separator)
}

/// Says which VMs lose a protection, and how to keep it.
#[must_use]
pub fn protection_warning(loss: &rpc::LostProtection) -> String {
    let LossWording { effect, option, .. } = wording(loss.kind());
    let names = some_of(loss.vm_names.iter().map(|name| format!("{name:?}")), loss.vm_count, ", ");

    let group = quote(&loss.to_group);
    let remedy = if loss.to_group.is_empty() {
        "`outrider group edit GROUP --vm VM` adds a VM to another group".to_owned()
    } else if loss.kind() == ProtectionKind::Standby {
        format!("continue them with `outrider standby enable {group}`")
    } else if option.is_empty() {
        format!("`outrider group edit {group}` sets it again")
    } else if loss.kind() == ProtectionKind::ScheduledBackups {
        format!("continue them with `outrider group edit {group} {option}`, or resume the group")
    } else {
        format!("`outrider group edit {group} {option}` changes that")
    };
    format!("this {effect} {names}; {remedy}")
}
