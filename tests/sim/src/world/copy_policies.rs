//! Whether the bucket holds what the operator's copy policies ask for, and loses only what they give up.
//!
//! This reads the settings of groups and policies, and which points and copies exist. It never reads
//! a queue, nor which policies the product has recorded for a copy.

mod ledger;
mod rules;

use std::collections::BTreeSet;

use outrider_api as api;
use outrider_proto::ids::{PointId, VmKey};
use outrider_state::State;

pub(super) use self::ledger::CopyLedger;
use self::rules::Policy;
use super::World;

const COPIED: &str = "what a copy policy asks for is on its target, or an alarm says otherwise";
const STOPPED: &str = "a VM that is no longer copied raises an alarm";
const ORPHANED: &str = "a copy policy without a group raises an alarm";
const EXPIRY: &str = "off-site copies expire only by their policy";
const DETACHED: &str = "a copy that was found or detached does not expire";

/// The alarms which say that a target lacks copies.
const BACKLOG_ALARMS: [&str; 4] = ["target-failing", "copy-late", "copy-missed", "copy-damaged"];

type Violation = (&'static str, String);

impl World {
    /// Judges the copies that a leader has told a storage node to remove.
    pub(super) fn check_expiry(&self, expired: &[String]) {
        for id in expired.iter().flat_map(|id| id.parse()) {
            let (label, is_held) = (self.claims.label(id), self.claims.is_held(id));
            let ledger = self.claims.copies.lock();
            if ledger.deleted.contains(&id) {
                continue;
            }
            let text = format!("the off-site copy of {label} expires");
            self.recorder.tell(text.clone());
            self.recorder.reach("an off-site copy expired");
            if is_held && self.network.is_healthy() || self.images.has_noted_hold(id) {
                self.recorder.fail("a hold lasts until it is released", text);
            } else if !ledger.given_up.contains(&id) {
                let is_detached = ledger.detached.contains(&id);
                self.recorder.fail(if is_detached { DETACHED } else { EXPIRY }, text);
            }
        }
    }

    /// A copy that a fault has destroyed may be made anew, by any policy.
    pub(super) fn forget_destroyed_copies(&self) {
        if !self.claims.copies.lock().detached.is_empty() {
            let stored = self.bucket.points();
            self.claims.copies.lock().detached.retain(|id| stored.contains(id));
        }
    }

    /// What the healed fabric neither copies nor reports yet.
    pub(super) async fn unmet_copy_policy(&self, state: &State) -> Option<Violation> {
        let status = self.ask(async move |it| it.fabric_status().await).await;
        let listed = self.listed_points(false).await;
        let (Ok(status), Ok(listed)) = (status, listed) else {
            return Some((COPIED, "the leader does not answer".to_owned()));
        };
        let alarms = status.alarm_list;
        let is_behind = alarms.iter().any(|alarm| BACKLOG_ALARMS.contains(&alarm.code.as_str()));
        let uncopied = self.uncopied(state, &listed).filter(|_| !is_behind);
        let uncopied = uncopied.map(|id| (COPIED, format!("{} is not", self.claims.label(id))));
        uncopied.or_else(|| self.unreported(state, &alarms))
    }

    fn uncopied(&self, state: &State, shown: &[api::RecoveryPoint]) -> Option<PointId> {
        let (stored, intact) = (self.bucket.points(), self.intact_points());
        let trusted = shown.iter().filter(|point| point.suspicion.is_empty());
        let trusted: BTreeSet<PointId> = trusted.flat_map(|point| point.point_id.parse()).collect();
        let ledger = self.claims.copies.lock();
        let lacks = |id: &PointId| !stored.contains(id) && !ledger.deleted.contains(id);
        let of_vm = |policy: &Policy, vm: &VmKey| {
            let history = ledger.history(vm);
            // Nothing tells the order of misdated points whose commits were lost.
            let is_ordered = history.iter().all(|backup| !backup.is_misdated());
            let is_asked_for = |at: &usize| {
                let (backup, newer) = (&history[*at], &history[at + 1..]);
                if policy.latest_only {
                    let replaces = |id| trusted.contains(id) || !lacks(id);
                    is_ordered
                        && trusted.contains(&backup.point)
                        && !newer.iter().any(|newer| replaces(&newer.point))
                } else {
                    policy.keeps_all() || is_ordered && policy.keeps(backup, newer)
                }
            };
            let mut asked = (0..history.len()).filter(is_asked_for).map(|at| history[at].point);
            asked.find(|id| intact.contains(id) && lacks(id))
        };
        Policy::all(state).iter().find_map(|p| p.vms.iter().find_map(|vm| of_vm(p, vm)))
    }

    fn unreported(&self, state: &State, alarms: &[api::Alarm]) -> Option<Violation> {
        let stopped = || alarms.iter().filter(|alarm| alarm.code == "copy-stopped");
        let (policies, ledger) = (Policy::all(state), self.claims.copies.lock());
        for policy in policies.iter().filter(|policy| !policy.has_group) {
            let name = format!("{:?}", policy.id.1);
            if !stopped().any(|alarm| alarm.what.contains(&name)) {
                return Some((ORPHANED, format!("no alarm names {name}")));
            }
        }
        for (key, vm) in state.vms.iter().filter(|(_, vm)| vm.gone_since_ms.is_none()) {
            let is_copied = policies.iter().any(|policy| policy.vms.contains(key));
            match (is_copied, stopped().any(|alarm| alarm.object == format!("vm/{key}"))) {
                (true, true) => return Some((STOPPED, format!("so does {}, which is", vm.name))),
                (false, true) => self.recorder.reach("a VM was no longer copied"),
                (false, false) if ledger.expects_copies(key) => {
                    return Some((STOPPED, format!("no alarm names {}", vm.name)));
                }
                _ => {}
            }
        }
        None
    }
}
