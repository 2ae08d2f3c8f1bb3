//! Surveys ask agents what backups left on their hosts. They run at intervals for the alarms, and
//! at once when an operator asks.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::alarm::Alarm;
use outrider_control::follow::{Event, MOST_SOUGHT, Searched};
use outrider_control::orphans::{VmLeftovers, from_message};
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::agent_down::What;
use outrider_proto::rpc::{self};
use outrider_state::Change;
use tokio::sync::oneshot;

use super::sessions::AgentSession;
use super::{Leader, LeaderTerm};

/// Time limit for an answer. A host may have hundreds of VMs and a hypervisor under load.
const PATIENCE: Duration = Duration::from_secs(60);

/// Interval between two surveys of a host that is being drained.
const LEAVING: Duration = Duration::from_secs(5);

/// The surveys of one agent, and the callers that wait for them.
#[derive(Default)]
pub(super) struct Asked {
    last: u64,
    /// When the last survey was sent, by the leader's monotonic clock. `None` if never.
    at: Option<Duration>,
    /// Whether the answer to the last survey is still to come.
    unanswered: bool,
    /// VMs that the last survey searches for.
    sought: Vec<VmGuid>,
    waiting: BTreeMap<u64, oneshot::Sender<rpc::Survey>>,
}

/// Why a host could not be surveyed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SurveyError {
    #[error("its agent is not connected; start it, and check its network")]
    Silent,
    #[error(
        "its agent did not answer within {}: its release is older than this command, or its hypervisor hangs",
        humantime::format_duration(PATIENCE)
    )]
    Late,
    #[error("its hypervisor refused: {0}")]
    Refused(String),
    #[error("its agent is of a release that cannot start VMs: upgrade it")]
    Old,
}

impl Leader {
    /// Surveys a host now and returns what backups left there.
    ///
    /// # Errors
    /// [`SurveyError`].
    pub(crate) async fn survey(&self, host: &str) -> Result<Vec<VmLeftovers>, SurveyError> {
        self.answer(host, None).await.map(read)
    }

    /// Starts a VM that is off.
    ///
    /// # Errors
    /// [`SurveyError`].
    pub(crate) async fn start_vm(&self, host: &str, vm: VmGuid) -> Result<(), SurveyError> {
        let answer = self.answer(host, Some(vm)).await?;
        if answer.started { Ok(()) } else { Err(SurveyError::Old) }
    }

    async fn answer(&self, host: &str, start: Option<VmGuid>) -> Result<rpc::Survey, SurveyError> {
        let (sender, answer) = oneshot::channel();
        let now = self.member().clock().monotonic();
        let sought = self.sought(host);
        let asked = self.with_term(|term| ask(term, host, now, sought, start, Some(sender)));
        if asked.flatten().is_none() {
            return Err(SurveyError::Silent);
        }
        match tokio::time::timeout(PATIENCE, answer).await {
            Err(_) => Err(SurveyError::Late),
            // The session has ended.
            Ok(Err(_)) => Err(SurveyError::Silent),
            Ok(Ok(survey)) if !survey.error.is_empty() => Err(SurveyError::Refused(survey.error)),
            Ok(Ok(survey)) => Ok(survey),
        }
    }

    /// Sends surveys to the agents that are due.
    pub(super) fn look_at_hosts(&self) {
        let (now, every) = (self.member().clock().monotonic(), self.settings().look_every);
        let leaving: Vec<String> = self.member().replica().read(|state| {
            state.hosts.keys().filter(|host| state.is_leaving(host)).cloned().collect()
        });
        let due = self.with_term(|term| {
            let due = term.agents.iter().filter(|(host, agent)| {
                let every = if leaving.contains(host) { every.min(LEAVING) } else { every };
                agent.sent.welcome && agent.surveys.is_due(now, every)
            });
            due.map(|(host, _)| host.clone()).collect::<Vec<String>>()
        });
        for host in due.unwrap_or_default() {
            let sought = self.sought(&host);
            self.with_term(|term| ask(term, &host, now, sought, None, None));
        }
    }

    /// VMs of the host's realm that no host reports, and that the survey should search for.
    fn sought(&self, host: &str) -> Vec<VmGuid> {
        let sought = self.with_term(|term| {
            self.member().replica().read(|state| {
                let realm = state.hosts.get(host).map(|h| h.realm.as_str()).unwrap_or_default();
                term.follow.sought(realm, state)
            })
        });
        let guids = sought.unwrap_or_default().into_iter().map(|vm| vm.guid);
        guids.take(MOST_SOUGHT).collect()
    }

    /// Handles an agent's answer to a survey.
    pub(crate) async fn surveyed(&self, session: &AgentSession, mut survey: rpc::Survey) {
        let now_ms = self.member().clock().unix_millis();
        let search = survey.search.take();
        let mut lasting = None;
        let searched = self.with_term(|term| {
            let LeaderTerm { agents, leftovers, .. } = term;
            let agent = agents.get_mut(&session.host).filter(|a| a.number() == session.number)?;
            agent.surveys.unanswered &= survey.number != agent.surveys.last;
            let waiting = agent.surveys.waiting.remove(&survey.number);
            let searched = search.and_then(|s| agent.surveys.searched(session, survey.number, s));
            if survey.error.is_empty() {
                let own = |vm: &VmLeftovers| vm.vm.realm == session.realm;
                let found = read(survey.clone()).into_iter().filter(own).collect();
                let replica = self.member().replica();
                lasting =
                    replica.read(|state| leftovers.surveyed(&session.host, found, state, now_ms));
            }
            if let Some(waiting) = waiting {
                // The caller may be gone.
                let _ = waiting.send(survey);
            }
            searched
        });
        if let Some(vms) = lasting {
            let change = Change::Lasting { host: session.host.clone(), vms };
            if let Err(error) = self.propose(change).await {
                // The next survey reports it again.
                tracing::debug!(%error, host = session.host, "what lasts there was not recorded");
            }
        }
        if let Some(searched) = searched.flatten() {
            // Queued with the agents' other reports, so that a VM that appears meanwhile is not
            // declared absent.
            self.report(session.term, Event::Searched(searched)).await;
        }
    }

    /// Alarms about conditions that last too long on hosts.
    pub(crate) fn trace_alarms(&self) -> Vec<Alarm> {
        let (now, bearable) = (self.member().clock().unix_millis(), self.settings().bearable);
        let alarms = self.with_term(|term| {
            self.member().replica().read(|state| term.leftovers.alarms(state, &bearable, now))
        });
        alarms.unwrap_or_default()
    }
}

impl Asked {
    /// Only the answer to the last survey counts as a search. So a host that needs longer than the
    /// interval gets the time to answer.
    fn is_due(&self, now: Duration, every: Duration) -> bool {
        let pause = if self.unanswered { every.max(PATIENCE) } else { every };
        self.at.is_none_or(|at| now >= at + pause)
    }

    /// The search result in an answer. `None` if the answer does not belong to the last survey,
    /// because only that one's time is known.
    fn searched(
        &self,
        session: &AgentSession,
        number: u64,
        search: rpc::Search,
    ) -> Option<Searched> {
        let asked = self.at.filter(|_| number == self.last && !self.sought.is_empty())?;
        // If an id cannot be read, all VMs in the search count as found, so that none is declared
        // absent by mistake.
        let found: Option<Vec<VmGuid>> = search.found.iter().map(|vm| vm.parse().ok()).collect();
        Some(Searched {
            host: session.host.clone(),
            realm: session.realm.clone(),
            asked,
            sought: self.sought.clone(),
            found: found.unwrap_or_else(|| self.sought.clone()),
            cluster: search.cluster_hosts,
        })
    }
}

/// Sends a survey. `None` if the host has no agent here, or its queue is full.
fn ask(
    term: &mut LeaderTerm,
    host: &str,
    now: Duration,
    sought: Vec<VmGuid>,
    start: Option<VmGuid>,
    waiter: Option<oneshot::Sender<rpc::Survey>>,
) -> Option<()> {
    let agent = term.agents.get_mut(host)?;
    let asked = &mut agent.surveys;
    asked.last += 1;
    asked.at = Some(now);
    let names = sought.iter().map(ToString::to_string).collect();
    asked.sought = sought;
    let start = start.map(|vm| vm.to_string()).unwrap_or_default();
    let request = What::Survey(rpc::SurveyRequest { number: asked.last, sought: names, start });
    agent.down.try_send(Ok(rpc::AgentDown { what: Some(request) })).ok()?;
    asked.unanswered = true;
    asked.waiting.retain(|_, waiting| !waiting.is_closed());
    if let Some(waiter) = waiter {
        asked.waiting.insert(asked.last, waiter);
    }
    Some(())
}

fn read(survey: rpc::Survey) -> Vec<VmLeftovers> {
    let vms = survey.vms.into_iter().filter_map(|vm| match from_message(vm) {
        Ok(vm) => Some(vm),
        Err(error) => {
            tracing::warn!(%error, "a VM of a survey was left out");
            None
        }
    });
    vms.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_host_is_not_asked_again_before_it_has_answered() {
        let every = Duration::from_secs(5);
        let slow = Asked { at: Some(Duration::ZERO), unanswered: true, ..Asked::default() };
        assert_eq!([every, PATIENCE].map(|now| slow.is_due(now, every)), [false, true]);
        assert!(Asked { unanswered: false, ..slow }.is_due(every, every));
    }
}
