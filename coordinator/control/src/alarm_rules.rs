//! Derives alarms from the replicated state and from the members attached to the leader.

pub mod backups;
pub(crate) mod compaction;
pub mod comparisons;
pub mod damage;
pub mod fabric;
mod findings;
pub mod guardians;
pub mod retention;
pub mod stopped_copies;
pub mod test_restores;
pub mod unusual_change;

use outrider_state::State;

use crate::alarm::Alarm;
use crate::protection::ProtectionOverview;
use crate::standby;

/// The alarms about VMs and their recovery points.
pub fn of_vms(state: &State, overview: &ProtectionOverview, now_ms: u64) -> Vec<Alarm> {
    let mut alarms = backups::alarms(state, overview);
    alarms.extend(test_restores::alarms(state, overview, now_ms));
    alarms.extend(damage::alarms(state));
    alarms.extend(comparisons::alarms(state));
    alarms.extend(unusual_change::alarms(state));
    alarms.extend(findings::alarms(state));
    alarms.extend(unusual_change::unfinished_checks(state, now_ms));
    alarms.extend(guardians::alarms(state));
    alarms.extend(standby::status::alarms(state, now_ms));
    alarms.extend(stopped_copies::alarms(state));
    alarms.extend(crate::scans::automatic::alarms(state, now_ms));
    alarms
}
