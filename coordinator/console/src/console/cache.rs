//! Answers that open pages share.
//!
//! After an event, all pages that show the same thing ask the same question. Any answer computed
//! since that event is recent enough for them, because another event follows each later change.
//! Pages mark these requests with a header. All other requests get an answer of their own.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::body::{Bytes, to_bytes};
use axum::http::HeaderMap;
use axum::response::IntoResponse;
use outrider_coordinator::acting::scope;
use outrider_coordinator::scope::Scope;
use outrider_proto::error_code::INTERNAL;
use tokio::sync::OnceCell;

use crate::api::table::Route;
use crate::http::call::Call;
use crate::http::error::{Answer, Failure};

/// Header of a request that follows an event.
const REFRESH: &str = "x-outrider-refresh";
/// Calls below these paths give the same answer to all callers of one scope.
const ALIKE: [&str; 10] = [
    "overview",
    "alarms",
    "storage",
    "coordinators",
    "hosts",
    "groups",
    "vms",
    "jobs",
    "report",
    "statistics",
];
/// Longest life of an answer. Free space and ages change without an event.
const LASTS: Duration = Duration::from_secs(5);
/// Maximum number of answers that are kept.
const MOST: usize = 128;

type Slot = Arc<OnceCell<(HeaderMap, Bytes)>>;

/// The answers since the last event.
#[derive(Default)]
pub(crate) struct Shared(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    /// By scope and URI, with the time of the first request.
    answers: BTreeMap<(Scope, String), (Instant, Slot)>,
    cost: Duration,
}

/// Runs a call, or waits for the answer to the same call of another page.
pub(crate) async fn answer(route: &Route, call: Call) -> Answer {
    let alike = route.path.split('/').nth(3).is_some_and(|first| ALIKE.contains(&first));
    // Spreadsheets are large, and no page refreshes one.
    let export = call.uri.query().is_some_and(|query| query.contains("format="));
    if route.verb != "GET" || !alike || export || call.stale || !call.headers.contains_key(REFRESH)
    {
        return (route.run)(call).await;
    }
    let console = Arc::clone(&call.console);
    let slot = console.shared.slot(scope(), call.uri.to_string(), Instant::now());
    let compute = async {
        let began = Instant::now();
        let (parts, body) = (route.run)(call).await?.into_parts();
        console.shared.lock().cost += began.elapsed();
        let body = to_bytes(body, usize::MAX).await;
        body.map(|body| (parts.headers, body))
            .map_err(|error| Failure::new(&INTERNAL, error.to_string()))
    };
    Ok(slot.get_or_try_init(|| compute).await?.clone().into_response())
}

impl Shared {
    /// How long it took to compute the answers since the last event.
    pub(crate) fn cost(&self) -> Duration {
        self.lock().cost
    }

    /// Drops all answers. Call it before an event makes pages ask again.
    pub(crate) fn clear(&self) {
        *self.lock() = Kept::default();
    }

    fn slot(&self, scope: Scope, uri: String, now: Instant) -> Slot {
        let answers = &mut self.lock().answers;
        answers.retain(|_, (asked, _)| now < *asked + LASTS);
        let key = (scope, uri);
        if answers.len() >= MOST && !answers.contains_key(&key) {
            return Slot::default();
        }
        Arc::clone(&answers.entry(key).or_insert_with(|| (now, Slot::default())).1)
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::GroupId;

    use super::*;

    #[test]
    fn an_answer_is_shared_within_one_scope_until_an_event_or_its_end() {
        let (shared, now) = (Shared::default(), Instant::now());
        let slot = |uri: &str, at| shared.slot(Scope::default(), uri.to_owned(), at);
        let first = slot("/vms", now);
        assert!(Arc::ptr_eq(&first, &slot("/vms", now)));
        let confined = shared.slot(Scope([GroupId::random()].into()), "/vms".to_owned(), now);
        assert!(!Arc::ptr_eq(&first, &confined));
        shared.clear();
        let second = slot("/vms", now);
        assert!(!Arc::ptr_eq(&first, &second));
        assert!(!Arc::ptr_eq(&second, &slot("/vms", now + LASTS)));
        for n in 0..2 * MOST {
            slot(&format!("/vms?offset={n}"), now + LASTS);
        }
        assert_eq!(shared.lock().answers.len(), MOST);
    }
}
