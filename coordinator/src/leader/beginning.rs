//! Determines whether this leader's fabric is new, recovered or lost, and what follows for keys,
//! layout and backups.

use std::time::Duration;

use outrider_control::alarm::{Alarm, Code};
use outrider_control::schedule::crash_check;
use outrider_proto::ids::{JobId, VmKey};
use outrider_state::State;
use outrider_state::jobs::Work;

use super::Leader;

impl Leader {
    /// Storage nodes that hold data of this fabric although the state has never had a layout. The
    /// coordinators have lost the fabric then. New keys or a new layout would prevent the recovery
    /// of the old fabric.
    pub(crate) fn holders_of_lost_data(&self) -> Vec<String> {
        if self.has_begun() {
            return Vec::new();
        }
        // Nodes of older releases report their data only after they have attached.
        let attached = self.with_term(|term| {
            let holding = term.storage.iter().filter(|(_, session)| session.holds_data());
            holding.map(|(name, _)| name.clone()).collect()
        });
        let mut holders: Vec<String> = attached.unwrap_or_default();
        holders.extend(self.objections().into_keys());
        holders
    }

    /// Whether the state has had a layout.
    pub(super) fn has_begun(&self) -> bool {
        let begun =
            |state: &State| !state.storage.layout.pgs.is_empty() || !state.points.is_empty();
        self.member.replica().read(begun)
    }

    /// Whether this leader may create the fabric's first keys. It waits for storage nodes, but not
    /// longer than `look`, because a fabric may be created before its first storage node.
    pub(crate) fn may_begin(&self, look: Duration) -> bool {
        let now = self.member.clock().monotonic();
        let known = self.with_term(|term| (term.began, term.storage.is_empty()));
        known.is_some_and(|(began, alone)| !alone || now.saturating_sub(began) >= look)
            && self.holders_of_lost_data().is_empty()
    }

    /// Whether a job may be leased. A backup writes with the fabric's keys, so it waits until they
    /// are durable on the storage nodes.
    pub(super) fn may_write(&self, job: JobId) -> bool {
        let keys = self.member.replica().read(|state| {
            let job = state.jobs.get(job)?;
            matches!(job.work, Work::Backup { .. }).then(|| state.keys.clone())
        });
        keys.is_none_or(|keys| keys.is_some_and(|keys| self.copies.hold(&keys)))
    }

    /// Why the VM's next run reads everything. For runs that do.
    pub(super) fn why_check(&self, vm: &VmKey) -> &'static str {
        self.member.replica().read(|state| crash_check::why(state, vm))
    }

    /// Adds the alarms about lost, recovered and uncopied states.
    pub(super) fn add_recovery_alarms(&self, alarms: &mut Vec<Alarm>) {
        let holders = self.holders_of_lost_data();
        if !holders.is_empty() {
            // There are enough storage nodes. The layout is missing only because the state is lost.
            alarms.retain(|alarm| alarm.code != Code::NoLayout);
            alarms.push(Alarm::new(
                Code::FabricLost,
                "fabric",
                format!(
                    "this fabric exists: storage {} holds its data, and the coordinators have lost their state",
                    holders.join(", ")
                ),
                "stop the coordinators, and run `outrider coordinator recover --kit FILE --config coordinator.toml` on one of them",
            ));
        }
        self.add_admission_alarms(alarms);
        let (unconfirmed, taken_over) = self.member.replica().read(|state| {
            let at_ms = state.recovery.as_ref().map(|recovery| recovery.at_ms);
            (state.is_unconfirmed(), state.backups.taken_over_ms == at_ms)
        });
        if unconfirmed {
            let what = if taken_over {
                "the storage nodes held a newer or another state than the coordinators, which have taken it over"
            } else {
                "the coordinators were recovered"
            };
            alarms.push(Alarm::new(
                Code::RecoveryUnconfirmed,
                "fabric",
                format!("{what}, and nothing is deleted until an operator has checked the result"),
                "compare `outrider point list` with what you expect, then run `outrider fabric confirm-recovery`",
            ));
        }
        alarms.extend(self.copies.alarm(self.member.clock().unix_millis()));
    }
}
