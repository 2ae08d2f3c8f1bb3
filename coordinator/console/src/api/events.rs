//! Live changes as server-sent events. One task checks for changes on behalf of all open pages.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures::{StreamExt, stream};
use outrider_control::alarm::Code;
use outrider_control::protection::Condition;
use outrider_coordinator::api::operator::job_view;
use outrider_proto::ids::{GroupId, JobId};
use outrider_proto::{json, rpc};
use outrider_state::State;
use outrider_state::jobs::{End, Stage};
use serde_json::json;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

use crate::Console;
use crate::http::call::Call;
use crate::http::error::Answer;

/// Number of checks that a slow page may fall behind before it has to reload everything.
const BEHIND: usize = 16;
/// Interval between two checks. Quick enough for users, and cheap for ten thousand VMs.
const LOOK: Duration = Duration::from_secs(1);
/// Maximum number of waiting jobs that have events. The run of a group may queue thousands.
const WAITING: usize = 100;
/// Reloading pages may take this fraction of the time (one in `SHARE`), so changes are announced
/// less often in a large fabric. None waits longer than `LONGEST`.
const SHARE: u32 = 100;
const LONGEST: Duration = Duration::from_secs(5);

/// The result of one check.
#[derive(Debug, Default)]
struct News {
    /// Jobs that changed, as JSON, each with the group of its VM.
    jobs: Vec<(Option<GroupId>, String)>,
    /// The kinds of objects to reload.
    topics: Vec<&'static str>,
    /// Another coordinator leads now. The page has to reconnect.
    moved: bool,
}

/// Broadcasts news to open pages.
pub(crate) struct Feed(broadcast::Sender<Arc<News>>);

impl Default for Feed {
    fn default() -> Self {
        Self(broadcast::Sender::new(BEHIND))
    }
}

/// The fabric at the last check.
#[derive(Default)]
struct Seen {
    state: State,
    jobs: BTreeMap<JobId, rpc::Job>,
    alarms: Vec<(Code, String)>,
    conditions: BTreeMap<Condition, usize>,
    /// Changes that are not announced yet.
    topics: BTreeSet<&'static str>,
    /// When changes were last announced, by the member's monotonic clock.
    announced: Duration,
}

impl Console {
    /// Sends changes to open pages until the token is cancelled.
    pub(crate) async fn watch(&self, stop: CancellationToken) {
        let (mut seen, mut led) = (Seen::default(), false);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(LOOK) => {}
            }
            self.look_for_leader();
            let leads = self.leader.member().leads().is_some();
            let moved = leads != std::mem::replace(&mut led, leads);
            if self.feed.0.receiver_count() == 0 {
                seen = Seen::default();
                self.shared.clear();
                continue;
            }
            let news = if moved { News { moved, ..News::default() } } else { self.look(&mut seen) };
            // Empty news is sent, too: it makes each stream check its caller. The last page may just
            // have closed.
            let _ = self.feed.0.send(Arc::new(news));
        }
    }

    fn look(&self, seen: &mut Seen) -> News {
        let old = std::mem::replace(&mut seen.state, self.read(State::clone));
        let mut news = News { jobs: self.changed_jobs(seen), ..News::default() };
        let alarms: Vec<_> = outrider_coordinator::alarms::active(&self.leader)
            .into_iter()
            .map(|a| (a.code, a.object))
            .collect();
        let conditions = self.leader.protection().counts();
        let new = &seen.state;
        let ended = new.jobs.ended_since(&old.jobs);
        let failed =
            ended.iter().any(|job| matches!(job.stage, Stage::Ended { end: End::Failed, .. }));
        let topics = [
            ("jobs", !ended.is_empty()),
            ("failures", failed),
            ("vms", !old.vms.ptr_eq(&new.vms) || conditions != seen.conditions),
            ("points", old.points.len() != new.points.len()),
            ("groups", old.groups != new.groups),
            ("hosts", old.hosts != new.hosts),
            ("people", old.people != new.people),
            ("alarms", alarms != seen.alarms),
        ];
        (seen.alarms, seen.conditions) = (alarms, conditions);
        seen.topics
            .extend(topics.into_iter().filter_map(|(topic, changed)| changed.then_some(topic)));
        let now = self.leader.member().clock().monotonic();
        if !seen.topics.is_empty()
            && now >= seen.announced + (self.shared.cost() * SHARE).min(LONGEST)
        {
            self.shared.clear();
            seen.announced = now;
            news.topics.extend(std::mem::take(&mut seen.topics));
        }
        news
    }

    fn changed_jobs(&self, seen: &mut Seen) -> Vec<(Option<GroupId>, String)> {
        let (outlook, state) = (self.leader.outlook(), &seen.state);
        let before = std::mem::take(&mut seen.jobs);
        let (running, waiting): (Vec<_>, Vec<_>) =
            state.jobs.unfinished().partition(|job| job.lease().is_some());
        let ended =
            before.keys().filter_map(|id| state.jobs.get(*id)).filter(|job| job.has_ended());
        let mut changed = Vec::new();
        for job in running.into_iter().chain(waiting.into_iter().take(WAITING)).chain(ended) {
            let shown = job_view(state, &outlook, job);
            let before = before.get(&job.id);
            if before.is_none_or(|before| before.state != shown.state) {
                seen.topics.insert("jobs");
            }
            if before != Some(&shown) {
                let group = state.group_of(&job.vm).map(|(id, _)| id);
                changed.push((group, json::job(&shown).to_string()));
            }
            if !job.has_ended() {
                seen.jobs.insert(job.id, shown);
            }
        }
        changed
    }
}

/// An open event stream.
struct Listener {
    console: Arc<Console>,
    headers: HeaderMap,
    news: broadcast::Receiver<Arc<News>>,
    ended: bool,
}

impl Listener {
    /// The events of the next check. `None` when the stream, the session or the token has ended.
    async fn next(mut self) -> Option<(Vec<Event>, Self)> {
        if self.ended {
            return None;
        }
        let stop = self.console.tasks.token();
        let news = match stop.run_until_cancelled(self.news.recv()).await? {
            Ok(news) => news,
            Err(RecvError::Lagged(_)) => return Some((vec![changed(&["everything"])], self)),
            Err(RecvError::Closed) => return None,
        };
        let scope = self.console.who(&self.headers)?.scope;
        let jobs = news.jobs.iter().filter(|(group, _)| scope.shows(*group));
        let mut events: Vec<_> =
            jobs.map(|(_, job)| Event::default().event("job").data(job)).collect();
        events.extend((!news.topics.is_empty()).then(|| changed(&news.topics)));
        events.extend(news.moved.then(|| Event::default().event("moved").data("{}")));
        self.ended = news.moved;
        Some((events, self))
    }
}

fn changed(topics: &[&str]) -> Event {
    Event::default().event("changed").data(json!({ "topics": topics }).to_string())
}

pub(crate) async fn stream(call: Call) -> Answer {
    let news = call.console.feed.0.subscribe();
    let listener = Listener { console: call.console, headers: call.headers, news, ended: false };
    // The first event tells the page that it is connected, and makes it reload what it missed.
    let hello = stream::iter([changed(&["everything"])]);
    let events = hello.chain(stream::unfold(listener, Listener::next).flat_map(stream::iter));
    Ok(Sse::new(events.map(Ok::<_, Infallible>)).keep_alive(KeepAlive::default()).into_response())
}
