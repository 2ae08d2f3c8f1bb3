//! Remembers the agents and storage nodes that were refused for their release. The state records
//! nothing about them, so a refused host counts as not connected, and never as down.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::alarm::{Alarm, AlarmCode};
use outrider_control::time::Now;
use outrider_raft::Outdated;
use parking_lot::Mutex;

/// A refused process tries again well within this time.
const REFUSAL_MEMORY: Duration = Duration::from_secs(30);

/// A member that attaches to the leader, by its name.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Machine<'a> {
    Host(&'a str),
    StorageNode(&'a str),
}

impl Machine<'_> {
    /// Why this member cannot take part with that version.
    pub(crate) fn judge(self, version: &str) -> Option<Outdated> {
        let member = match self {
            Self::Host(name) => format!("host {name}"),
            Self::StorageNode(name) => format!("storage node {name}"),
        };
        Outdated::of_machine(&member, version)
    }

    fn alarm_object(self) -> String {
        match self {
            Self::Host(name) => format!("host/{name}"),
            Self::StorageNode(name) => format!("storage/{name}"),
        }
    }
}

/// The last refusal of each member with its time, by alarm object.
#[derive(Debug, Default)]
pub(crate) struct OutdatedMachines(Mutex<BTreeMap<String, (Outdated, Duration)>>);

impl OutdatedMachines {
    /// Judges a member that wants to attach, and remembers the result.
    pub(crate) fn admit(
        &self,
        machine: Machine<'_>,
        version: &str,
        now: Now,
    ) -> Result<(), Outdated> {
        let mut refusals = self.0.lock();
        let Some(outdated) = machine.judge(version) else {
            refusals.remove(&machine.alarm_object());
            return Ok(());
        };

        refusals.insert(machine.alarm_object(), (outdated.clone(), now.monotonic));
        Err(outdated)
    }

    /// Why this member was refused a moment ago.
    pub(crate) fn refusal_of(&self, machine: Machine<'_>, now: Now) -> Option<Outdated> {
        let refusals = self.0.lock();
        let (outdated, at) = refusals.get(&machine.alarm_object())?;
        (now.since(*at) <= REFUSAL_MEMORY).then(|| outdated.clone())
    }

    /// Adds an alarm for each refused member. It replaces the one that asks to start that member.
    pub(crate) fn add_alarms(&self, alarms: &mut Vec<Alarm>, now: Now) {
        let mut refusals = self.0.lock();
        refusals.retain(|_, (_, at)| now.since(*at) <= REFUSAL_MEMORY);

        alarms.retain(|alarm| {
            let is_absence =
                matches!(alarm.code, AlarmCode::HostSilent | AlarmCode::StorageOffline);
            !(is_absence && refusals.contains_key(&alarm.object))
        });
        for (object, (outdated, _)) in &*refusals {
            alarms.push(Alarm::new(
                AlarmCode::MemberOutdated,
                object,
                &outdated.what,
                outdated.next,
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Now {
        Now { monotonic: Duration::from_secs(seconds), unix_ms: 0 }
    }

    fn codes(machines: &OutdatedMachines, now: Now) -> Vec<(AlarmCode, String)> {
        let silent = |host: &str| Alarm::new(AlarmCode::HostSilent, host, "silent", "start it");
        let mut alarms = vec![silent("host/hv1"), silent("host/hv2")];
        machines.add_alarms(&mut alarms, now);
        alarms.into_iter().map(|alarm| (alarm.code, alarm.object)).collect()
    }

    #[test]
    fn the_alarm_lasts_until_the_member_is_upgraded_or_stops_trying() {
        let machines = OutdatedMachines::default();
        let host = Machine::Host("hv1");
        let only_silent = codes(&machines, at(0));
        let refused = [
            (AlarmCode::HostSilent, "host/hv2".to_owned()),
            (AlarmCode::MemberOutdated, "host/hv1".to_owned()),
        ];

        machines.admit(host, "0.5.0", at(0)).expect_err("too old");
        assert_eq!(codes(&machines, at(30)), refused);
        assert_eq!(machines.refusal_of(Machine::StorageNode("hv1"), at(30)), None);
        assert_eq!(machines.refusal_of(host, at(31)), None);
        assert_eq!(codes(&machines, at(31)), only_silent);

        machines.admit(host, "0.5.0", at(40)).expect_err("too old");
        machines.admit(host, "0.6.0", at(41)).expect("upgraded");
        assert_eq!(codes(&machines, at(41)), only_silent);
    }
}
