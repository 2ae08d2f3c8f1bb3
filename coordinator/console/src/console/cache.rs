//! Answers that open pages share.
//!
//! After an event, all pages that show the same thing make the same request. Any answer computed
//! since that event is recent enough for them, because another event follows each later change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Bytes, to_bytes};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use outrider_coordinator::access::scope::Scope;
use outrider_proto::error_code::INTERNAL;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::error::{ApiError, ApiResult};

/// Free space and ages change without an event.
const MAX_AGE: Duration = Duration::from_secs(5);
const MAX_ANSWERS: usize = 128;

type Slot = Arc<OnceCell<(HeaderMap, Bytes)>>;

/// The answers since the last event.
#[derive(Default)]
pub(crate) struct AnswerCache(Mutex<CachedAnswers>);

#[derive(Default)]
struct CachedAnswers {
    /// By scope and URI, with the time of the first request.
    answers: BTreeMap<(Scope, String), (Instant, Slot)>,
    cost: Duration,
}

impl AnswerCache {
    /// Awaits `answer`, or the answer to the same request of another page.
    pub(crate) async fn get_or_compute(
        &self,
        scope: Scope,
        uri: String,
        answer: impl Future<Output = ApiResult<Response>>,
    ) -> ApiResult<Response> {
        let slot = self.slot(scope, uri, Instant::now());
        let compute = async {
            let began = Instant::now();
            let (parts, body) = answer.await?.into_parts();
            self.0.lock().cost += began.elapsed();
            let body = to_bytes(body, usize::MAX).await;
            body.map(|body| (parts.headers, body))
                .map_err(|error| ApiError::new(&INTERNAL, error.to_string()))
        };
        Ok(slot.get_or_try_init(|| compute).await?.clone().into_response())
    }

    /// How long it took to compute the answers since the last event.
    pub(crate) fn cost(&self) -> Duration {
        self.0.lock().cost
    }

    /// Drops all answers. Call it before an event makes pages reload.
    pub(crate) fn clear(&self) {
        *self.0.lock() = CachedAnswers::default();
    }

    fn slot(&self, scope: Scope, uri: String, now: Instant) -> Slot {
        let answers = &mut self.0.lock().answers;
        answers.retain(|_, (requested, _)| now < *requested + MAX_AGE);
        let key = (scope, uri);
        if answers.len() >= MAX_ANSWERS && !answers.contains_key(&key) {
            return Slot::default();
        }
        Arc::clone(&answers.entry(key).or_insert_with(|| (now, Slot::default())).1)
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::GroupId;

    use super::*;

    #[test]
    fn an_answer_is_shared_within_one_scope_until_an_event_or_its_end() {
        let (cache, now) = (AnswerCache::default(), Instant::now());
        let slot = |uri: &str, at| cache.slot(Scope::default(), uri.to_owned(), at);
        let first = slot("/vms", now);
        assert!(Arc::ptr_eq(&first, &slot("/vms", now)));
        let scoped = cache.slot(Scope([GroupId::random()].into()), "/vms".to_owned(), now);
        assert!(!Arc::ptr_eq(&first, &scoped));
        cache.clear();
        let second = slot("/vms", now);
        assert!(!Arc::ptr_eq(&first, &second));
        assert!(!Arc::ptr_eq(&second, &slot("/vms", now + MAX_AGE)));
        for n in 0..2 * MAX_ANSWERS {
            slot(&format!("/vms?offset={n}"), now + MAX_AGE);
        }
        assert_eq!(cache.0.lock().answers.len(), MAX_ANSWERS);
    }
}
