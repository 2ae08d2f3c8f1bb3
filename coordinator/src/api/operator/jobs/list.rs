//! Lists the jobs of hosts, those of storage nodes and the scans together.

use std::collections::BTreeSet;

use outrider_api as api;
use outrider_control::job_facts;
use outrider_proto::ids::{JobId, VmKey};
use outrider_proto::time::DAY_MS;
use outrider_state::State;
use outrider_state::jobs::log::{StorageJob, StorageJobKind};
use outrider_state::jobs::{Job, JobEnd, JobStage};
use outrider_state::scans::{Scan, VmScan};
use tonic::Status;

use super::view;
use crate::api::operator::names::{self, NameError};
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, group_named, scans};
use crate::leader::{JobOutlook, Leader};

impl OperatorService {
    pub fn list_jobs(&self, query: api::JobQuery) -> Result<api::JobPage, Status> {
        let limit = if query.limit == 0 { api::DEFAULT_PAGE_SIZE } else { query.limit };

        self.read_copy(|state| {
            let mut found = self.matching_jobs(state, query)?;
            let pruned = state.jobs.pruned();

            Ok(api::JobPage {
                jobs: found.by_ref().take(limit).collect(),
                has_more: found.next().is_some(),
                removed: api::PrunedJobs {
                    jobs: pruned.jobs,
                    ended_until_unix_ms: pruned.ended_until_ms,
                },
                filters: list_filters(state),
            })
        })
    }

    /// Passes the jobs of a query to `export` one by one, so that they are never all in memory.
    pub fn export_jobs<T>(
        &self,
        query: api::JobQuery,
        export: impl FnOnce(&mut dyn Iterator<Item = api::Job>) -> T,
    ) -> Result<T, Status> {
        let limit = if query.limit == 0 { usize::MAX } else { query.limit };

        self.read_copy(|state| Ok(export(&mut self.matching_jobs(state, query)?.take(limit))))
    }

    /// From the query's offset on, whatever its limit is.
    fn matching_jobs(
        &self,
        visible: &State,
        query: api::JobQuery,
    ) -> Result<impl Iterator<Item = api::Job>, Status> {
        let api::JobQuery { vm, search, state, kind, host, group, days, offset, .. } = query;
        let vm = (!vm.is_empty()).then(|| vm_with_jobs(visible, &vm)).transpose().map_err(named)?;
        let group = (!group.is_empty()).then(|| group_named(visible, &group)).transpose()?;
        let host = names::host_spelling(visible, &host).map_err(named)?;

        let named_vm = vm.map(|vm| BTreeSet::from([vm]));
        let members = group.map(|id| BTreeSet::from_iter(visible.members(id)));
        let vms = named_vm.into_iter().chain(members).reduce(|a, b| &a & &b);
        let now_ms = self.leader.now().unix_ms;
        let since_ms = days.map_or(0, |days| now_ms.saturating_sub(u64::from(days) * DAY_MS));

        let offset = offset.unwrap_or(0);
        let filter = JobFilter { vms, search, state, kind, host, since_ms, offset };
        filter.select(&self.leader, visible)
    }
}

/// A VM that was forgotten is still known by its recovery points.
fn vm_with_jobs(state: &State, name: &str) -> Result<VmKey, NameError> {
    names::vm(state, name).or_else(|_| names::vm_with_points(state, name))
}

/// The names by which lists can be filtered.
pub fn list_filters(state: &State) -> api::ListFilters {
    let groups: BTreeSet<String> = state.groups.values().map(|group| group.name.clone()).collect();

    api::ListFilters {
        groups: groups.into_iter().collect(),
        hosts: state.hosts.keys().cloned().collect(),
    }
}

/// Selects jobs. An empty field selects all.
#[derive(Debug, Default)]
pub struct JobFilter {
    pub vms: Option<BTreeSet<VmKey>>,
    /// A part of the name of the job's VM, in any letter case.
    pub search: String,
    pub state: String,
    /// One of [`api::JobType::FILTERS`]; `restore` stands for all types of restore.
    pub kind: String,
    /// A host or a storage node.
    pub host: String,
    pub since_ms: u64,
    /// How many of the newest matching jobs are left out.
    pub offset: usize,
}

enum ListedJob<'s> {
    OfHost(&'s Job),
    OfStorage(&'s StorageJob),
    Scan(&'s Scan),
}

impl JobFilter {
    /// The jobs in `visible`, newest first. Each is converted when it is taken.
    ///
    /// # Errors
    /// The kind does not exist.
    pub fn select(
        mut self,
        leader: &Leader,
        visible: &State,
    ) -> Result<impl Iterator<Item = api::Job>, Status> {
        let kinds = api::JobType::FILTERS.map(api::JobType::as_str);
        if !self.kind.is_empty() && !kinds.contains(&self.kind.as_str()) {
            let (kind, known) = (&self.kind, kinds.join(", "));
            return Err(Status::invalid_argument(format!(
                "{kind:?} is no kind of job; choose one of {known}"
            )));
        }
        self.search = self.search.trim().to_lowercase();
        if let Some(vms) = &mut self.vms {
            let former = visible.workloads.former().map(|(key, _)| key);
            let former = former.filter(|key| vms.contains(visible.listed_instance(key)));
            vms.extend(Vec::from_iter(former.cloned()));
        }
        // Why a job waits also depends on jobs that the caller may not see.
        let (outlook, whole) = (leader.outlook(), leader.member().replica().read(State::clone));

        // Only its view has the exact state of a job. Without that filter, skipped jobs need none.
        let wanted_state = self.state.clone();
        let needs_views = !["", "running"].contains(&wanted_state.as_str());
        let [skipped_jobs, skipped_views] =
            if needs_views { [0, self.offset] } else { [self.offset, 0] };

        let views = self.listed(visible).skip(skipped_jobs).map(move |job| match job {
            ListedJob::OfHost(job) => view::job(&whole, &outlook, job),
            ListedJob::OfStorage(job) => storage_job_view(&whole, &outlook, job),
            ListedJob::Scan(scan) => scans::job::view(&whole, &outlook, scan),
        });
        Ok(views.filter(move |job| !needs_views || job.state == wanted_state).skip(skipped_views))
    }

    /// Merges the jobs of hosts, those of storage nodes and the scans, newest first.
    fn listed(self, visible: &State) -> impl Iterator<Item = ListedJob<'_>> {
        let mut of_hosts = visible.jobs.newest_first(self.vms.as_ref()).peekable();
        let mut of_storage = visible.job_log.newest_first(self.vms.as_ref()).peekable();
        let mut scans = Vec::from_iter(visible.scans.all().filter(|scan| self.takes_scan(scan)));
        scans.sort_by_key(|scan| scan.created_ms);

        std::iter::from_fn(move || {
            while of_hosts.next_if(|job| !self.takes(visible, job)).is_some() {}
            let of_host_ms = of_hosts.peek().map(|job| job.created_ms);
            let created_ms = of_host_ms.max(scans.last().map(|scan| scan.created_ms));

            while let Some(job) = of_storage.next_if(|job| Some(job.started_ms) > created_ms) {
                if self.takes_storage_job(job) {
                    return Some(ListedJob::OfStorage(job));
                }
            }
            if let Some(scan) = scans.pop_if(|scan| Some(scan.created_ms) > of_host_ms) {
                return Some(ListedJob::Scan(scan));
            }
            of_hosts.next().map(ListedJob::OfHost)
        })
    }

    fn takes(&self, state: &State, job: &Job) -> bool {
        let may_be_in_state = match job.stage {
            JobStage::Pending { .. } if self.state == "pending" => true,
            _ if job.vm.is_log() && self.vms.is_none() => false,
            JobStage::Pending { .. } => self.state.is_empty(),
            JobStage::Leased(_) => true,
            JobStage::Ended { end, .. } => self.takes_end(end, Some(&job.vm)),
        };
        may_be_in_state
            && self.takes_name(&job.vm_name)
            && job.created_ms >= self.since_ms
            && ["", job.work.name(), view::job_type(job.work.kind()).as_str()]
                .contains(&self.kind.as_str())
            && (self.host.is_empty()
                || job.was_held_by(&self.host)
                || job_facts::host(state, job) == Some(self.host.as_str()))
    }

    fn takes_storage_job(&self, job: &StorageJob) -> bool {
        self.takes_name(&job.vm_name)
            && job.end.is_none_or(|(end, _)| self.takes_end(end, job.vm.as_ref()))
            && job.started_ms >= self.since_ms
            && ["", job_type(job.kind).as_str()].contains(&self.kind.as_str())
            && ["", &job.node].contains(&self.host.as_str())
    }

    /// An open scan counts as running, also while it waits for its next turn.
    fn takes_scan(&self, scan: &Scan) -> bool {
        let takes_part = |part: &VmScan| {
            self.takes_name(&part.vm_name)
                && self.vms.as_ref().is_none_or(|vms| vms.contains(&part.vm))
                && (self.host.is_empty() || part.progress.coordinators.contains(&self.host))
        };

        ["", api::JobType::Scan.as_str()].contains(&self.kind.as_str())
            && scan.created_ms >= self.since_ms
            && scan.end.as_ref().is_none_or(|end| self.takes_end(end.end, None))
            && scan.vms.iter().any(takes_part)
    }

    fn takes_name(&self, vm_name: &str) -> bool {
        self.search.is_empty() || vm_name.to_lowercase().contains(&self.search)
    }

    /// The files of a log would displace all other jobs, so their successes have to be asked for.
    fn takes_end(&self, end: JobEnd, vm: Option<&VmKey>) -> bool {
        let is_routine = end == JobEnd::Completed
            && vm.is_some_and(VmKey::is_log)
            && self.vms.as_ref().is_none_or(|vms| vms.iter().any(|vm| !vm.is_log()));
        self.state.is_empty() && !is_routine || self.state.starts_with(end_name(end))
    }
}

/// The job of a host or of storage nodes, or the scan.
pub(crate) fn find(state: &State, outlook: &JobOutlook, id: JobId) -> Option<api::Job> {
    let of_host = state.jobs.get(id).map(|job| view::job(state, outlook, job));
    let scan = || Some(scans::job::view(state, outlook, state.scans.get(id)?));
    let of_storage = || Some(storage_job_view(state, outlook, state.job_log.storage_job(id)?));

    of_host.or_else(scan).or_else(of_storage)
}

fn storage_job_view(state: &State, outlook: &JobOutlook, job: &StorageJob) -> api::Job {
    let point = job.point.and_then(|id| state.points.get(&id));
    let progress = outlook.storage_progress.get(&job.id).filter(|_| job.end.is_none());
    let bytes = progress.map_or(job.bytes, |progress| progress.done_bytes);
    let mut stats = api::BackupStats::default();
    *if job.kind == StorageJobKind::Copy { &mut stats.sent_bytes } else { &mut stats.read_bytes } =
        bytes;
    let (state, ended_unix_ms) =
        job.end.map_or(("running", 0), |(end, at_ms)| (end_name(end), at_ms));
    let attempt = api::JobAttempt {
        number: 1,
        host: job.node.clone(),
        lease_epoch: 0,
        started_unix_ms: job.started_ms,
        ended_unix_ms,
        end: job
            .end
            .map_or("", |(end, _)| if end == JobEnd::Completed { "done" } else { state })
            .to_owned(),
        read_bytes: stats.read_bytes,
        sent_bytes: stats.sent_bytes,
    };
    api::Job {
        job_id: job.id.to_string(),
        kind: job_type(job.kind).as_str().replace('_', " "),
        job_type: job_type(job.kind),
        vm: job.vm.as_ref().map(ToString::to_string).unwrap_or_default(),
        vm_name: job.vm_name.clone(),
        state: state.to_owned(),
        reason: job.message.clone(),
        host: job.node.clone(),
        assigned_host: job.node.clone(),
        attempts: vec![attempt],
        read_bytes: stats.read_bytes,
        sent_bytes: stats.sent_bytes,
        stats: Some(stats),
        total_bytes: progress.map_or(0, |progress| progress.total_bytes),
        created_unix_ms: job.started_ms,
        ended_unix_ms,
        data_safe: matches!(job.end, Some((JobEnd::Completed, _))),
        host_clean: true,
        point_id: job.point.map(|id| id.to_string()).unwrap_or_default(),
        point_taken_unix_ms: point.map_or(job.point_taken_ms, |point| point.taken_ms),
        point_exists: point.is_some(),
        target_name: job.target.clone(),
        ..api::Job::default()
    }
}

fn job_type(kind: StorageJobKind) -> api::JobType {
    match kind {
        StorageJobKind::Copy => api::JobType::Copy,
        StorageJobKind::Retrieval => api::JobType::Retrieval,
        StorageJobKind::Verification => api::JobType::Verification,
        StorageJobKind::Maintenance => api::JobType::Maintenance,
        StorageJobKind::GarbageCollection => api::JobType::GarbageCollection,
    }
}

fn end_name(end: JobEnd) -> &'static str {
    match end {
        JobEnd::Completed => "completed",
        JobEnd::Failed => "failed",
        JobEnd::Cancelled => "cancelled",
    }
}
