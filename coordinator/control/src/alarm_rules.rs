//! Derives alarms from the replicated state and from the members attached to the leader.

pub mod backups;
pub mod comparisons;
pub mod damage;
pub mod fabric;
pub mod retention;
pub mod test_restores;

use outrider_state::State;

use crate::alarm::Alarm;
use crate::protection::Overview;

/// The alarms about VMs and their recovery points.
pub fn of_vms(state: &State, overview: &Overview, now_ms: u64) -> Vec<Alarm> {
    let mut alarms = backups::seen(state, overview);
    alarms.extend(test_restores::seen(state, overview, now_ms));
    alarms.extend(damage::seen(state));
    alarms.extend(comparisons::seen(state));
    alarms
}
