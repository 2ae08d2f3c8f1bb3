//! Surveys ask agents what backups left on their hosts. They run at intervals for the alarms, and at
//! once when an operator asks.

use std::collections::BTreeSet;
use std::time::Duration;

use outrider_proto::ids::{JobId, VmGuid, VmKey};
use outrider_proto::rpc::agent_down::What;
use outrider_proto::rpc::{self};
use outrider_state::Change;
use outrider_state::jobs::Job;

use super::kept_disks::is_obsolete;
use super::unfinished_writes::{BlockingWrites, UnfinishedWrite, may_write_in_place};
use super::{SurveyLog, VmSurvey, from_message};
use crate::action::Action;
use crate::context::Context;
use crate::events::{FollowEvent, SearchResult};
use crate::follow::SIDE_GRACE;
use crate::ids::SessionId;
use crate::sessions::{AgentSession, PerSession, SessionController};
use crate::time::Now;

/// Time limit for an answer. A host may have hundreds of VMs and a hypervisor under load.
pub const SURVEY_TIMEOUT: Duration = Duration::from_secs(60);
/// The wait for a host that answers too late doubles at most this often.
const MAX_DOUBLINGS: u32 = 4;
/// Interval between two surveys of a host that is being drained, or has a VM that cannot start.
const CLOSE_SURVEY_INTERVAL: Duration = Duration::from_secs(5);
/// A host gets so many early surveys for the same missing sides of failovers. Their search may never
/// end, for example while another host of the realm is down.
const MAX_EARLY_SURVEYS: u32 = 6;
/// So many failed surveys in a row are repeated early. A hypervisor may start after its agent.
const MAX_EARLY_RETRIES: u32 = 12;

#[derive(Debug, Default)]
pub(crate) struct OrphanController {
    /// The latest survey of each host.
    pub(crate) surveys: SurveyLog,
    pub(crate) blocking_writes: BlockingWrites,
    requests: PerSession<LastRequest>,
    /// Unfinished restores that have followed their VM, and may have left files on a former host.
    moved_restores: BTreeSet<JobId>,
}

#[derive(Debug, Default)]
struct LastRequest {
    number: u64,
    /// When it was sent. `None` if the agent was never asked.
    at: Option<Duration>,
    /// The number of requests in a row that had no answer before the next was sent.
    unanswered: u32,
    /// The number of answers in a row that were errors.
    failures: u32,
    /// Whether a job that writes into existing disks has stopped there since it was sent.
    is_outdated: bool,
    /// The VMs that it searches for.
    sought: Vec<VmGuid>,
    /// The restores whose files it discards.
    discarding: BTreeSet<JobId>,
    /// Those for the next request.
    to_discard: BTreeSet<JobId>,
    /// The sides of failovers that its realm is missing, and the number of surveys since.
    missing_sides: (Vec<VmKey>, u32),
}

impl OrphanController {
    /// Surveys the hosts that are due. `missing_vms` names the VMs that a host should search for.
    /// The hosts in the realms of `missing_sides` are due early.
    pub(crate) fn survey_due(
        &mut self,
        sessions: &SessionController,
        missing_vms: impl Fn(&str) -> Vec<VmGuid>,
        missing_sides: &[VmKey],
        cx: &Context<'_>,
    ) -> Vec<Action> {
        self.discard_after_moves(sessions, cx);

        let mut actions = Vec::new();
        for AgentSession { id, hello, .. } in sessions.agents().filter(|agent| agent.is_welcomed) {
            let mut interval = cx.settings.survey_interval;
            let last = self.requests.entry(id);
            if cx.state.is_draining(&id.name)
                || self.blocking_writes.has_any(&id.name)
                || (1..=MAX_EARLY_RETRIES).contains(&last.failures)
            {
                interval = interval.min(CLOSE_SURVEY_INTERVAL);
            }

            let sides = missing_sides.iter().filter(|side| side.realm == hello.realm);
            if last.hurries_for(sides.cloned().collect()) {
                interval = interval.min(SIDE_GRACE);
            }
            if last.is_due(cx.now, interval) {
                actions.push(self.request(id, missing_vms(&id.name), None, cx.now).1);
            }
        }
        actions
    }

    /// Has the hosts of a restore that has moved and ended remove what it wrote there. A later survey
    /// finds what a change of the leader makes this miss.
    fn discard_after_moves(&mut self, sessions: &SessionController, cx: &Context<'_>) {
        let jobs = &cx.state.jobs;
        let moved = jobs.restores().filter(|job| job.followed_vm.is_some()).map(|job| job.id);
        let known = std::mem::replace(&mut self.moved_restores, moved.collect());

        for job in known.into_iter().filter_map(|id| jobs.get(id)).filter(|job| is_obsolete(job)) {
            for agent in job.hosts().iter().filter_map(|host| sessions.agent_of(host)) {
                self.discard(&agent.id, job.id);
            }
        }
    }

    /// An attempt has ended on this host. If it may have left an unfinished write, the host is
    /// surveyed at once.
    pub(crate) fn attempt_closed(&mut self, id: &SessionId, job: JobId, cx: &Context<'_>) {
        let may_have_left = |job: &Job| may_write_in_place(job) && !job.has_succeeded();
        if cx.state.jobs.get(job).is_some_and(may_have_left) {
            self.requests.entry(id).is_outdated = true;
        }
    }

    /// Has the next survey of a host remove the files of an ended restore.
    pub(crate) fn discard(&mut self, id: &SessionId, job: JobId) {
        self.requests.entry(id).to_discard.insert(job);
    }

    /// Requests a survey, and returns its number. The agent first starts the VM in `start`.
    pub(crate) fn request(
        &mut self,
        id: &SessionId,
        sought: Vec<VmGuid>,
        start: Option<VmGuid>,
        now: Now,
    ) -> (u64, Action) {
        let last = self.requests.entry(id);
        let number = last.number + 1;
        let discarding = std::mem::take(&mut last.to_discard);
        let request = rpc::SurveyRequest {
            number,
            discard: discarding.iter().map(ToString::to_string).collect(),
            sought: sought.iter().map(ToString::to_string).collect(),
            start: start.map(|vm| vm.to_string()).unwrap_or_default(),
        };
        let unanswered = last.unanswered.saturating_add(1);
        let (sides, surveys) = std::mem::take(&mut last.missing_sides);
        *last = LastRequest {
            number,
            at: Some(now.monotonic),
            unanswered,
            failures: last.failures,
            is_outdated: false,
            sought,
            discarding,
            to_discard: BTreeSet::new(),
            missing_sides: (sides, surveys.saturating_add(1)),
        };
        (number, Action::to_agent(&id.name, What::Survey(request)))
    }

    pub(crate) fn answered(
        &mut self,
        agent: &AgentSession,
        mut survey: rpc::Survey,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        let (last, host) = (self.requests.entry(&agent.id), &agent.id.name);
        if survey.number == last.number {
            last.unanswered = 0;
        }

        last.failures = if survey.error.is_empty() { 0 } else { last.failures.saturating_add(1) };

        // A survey lists the writes first, so it can have them although it has failed later.
        let mut writes = UnfinishedWrite::of_survey(&survey);
        writes.retain(|write| write.vm.realm == agent.hello.realm);
        if survey.error.is_empty() || !writes.is_empty() {
            self.blocking_writes.reported(host, writes, cx.state);
        }

        // What could not be discarded just now is tried again after the next survey.
        let reported =
            survey.restore_folders.iter().filter_map(|folder| folder.job_id.parse().ok());
        for job in reported {
            if cx.state.jobs.get(job).is_some_and(is_obsolete) && !last.discarding.contains(&job) {
                last.to_discard.insert(job);
            }
        }

        let search = survey.search.take().filter(|_| survey.number == last.number);
        // Queued with the agents' other reports, so that a VM that appears meanwhile is not declared
        // absent.
        let searched = search.and_then(|search| last.result(agent, search));
        let report = |searched| Action::Report(Box::new(FollowEvent::Searched(searched)));
        let mut actions = Vec::from_iter(searched.map(report));
        if survey.error.is_empty() {
            let mut found = parse_survey(survey);
            found.retain(|vm| vm.vm.realm == agent.hello.realm);
            if let Some(vms) = self.surveys.surveyed(host, found, cx.state, cx.now.unix_ms) {
                actions.push(Action::propose(Change::Stuck { host: host.clone(), vms }));
            }
        }
        actions
    }
}

impl LastRequest {
    /// Notes the sides that are missing now, and returns whether they are worth an early survey.
    fn hurries_for(&mut self, sides: Vec<VmKey>) -> bool {
        if sides != self.missing_sides.0 {
            self.missing_sides = (sides, 0);
        }
        let (sides, surveys) = &self.missing_sides;
        !sides.is_empty() && *surveys < MAX_EARLY_SURVEYS
    }

    /// Only the answer to the last survey counts as a search, because only its time is known. So a
    /// host that needs longer than the interval gets the time to answer.
    fn is_due(&self, now: Now, interval: Duration) -> bool {
        if self.unanswered == 0 && (self.is_outdated || !self.to_discard.is_empty()) {
            return true;
        }
        let pause = match self.unanswered {
            0 => interval,
            count => interval.max(SURVEY_TIMEOUT * 2_u32.pow(MAX_DOUBLINGS.min(count - 1))),
        };
        self.at.is_none_or(|at| now.since(at) >= pause)
    }

    fn result(&self, agent: &AgentSession, search: rpc::Search) -> Option<SearchResult> {
        let asked = self.at.filter(|_| !self.sought.is_empty())?;
        // If an id cannot be read, all VMs in the search count as found, so that none is declared
        // absent by mistake.
        let found: Option<Vec<VmGuid>> = search.found.iter().map(|vm| vm.parse().ok()).collect();
        Some(SearchResult {
            host: agent.id.name.clone(),
            realm: agent.hello.realm.clone(),
            asked,
            sought: self.sought.clone(),
            found: found.unwrap_or_else(|| self.sought.clone()),
            cluster: search.cluster_hosts,
        })
    }
}

/// The VMs of a survey, without those that cannot be read.
pub fn parse_survey(survey: rpc::Survey) -> Vec<VmSurvey> {
    let parse = |vm| {
        let parsed = from_message(vm);
        parsed
            .inspect_err(|error| tracing::warn!(%error, "ignoring an invalid VM in a survey"))
            .ok()
    };
    survey.vms.into_iter().filter_map(parse).collect()
}
