//! The recovery points and off-site copies that expire in a state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_api::{ConfirmationPreview, LostPoints};
use outrider_control::schedule::timing::span;
use outrider_proto::ids::{PointId, TargetId, VmKey};
use outrider_state::State;
use outrider_state::offsite::Target;
use outrider_state::retention::policy::{KeepReason, RetentionVerdict};

use super::counted;

const MAX_LISTED_LOSSES: usize = 100;
const MAX_LISTED_TIMES: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// The times of what expires, by its target and the name of its VM. The storage nodes have the
    /// empty name.
    times: BTreeMap<(String, String), Vec<u64>>,
    points: usize,
    copies: usize,
    /// An operator deletes them, and not retention.
    is_deletion: bool,
    /// Points that are kept only until a backup of their VM succeeds again.
    deferred_points: usize,
}

impl Expiry {
    /// What expires of the points and copies that `is_affected` selects.
    pub(super) fn of(
        state: &State,
        is_affected: impl Fn(&VmKey, &PointId) -> bool,
        now_ms: u64,
    ) -> Self {
        let mut expiry = Self::default();

        let affected_points =
            state.points.values().filter(|point| is_affected(&point.vm, &point.id));
        let vms: BTreeSet<&VmKey> = affected_points.map(|point| &point.vm).collect();
        let failed_vms = state.last_run_failed();
        for vm in vms {
            let policy = state.retention_of(vm);
            for (id, verdict) in state.verdicts(vm, &policy, failed_vms.contains(vm), now_ms) {
                let Some(point) = state.points.get(&id).filter(|_| is_affected(vm, &id)) else {
                    continue;
                };
                if verdict == RetentionVerdict::Expire {
                    expiry.points += 1;
                } else if verdict.is_only(&KeepReason::LastRunFailed) {
                    expiry.deferred_points += 1;
                } else {
                    continue;
                }
                expiry.add("", &point.vm_name, point.taken_ms);
            }
        }

        for target in state.offsite.targets.values() {
            expiry.add_copies(state, target, &is_affected);
        }
        expiry
    }

    /// What expires on one target.
    pub(super) fn of_copies(state: &State, target: TargetId) -> Self {
        let mut expiry = Self::default();

        if let Some(target) = state.offsite.targets.get(&target) {
            expiry.add_copies(state, target, |_, _| true);
        }
        expiry
    }

    pub(super) fn by_deletion<'p>(state: &State, ids: impl Iterator<Item = &'p PointId>) -> Self {
        let mut expiry = Self { is_deletion: true, ..Self::default() };

        for point in ids.filter_map(|id| state.points.get(id)) {
            expiry.points += 1;
            expiry.add("", &point.vm_name, point.taken_ms);
        }
        expiry
    }

    pub(super) fn by_copy_deletion(target: &Target, ids: &[PointId]) -> Self {
        let mut expiry = Self { is_deletion: true, ..Self::default() };

        for (_, _, copy) in ids.iter().flat_map(|id| target.copies_of(*id)) {
            expiry.copies += 1;
            expiry.add(&target.settings.name, &copy.vm_name, copy.taken_ms);
        }
        expiry
    }

    fn add_copies(
        &mut self,
        state: &State,
        target: &Target,
        is_affected: impl Fn(&VmKey, &PointId) -> bool,
    ) {
        for repository in target.repositories.values() {
            for id in state.expired_copies(target, repository, |_| true) {
                if let Some(copy) = repository.copies.get(&id)
                    && is_affected(&copy.vm, &id)
                {
                    self.copies += 1;
                    self.add(&target.settings.name, &copy.vm_name, copy.taken_ms);
                }
            }
        }
    }

    fn add(&mut self, target: &str, vm_name: &str, taken_ms: u64) {
        self.times.entry((target.to_owned(), vm_name.to_owned())).or_default().push(taken_ms);
    }

    /// The preview of an action that has this `effect`, and lets these points and copies expire.
    pub(super) fn preview(
        self,
        effect: String,
        name_to_type: &str,
        delete_delay: Duration,
    ) -> ConfirmationPreview {
        let mut effects = vec![effect];
        let mut undo = vec!["This cannot be undone.".to_owned()];
        if self.times.is_empty() {
            effects.push("No recovery point and no off-site copy expires now.".to_owned());
            undo.push("To keep a recovery point for longer, hold it on the page of its VM.".into());
            return ConfirmationPreview { effects, undo: undo.join(" "), ..Default::default() };
        }

        let points = |count| counted(count, "recovery point", "recovery points");
        let cause = if self.is_deletion { "This" } else { "Retention" };
        if self.points > 0 {
            effects.push(format!("{cause} deletes {} now.", points(self.points)));
        }
        if self.deferred_points > 0 {
            let deferred = points(self.deferred_points);
            effects.push(format!("Retention deletes {deferred} after the next successful backup."));
        }
        if self.points + self.deferred_points > 0 && !delete_delay.is_zero() {
            let delay = span(u64::try_from(delete_delay.as_millis()).unwrap_or(u64::MAX));
            undo = vec![format!(
                "A deleted recovery point can be undeleted for {delay}. After that it is gone."
            )];
        }
        if self.copies > 0 {
            let copies = counted(self.copies, "off-site copy", "off-site copies");
            effects.push(format!("{cause} deletes {copies}, once no lock prevents that."));
            undo.push("Off-site copies cannot be undeleted.".to_owned());
        }

        let losses = self.times.into_iter().map(|((target, vm_name), mut times)| {
            let count = times.len();
            times.sort_unstable_by_key(|time| std::cmp::Reverse(*time));
            times.truncate(MAX_LISTED_TIMES);
            LostPoints { vm_name, target, count, taken_unix_ms: times }
        });
        ConfirmationPreview {
            effects,
            losses: losses.take(MAX_LISTED_LOSSES).collect(),
            undo: undo.join(" "),
            name_to_type: name_to_type.to_owned(),
            ..ConfirmationPreview::default()
        }
    }
}
