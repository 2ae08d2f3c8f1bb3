//! Which VM runs on which host, with the jobs that run or wait there.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use outrider_api as api;
use outrider_control::protection::Protection;

use super::vms::latest_migrations;
use crate::api::jobs;
use crate::error::ApiResult;
use crate::http::call::Call;

/// All hosts share this many VMs, so that the map of a large fabric stays small.
const MAX_VMS: usize = 1_000;
const MIN_VMS_PER_HOST: usize = 8;
const MAX_JOBS: usize = 500;
const MAX_MIGRATIONS: usize = 20;

pub(super) async fn show(call: Call) -> ApiResult<api::ClusterMap> {
    let visible = call.visible();
    let state = &visible.state;
    let hosts = call.operator().list_hosts().hosts;

    let mut jobs: Vec<_> = state.jobs.unfinished().collect();
    let total_jobs = jobs.len();
    let waiting: BTreeSet<_> =
        jobs.iter().filter(|job| job.lease().is_none()).map(|job| &job.vm).collect();
    let busy: BTreeSet<_> = state.jobs.running().map(|(job, _)| &job.vm).collect();

    let mut placed: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (key, vm, protection) in visible.vms().filter(|(_, vm, _)| vm.gone_since_ms.is_none()) {
        placed
            .entry(vm.host.as_deref().unwrap_or_default())
            .or_default()
            .push((key, vm, protection));
    }
    let limit = (MAX_VMS / hosts.len().max(1)).max(MIN_VMS_PER_HOST);
    let mut shown = BTreeSet::new();
    let hosts = hosts.into_iter().map(|host| {
        let mut vms = placed.remove(host.name.as_str()).unwrap_or_default();
        vms.sort_by_key(|&(key, vm, protection)| {
            let severity = protection.map(Protection::severity);
            (!busy.contains(key), Reverse(severity), !waiting.contains(key), &vm.name)
        });
        shown.extend(vms.iter().take(limit).map(|&(key, ..)| key));

        let listed = vms.iter().take(limit).map(|&(key, vm, protection)| api::MappedVm {
            vm: key.to_string(),
            name: vm.name.clone(),
            condition: protection.map_or("", |found| found.condition.as_str()).to_owned(),
            condition_severity: protection.map_or("", |found| found.severity().as_str()).to_owned(),
        });
        api::MappedHost { host, vms: listed.collect(), total: vms.len() }
    });
    let hosts = hosts.collect();

    jobs.sort_by_key(|job| (job.lease().is_none(), !shown.contains(&job.vm)));
    jobs.truncate(MAX_JOBS);
    Ok(api::ClusterMap {
        hosts,
        jobs: jobs::newest_first(&call.console, jobs.into_iter()).collect(),
        total_jobs,
        moves: latest_migrations(state, MAX_MIGRATIONS),
    })
}
