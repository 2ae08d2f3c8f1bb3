//! Derives each agent's bandwidth limits from those that operators set for hosts and groups. Pure.

use std::collections::BTreeMap;

use outrider_proto::ids::GroupId;
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::groups::Group;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::jobs::Work;

/// The limits by host. A group's limit is divided equally among its running backups, and a VM's own
/// policy can only lower its share.
pub(super) fn limits(state: &State) -> BTreeMap<&str, rpc::BandwidthLimits> {
    let mut limits = BTreeMap::new();
    for (name, host) in &state.hosts {
        let (backups, restores) = (host.backup_limit, host.restore_limit);
        limits.insert(name.as_str(), rpc::BandwidthLimits { backups, restores, jobs: Vec::new() });
    }
    if !state.groups.values().any(has_limit) {
        return limits;
    }
    let members = MembershipIndex::of(state);
    let backups = state.jobs.running().filter(|(job, _)| matches!(job.work, Work::Backup { .. }));
    let backups = backups.filter(|(job, _)| !job.is_urgent).filter_map(|(job, lease)| {
        Some((job, lease, members.group_of(&job.vm, state.vms.get(&job.vm)?)?))
    });
    let backups: Vec<_> = backups.collect();
    let mut counts: BTreeMap<GroupId, u64> = BTreeMap::new();
    for (_, _, (id, _)) in &backups {
        *counts.entry(*id).or_default() += 1;
    }
    for (job, lease, (id, group)) in backups {
        let share = group.policy.bandwidth_limit.div_ceil(counts[&id]);
        let own = group.own_policies.get(&job.vm).map_or(0, |policy| policy.bandwidth_limit);
        if let Some(limit) = [share, own].into_iter().filter(|limit| *limit > 0).min() {
            let job = rpc::JobBandwidth { job_id: job.id.to_string(), limit };
            limits.entry(lease.host.as_str()).or_default().jobs.push(job);
        }
    }
    limits
}

fn has_limit(group: &Group) -> bool {
    group.own_policies.values().chain([&group.policy]).any(|policy| policy.bandwidth_limit > 0)
}

#[cfg(test)]
mod tests {
    use outrider_proto::rpc::agent_down::What;
    use outrider_state::Change;

    use crate::Round;
    use crate::testing::{TestLeader, to_agent};

    /// The limit of hv1's backups and the shares of its jobs, if the agent is told them.
    fn announced(leader: &mut TestLeader) -> Option<(u64, Vec<u64>)> {
        let actions = leader.round(Round::Announce);
        let limits = to_agent(&actions, "hv1").into_iter().find_map(|message| match message {
            What::Bandwidth(limits) => Some(limits),
            What::Welcome(welcome) => welcome.bandwidth.as_ref(),
            _ => None,
        })?;
        Some((limits.backups, limits.jobs.iter().map(|job| job.limit).collect()))
    }

    #[test]
    fn agents_learn_each_change_of_a_hosts_limit_and_of_their_share_of_a_groups() {
        let mut leader = TestLeader::new();
        leader.w.apply(Change::LimitHost {
            jobs: None,
            host: "hv1".into(),
            backups: Some(900),
            restores: None,
        });
        leader.w.attach("hv1", "cluster");
        leader.attach_agent("hv1");
        assert_eq!(announced(&mut leader), Some((900, vec![])), "it outlasts the agent");
        assert_eq!(announced(&mut leader), None);

        let (here, there) = (leader.w.vm(1, "hv1"), leader.w.vm(2, "hv2"));
        let id = leader.w.group_with("branch", &here);
        let group = leader.w.state.groups.get_mut(&id).expect("created");
        group.vms.insert(there.clone());
        group.policy.bandwidth_limit = 600;
        leader.w.leased(&here, "hv1");
        assert_eq!(announced(&mut leader), Some((900, vec![600])));
        let (job, epoch) = leader.w.leased(&there, "hv2");
        assert_eq!(announced(&mut leader), Some((900, vec![300])));
        leader.w.finish(job, epoch, true, None);
        assert_eq!(announced(&mut leader), Some((900, vec![600])));

        leader.w.state.groups.get_mut(&id).expect("created").policy.bandwidth_limit = 0;
        leader.w.apply(Change::LimitHost {
            jobs: None,
            host: "hv1".into(),
            backups: Some(0),
            restores: None,
        });
        assert_eq!(announced(&mut leader), Some((0, vec![])));
    }
}
