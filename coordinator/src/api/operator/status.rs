//! The status of the whole fabric.

use outrider_control::protection::{Condition, recovery};
use outrider_control::sessions::wire_layout;
use outrider_control::zones::{self, NodeService, ZoneMember};
use outrider_proto::rpc;
use outrider_raft::peers::PeerView;

use super::alerts;
use super::view::{count, vms};
use crate::leader::Leader;

/// Maximum number of unprotected VMs in a status reply.
const MAX_UNPROTECTED_VMS: usize = 100;

pub(super) fn status(leader: &Leader, stale: bool) -> rpc::StatusReply {
    // A member that does not lead knows only its own alarms.
    let alarms = if stale { crate::alarms::own(leader) } else { crate::alarms::active(leader) };
    let statuses = leader.storage_statuses();
    let state_copy = leader.state_backups(|backups, _| backups.newest().cloned()).map(|copy| {
        rpc::StateCopy { unix_ms: copy.at_ms, nodes: u32::try_from(copy.nodes).unwrap_or(u32::MAX) }
    });
    let layout = leader.layout();
    let metrics = leader.member().metrics().borrow().clone();
    let members = members(leader, metrics.current_leader);
    let views = leader.member().views();
    let voters = views.iter().filter(|it| it.member && it.votes);
    let voters: Vec<_> = voters
        .map(|it| ZoneMember {
            zone: it.facts.as_ref().map_or("", |facts| &facts.zone),
            is_up: it.reachable,
        })
        .collect();
    let zones = if stale {
        Vec::new()
    } else {
        zones::losses(&voters, &layout, |node| {
            match statuses.get(node).map(|it| it.as_ref().map(|status| status.state.as_str())) {
                None | Some(Some("hung" | "unreachable")) => NodeService::Down,
                Some(Some("full" | "read-only")) => NodeService::Reads,
                Some(_) => NodeService::Writes,
            }
        })
    };
    let overview = leader.protection();
    let counts = overview.counts();
    let protected = counts.get(&Condition::Protected).copied().unwrap_or_default();
    let next_certificate_end = leader
        .next_certificate_expiry()
        .map(|(object, unix_ms)| rpc::CertificateEnd { object, unix_ms });
    leader.member().replica().read(|state| {
        let up = state.hosts.values().filter(|h| h.up).count();
        let storage = state
            .storage
            .nodes
            .keys()
            .filter_map(|name| state.storage.facts(name))
            .map(|node| {
                let session = statuses.get(&node.name);
                let said = session.cloned().flatten().unwrap_or_default();
                rpc::StorageNodeStatus {
                    node: Some(rpc::StorageNode { online: session.is_some(), ..(&node).into() }),
                    state: match session {
                        None if stale => "unknown".to_owned(),
                        None => state.storage.detached_state(&node.name).to_owned(),
                        Some(None) => "attached".to_owned(),
                        Some(Some(status)) => status.state.clone(),
                    },
                    stored_bytes: said.stored_bytes,
                    free_bytes: said.free_bytes,
                    chunks: said.chunks,
                    catching_up_ids: said.catching_up_ids,
                    damaged_records: said.damaged_records,
                    scrubbed_unix_ms: said.scrub.map_or(0, |scrub| scrub.ended_unix_ms),
                    growth_bytes_per_day: said.growth_bytes_per_day,
                    full_in_days: said.full_in_days,
                }
            })
            .collect::<Vec<_>>();
        rpc::StatusReply {
            state_copy,
            zones,
            recovery: Some(recovery::summary(overview.vms.values())),
            fabric: leader.settings().fabric.to_string(),
            members,
            leader_id: metrics.current_leader.unwrap_or(0),
            term: metrics.current_term,
            layout: wire_layout(&layout),
            hosts_up: count(up),
            hosts_down: count(state.hosts.len() - up),
            vms: count(state.listed().count()),
            vms_protected: count(protected),
            vms_failed_over: count(state.standbys.count_active()),
            vms_lacking_disks: count(
                counts.get(&Condition::Incomplete).copied().unwrap_or_default(),
            ),
            jobs_running: count(state.jobs.running().count()),
            points: state.points.len() as u64,
            damaged_points: state.damaged_vms().values().sum::<usize>() as u64,
            jobs_pending: count(state.jobs.pending()),
            open_duties: count(state.cleanup_tasks.values().filter(|duty| duty.is_open()).count()),
            alarms: alarms.iter().map(ToString::to_string).collect(),
            alarm_list: alarms.iter().map(|alarm| alerts::alarm_view(state, alarm)).collect(),
            next_certificate_end,
            storage,
            stale,
            conditions: counts
                .iter()
                .map(|(condition, vms)| rpc::ConditionCount {
                    condition: condition.as_str().to_owned(),
                    vms: count(*vms),
                })
                .collect(),
            unprotected: vms(
                state,
                &overview,
                overview.worst(Condition::is_at_risk).take(MAX_UNPROTECTED_VMS).cloned().collect(),
            ),
        }
    })
}

/// The members of the fabric, as last seen by this one.
fn members(leader: &Leader, leads: Option<u64>) -> Vec<rpc::Member> {
    let views = leader.member().views();
    let advertised = leader.member().replica().read(|state| state.advertised.clone());
    let applied = |view: &PeerView| view.facts.as_ref().and_then(|facts| facts.applied);
    let newest = views.iter().filter_map(applied).max().unwrap_or_default();
    let members = views.into_iter().filter(|view| view.member);
    members
        .map(|view| {
            let role = match (view.reachable, view.is_catching_up()) {
                _ if view.outdated.is_some() => "outdated",
                (false, _) => "unreachable",
                (true, _) if leads == Some(view.id) => "leader",
                (true, true) => "learner",
                (true, false) => "follower",
            };
            let behind = applied(&view).map_or(0, |applied| newest.saturating_sub(applied));
            let facts = view.facts.unwrap_or_default();
            rpc::Member {
                id: view.id,
                address: advertised.get(&view.id).unwrap_or(&view.address).clone(),
                role: role.to_owned(),
                release: facts.release,
                behind,
                certificate_ends_unix_ms: facts.certificate_ends_ms,
                free_bytes: facts.free_bytes.unwrap_or_default(),
                clock_offset_ms: view.clock_offset_ms,
            }
        })
        .collect()
}
