//! Collects the alarms of this member, and reports them.
//!
//! `outrider_control` derives the alarms about the fabric, `rules` those about coordinators, and
//! other tasks post theirs on the leader's board. `outrider status` shows all of them; `monitor`
//! logs and counts them, and [`notify`] sends them.

pub(crate) mod monitor;
pub mod notify;
mod rules;

use outrider_control::alarm::Alarm;
use outrider_control::{alarm_rules, approvals};

use crate::leader::Leader;

/// All active alarms. A member that does not lead knows only its own.
pub fn active(leader: &Leader) -> Vec<Alarm> {
    let mut alarms = own(leader);
    let Some(settled) = leader.ask(|c, cx| Some(c.is_settled(cx))) else { return alarms };
    alarms.extend(of_members(leader, settled));
    alarms.extend(crate::config::shared::alarm(&leader.shared_settings()));
    let (overview, now_ms) = (leader.protection(), leader.now().unix_ms);
    let of_vms =
        leader.member().replica().read(|state| alarm_rules::of_vms(state, &overview, now_ms));
    alarms.extend(leader.ask(|controllers, cx| controllers.alarms(of_vms, cx)));
    alarms.extend(of_requests(leader, now_ms));
    leader.outdated.add_alarms(&mut alarms, leader.now());
    alarms
}

/// Replaces the alarms of a task outside this crate.
pub fn post(leader: &Leader, source: &'static str, alarms: Vec<Alarm>) {
    leader.board.set(source, alarms);
}

/// The alarms of this member itself, whether it leads or not.
pub(crate) fn own(leader: &Leader) -> Vec<Alarm> {
    let member = leader.member();
    let mut alarms = leader.board.active();
    let (facts, now) = (member.facts(), leader.now());
    alarms.extend(member.replica().read(|state| rules::own::certificates(&facts, state, now)));
    alarms.extend(member.space().and_then(|space| rules::own::disk_space(space, facts.id)));
    if !leader.has_leader() {
        // Without a leader, unreachable members are what must be fixed first.
        alarms.extend(of_members(leader, true));
    }
    alarms
}

fn of_requests(leader: &Leader, now_ms: u64) -> Vec<Alarm> {
    let settings = &leader.settings().retention;
    if !settings.needs_approval() {
        return Vec::new();
    }

    let replica = leader.member().replica();
    replica.read(|state| approvals::alarms(state, settings.local_approver, now_ms))
}

fn of_members(leader: &Leader, settled: bool) -> Vec<Alarm> {
    let member = leader.member();
    let is_low = |free| member.space().is_some_and(|space| space.is_low(free));
    let views = member.views();
    let mut alarms = rules::members::alarms(&views, leader.settings().id, settled, is_low);
    alarms.extend(member.replica().read(|state| rules::members::key_files(&views, state)));
    alarms
}
