//! Live changes as server-sent events. One task checks for changes on behalf of all open pages.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use outrider_api as api;
use outrider_api::call::NotJson;
use outrider_control::alarm::AlarmCode;
use outrider_control::protection::Condition;
use outrider_coordinator::api::operator::job_view;
use outrider_proto::ids::{GroupId, JobId};
use outrider_state::State;
use outrider_state::jobs::{JobEnd, JobStage};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

use crate::console::Console;
use crate::console::feed::Changes;
use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::output::{MediaTypes, Output, SchemaSet};
use crate::http::route::Route;

/// Interval between two checks. Quick enough for users, and cheap for ten thousand VMs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a check waits for the other coordinators.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of waiting jobs that have events. The run of a group may queue thousands.
const MAX_PENDING_JOBS: usize = 100;
/// Reloading pages may take this fraction of the time (one in `RELOAD_COST_FACTOR`), so changes are announced
/// less often in a large fabric. None waits longer than `MAX_DELAY`.
const RELOAD_COST_FACTOR: u32 = 100;
const MAX_DELAY: Duration = Duration::from_secs(5);

pub(super) fn routes() -> Vec<Route> {
    api::event_calls!(Route)
}

/// The fabric at the last check.
#[derive(Default)]
struct LastCheck {
    state: State,
    jobs: BTreeMap<JobId, api::Job>,
    alarms: Vec<(AlarmCode, String)>,
    conditions: BTreeMap<Condition, usize>,
    /// Changes that are not announced yet.
    topics: BTreeSet<&'static str>,
    /// When changes were last announced, by the member's monotonic clock.
    announced: Duration,
}

impl Console {
    /// Sends changes to open pages until the token is cancelled.
    pub(crate) async fn watch(&self, stop: CancellationToken) {
        let (mut seen, mut led) = (LastCheck::default(), false);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            self.check_for_leader();
            let leads = self.leader.member().leads().is_some();
            let moved = leads != std::mem::replace(&mut led, leads);
            if self.feed.0.receiver_count() == 0 {
                seen = LastCheck::default();
                self.cache.clear();
                continue;
            }
            let changes = if moved {
                Changes { moved, ..Changes::default() }
            } else {
                let is_current = leads && self.has_quorum().await;
                Changes { is_current, ..self.check(&mut seen) }
            };
            // An empty result is sent, too: it makes each stream check its caller. The last page may just
            // have closed.
            let _ = self.feed.0.send(Arc::new(changes));
        }
    }

    /// A leader that is cut off from the others does not notice that by itself.
    async fn has_quorum(&self) -> bool {
        let confirmation = self.leader.member().confirm_leadership();
        matches!(tokio::time::timeout(QUORUM_TIMEOUT, confirmation).await, Ok(Ok(_)))
    }

    fn check(&self, seen: &mut LastCheck) -> Changes {
        let old = std::mem::replace(&mut seen.state, self.read(State::clone));
        let mut changes = Changes { jobs: self.changed_jobs(seen), ..Changes::default() };
        let alarms: Vec<_> = outrider_coordinator::alarms::active(&self.leader)
            .into_iter()
            .map(|a| (a.code, a.object))
            .collect();
        let conditions = self.leader.protection().counts();
        let new = &seen.state;
        let ended = new.jobs.ended_since(&old.jobs);
        let failed = ended
            .iter()
            .any(|job| matches!(job.stage, JobStage::Ended { end: JobEnd::Failed, .. }));
        // Their progress has no events of its own.
        let has_storage_jobs = !new.job_log.running().is_empty()
            || old.job_log.storage_jobs().next() != new.job_log.storage_jobs().next();
        let has_new_scan_end = old.scans.ended().next() != new.scans.ended().next();
        let has_scans = has_new_scan_end || new.scans.open().next().is_some();
        let has_new_findings = old.findings.revision() != new.findings.revision();
        let topics = [
            ("jobs", !ended.is_empty() || has_storage_jobs || has_scans),
            ("failures", failed || has_new_scan_end),
            ("vms", !old.vms.ptr_eq(&new.vms) || has_new_findings || conditions != seen.conditions),
            (
                "points",
                old.points.len() != new.points.len()
                    || has_new_findings
                    || old.points.ways_back().count() != new.points.ways_back().count(),
            ),
            (
                "groups",
                old.groups != new.groups || old.scans.stored_rules().ne(new.scans.stored_rules()),
            ),
            ("findings", old.findings.revision() != new.findings.revision()),
            ("hosts", old.hosts != new.hosts),
            ("people", old.access != new.access),
            ("alarms", alarms != seen.alarms || old.acknowledged != new.acknowledged),
            ("receivers", old.receivers != new.receivers),
            ("storage", old.storage != new.storage),
            ("targets", old.offsite != new.offsite),
            ("standbys", old.standbys != new.standbys),
        ];
        (seen.alarms, seen.conditions) = (alarms, conditions);
        seen.topics
            .extend(topics.into_iter().filter_map(|(topic, changed)| changed.then_some(topic)));
        let now = self.leader.member().clock().monotonic();
        if !seen.topics.is_empty()
            && now >= seen.announced + (self.cache.cost() * RELOAD_COST_FACTOR).min(MAX_DELAY)
        {
            self.cache.clear();
            seen.announced = now;
            changes.topics.extend(std::mem::take(&mut seen.topics));
        }
        changes
    }

    fn changed_jobs(&self, seen: &mut LastCheck) -> Vec<(Option<GroupId>, String)> {
        let (outlook, state) = (self.leader.outlook(), &seen.state);
        let before = std::mem::take(&mut seen.jobs);
        let (running, waiting): (Vec<_>, Vec<_>) =
            state.jobs.unfinished().partition(|job| job.lease().is_some());
        let ended =
            before.keys().filter_map(|id| state.jobs.get(*id)).filter(|job| job.has_ended());
        let mut changed = Vec::new();
        for job in
            running.into_iter().chain(waiting.into_iter().take(MAX_PENDING_JOBS)).chain(ended)
        {
            let shown = job_view(state, &outlook, job);
            let before = before.get(&job.id);
            if before.is_none_or(|before| before.state != shown.state) {
                seen.topics.insert("jobs");
            }
            if before != Some(&shown) {
                let group = state.group_of(state.listed_instance(&job.vm)).map(|(id, _)| id);
                changed.push((group, to_json(&shown)));
            }
            if !job.has_ended() {
                seen.jobs.insert(job.id, shown);
            }
        }
        changed
    }
}

/// An open event stream.
struct EventStream {
    console: Arc<Console>,
    headers: HeaderMap,
    changes: broadcast::Receiver<Arc<Changes>>,
    ended: bool,
}

impl EventStream {
    /// The events of the next check. `None` when the stream, the session or the token has ended.
    async fn next(mut self) -> Option<(Vec<Event>, Self)> {
        if self.ended {
            return None;
        }
        let stop = self.console.tasks.token();
        let changes = match stop.run_until_cancelled(self.changes.recv()).await? {
            Ok(changes) => changes,
            Err(RecvError::Lagged(_)) => return Some((vec![changed(&["everything"])], self)),
            Err(RecvError::Closed) => return None,
        };
        let scope = self.console.authenticate(&self.headers)?.scope;
        let jobs = changes.jobs.iter().filter(|(group, _)| scope.shows(*group));
        let mut events: Vec<_> =
            jobs.map(|(_, job)| Event::default().event("job").data(job)).collect();
        events.extend((!changes.topics.is_empty()).then(|| changed(&changes.topics)));
        events.extend(changes.moved.then(|| Event::default().event("moved").data("{}")));
        if changes.is_current {
            events.push(Event::default().event("current").data("{}"));
        }
        self.ended = changes.moved;
        Some((events, self))
    }
}

fn changed(topics: &[&'static str]) -> Event {
    Event::default().event("changed").data(to_json(&api::ChangeEvent { topics: topics.to_vec() }))
}

fn to_json(data: &impl serde::Serialize) -> String {
    serde_json::to_string(data).expect("the keys of events are text")
}

async fn subscribe(call: Call) -> ApiResult<EventStream> {
    let changes = call.console.feed.0.subscribe();
    Ok(EventStream { console: call.console, headers: call.headers, changes, ended: false })
}

impl Output for EventStream {
    type Json = NotJson;

    fn respond(self) -> Response {
        // The first event tells the page that it is connected, and makes it reload what it missed.
        let hello = stream::iter([changed(&["everything"])]);
        let events = hello.chain(stream::unfold(self, Self::next).flat_map(stream::iter));
        Sse::new(events.map(Ok::<_, Infallible>)).keep_alive(KeepAlive::default()).into_response()
    }

    fn describe(schemas: &mut SchemaSet) -> MediaTypes {
        schemas.add::<api::ChangeEvent>();
        vec![("text/event-stream", None)]
    }
}
