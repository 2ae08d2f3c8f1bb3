//! The status of the whole fabric.

use outrider_api as api;
use outrider_control::protection::{Condition, recovery};
use outrider_control::sessions::wire_layout;
use outrider_control::zones::{self, NodeService, ZoneMember};
use outrider_proto::ids::VmKey;
use outrider_raft::ProposeError;
use outrider_raft::peers::PeerView;
use outrider_state::State;
use tonic::Status;

use super::storage::layout_view::reported_state;
use super::{OperatorService, alerts, count};
use crate::access::actor::scope;
use crate::api::proposal;
use crate::leader::Leader;

/// Maximum number of unprotected VMs in a status.
const MAX_UNPROTECTED_VMS: usize = 100;

impl OperatorService {
    /// Any member answers. The machines concern all callers; VMs, their jobs and their recovery
    /// points count only if the caller may see them.
    pub async fn fabric_status(&self) -> Result<api::FabricStatus, Status> {
        let api::AlarmList { alarms, stale } = self.list_alarms().await?;
        let leader = &*self.leader;
        let whole = self.read(State::clone);
        let visible = self.visible_state();
        let state = &visible.state;

        let metrics = leader.member().metrics().borrow().clone();
        let hosts_up = whole.hosts.values().filter(|host| host.up).count();
        let state_copy = leader.state_backups(|backups, _| backups.newest().cloned());
        let next_certificate_end = leader.next_certificate_expiry();

        let counts = visible.counts();
        let vms_in = |condition| count(counts.get(&condition).copied().unwrap_or_default());
        let at_risk = Condition::ALL.into_iter().filter(|condition| condition.is_at_risk());
        let by_condition =
            counts.iter().map(|(condition, vms)| (condition.as_str().to_owned(), count(*vms)));
        let protections = visible.vms().filter_map(|(.., protection)| protection);

        Ok(api::FabricStatus {
            fabric: leader.settings().fabric.to_string(),
            members: members(leader, metrics.current_leader),
            leader_id: metrics.current_leader.unwrap_or(0),
            term: metrics.current_term,
            layout: wire_layout(&leader.layout()).as_ref().map(Into::into),
            storage: storage_nodes(leader, &whole, stale),
            hosts_up: count(hosts_up),
            hosts_down: count(whole.hosts.len() - hosts_up),
            vms: count(state.listed().count()),
            vms_protected: vms_in(Condition::Protected),
            vms_lacking_disks: vms_in(Condition::Incomplete),
            vms_failed_over: count(state.standbys.count_active()),
            vms_by_condition: by_condition.collect(),
            vms_at_risk: at_risk.map(vms_in).sum(),
            vms_unprotected: visible.worst(Condition::is_at_risk, MAX_UNPROTECTED_VMS),
            jobs_running: count(state.jobs.running().count()),
            jobs_pending: count(state.jobs.pending()),
            points: state.points.len() as u64,
            damaged_points: state.damaged_vms().values().sum::<usize>() as u64,
            open_duties: count(state.cleanup_tasks.values().filter(|task| task.is_open()).count()),
            alarms: alarms.iter().map(|alarm| format!("{}; {}", alarm.what, alarm.next)).collect(),
            alarm_list: alarms,
            next_certificate_end: next_certificate_end
                .map(|(object, unix_ms)| api::CertificateExpiry { object, unix_ms }),
            stale,
            state_copy: state_copy.map(|backup| api::StateBackup {
                unix_ms: backup.at_ms,
                storage_nodes: count(backup.nodes),
            }),
            recovery: Some(recovery::summary(protections)),
            zones: if stale { Vec::new() } else { zone_losses(leader) },
        })
    }

    /// The active alarms that concern the caller. A member that does not lead knows only its own.
    pub async fn list_alarms(&self) -> Result<api::AlarmList, Status> {
        let stale = self.is_stale().await?;
        let mut alarms = match stale {
            true => crate::alarms::own(&self.leader),
            false => crate::alarms::active(&self.leader),
        };
        if scope().is_confined() {
            self.read_copy(|visible| alarms.retain(|alarm| is_visible(visible, &alarm.object)));
        }

        let alarms = self
            .read(|state| alarms.iter().map(|alarm| alerts::alarm_view(state, alarm)).collect());
        Ok(api::AlarmList { alarms, stale })
    }

    /// Whether this member cannot confirm that it leads.
    async fn is_stale(&self) -> Result<bool, Status> {
        match self.leader.member().confirm_leadership().await {
            // Most alarms come from the controllers, so without them all would look well.
            Ok(_) => Ok(!self.leader.await_term().await),
            // Its state is empty or outdated.
            Err(error @ ProposeError::Outside(_)) => Err(proposal(&self.leader, error)),
            Err(_) => Ok(true),
        }
    }
}

/// Whether a caller who is scoped to groups may see the object of an alarm.
fn is_visible(visible: &State, object: &str) -> bool {
    match object.split_once('/') {
        Some(("vm", key)) => key.parse::<VmKey>().is_ok_and(|key| visible.vms.contains_key(&key)),
        Some(("group", name)) => visible.groups.values().any(|group| group.name == name),
        Some(("host" | "storage" | "coordinator", _)) | None => true,
        Some(_) => false,
    }
}

fn storage_nodes(leader: &Leader, state: &State, stale: bool) -> Vec<api::StorageNodeStatus> {
    let statuses = leader.storage_statuses();
    let nodes = state.storage.nodes.keys().filter_map(|name| state.storage.facts(name));

    let nodes = nodes.map(|node| {
        let session = statuses.get(&node.name);
        let report = session.cloned().flatten().unwrap_or_default();
        api::StorageNodeStatus {
            state: match session {
                None if stale => "unknown".to_owned(),
                None => state.storage.detached_state(&node.name).to_owned(),
                Some(None) => "attached".to_owned(),
                Some(Some(status)) => reported_state(&state.storage, &node.name, status),
            },
            name: node.name,
            zone: node.zone,
            addresses: node.addresses,
            online: session.is_some(),
            incarnation: node.incarnation.0,
            stored_bytes: report.stored_bytes,
            free_bytes: report.free_bytes,
            chunks: report.chunks,
            catching_up_ids: report.catching_up_ids,
            damaged_records: report.damaged_records,
            scrubbed_unix_ms: report.scrub.map_or(0, |scrub| scrub.ended_unix_ms),
            growth_bytes_per_day: report.growth_bytes_per_day,
            full_in_days: report.full_in_days,
        }
    });
    nodes.collect()
}

fn zone_losses(leader: &Leader) -> Vec<api::ZoneLoss> {
    let views = leader.member().views();
    let voters = views.iter().filter(|view| view.member && view.votes).map(|view| ZoneMember {
        zone: view.facts.as_ref().map_or("", |facts| &facts.zone),
        is_up: view.reachable,
    });
    let statuses = leader.storage_statuses();

    zones::losses(&Vec::from_iter(voters), &leader.layout(), |node| {
        match statuses.get(node).map(|it| it.as_ref().map(|status| status.state.as_str())) {
            None | Some(Some("hung" | "unreachable")) => NodeService::Down,
            Some(Some("full" | "read-only")) => NodeService::Reads,
            Some(_) => NodeService::Writes,
        }
    })
}

/// The members of the fabric, as last seen by this one.
fn members(leader: &Leader, leads: Option<u64>) -> Vec<api::CoordinatorStatus> {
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
            api::CoordinatorStatus {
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
