//! Alarms about recovery points that were inherited, or keep the policy of a former group. Pure.

use outrider_api::{Remedy, advice};
use outrider_proto::ids::GroupId;
use outrider_state::State;

use crate::alarm::{Alarm, AlarmCode};

/// Number of VMs that an alarm names.
const MAX_NAMED: usize = 5;

/// One alarm for each group whose policy would expire points that its VMs brought along.
pub fn alarms(state: &State, now_ms: u64) -> Vec<Alarm> {
    let alarm = |(id, (points, mut names)): (GroupId, (usize, Vec<String>))| {
        let group = &state.groups.get(&id)?.name;
        names.sort();
        let mut names: Vec<_> = names.iter().map(|name| format!("{name:?}")).collect();
        let others = names.len().saturating_sub(MAX_NAMED);
        names.truncate(MAX_NAMED);
        names.extend((others > 0).then(|| format!("{others} more")));
        let names = names.join(", ");

        let (origin, to_keep) = if state.state_backups.has_lost_backup {
            (
                "may have had a hold, an alarm or a longer policy that was lost with a return to \
                 an old image, or with an unreadable state backup",
                "first repeat your last holds and changes of retention, and check these VMs for \
                 encrypted files",
            )
        } else {
            (
                "its VMs have from another group or another VM",
                "move the VMs back or hold the points first",
            )
        };
        let what = format!(
            "the retention policy of group {group:?} would expire {points} recovery points that \
             {origin} ({names}); they are kept for now"
        );
        let next = advice!(
            "to let them and inherited off-site copies expire, run {}; to keep them, {to_keep}",
            Remedy::AcceptRetention { group: group.clone() }
        );
        Some(Alarm::new(AlarmCode::RetentionUnconfirmed, format!("group/{group}"), what, next))
    };
    state.points_under_former_policy(now_ms).into_iter().filter_map(alarm).collect()
}
