//! Questions of the leader whose answers take time. The stream continues meanwhile.

use std::collections::VecDeque;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use outrider_proto::rpc::agent_up::What;

/// Number of questions that are worked on at a time.
const MAX_CONCURRENT_QUERIES: usize = 16;
/// Number of questions that wait for their turn. Beyond it the oldest is dropped, which the leader
/// treats like any missing answer.
const MAX_WAITING_QUERIES: usize = 256;

/// The questions of one stream.
#[derive(Default)]
pub(super) struct PendingQueries {
    running: FuturesUnordered<BoxFuture<'static, What>>,
    waiting: VecDeque<BoxFuture<'static, What>>,
}

impl PendingQueries {
    pub(super) fn submit(&mut self, answer: impl Future<Output = What> + Send + 'static) {
        if self.running.len() < MAX_CONCURRENT_QUERIES {
            self.running.push(Box::pin(answer));
            return;
        }

        if self.waiting.len() == MAX_WAITING_QUERIES {
            self.waiting.pop_front();
        }
        self.waiting.push_back(Box::pin(answer));
    }

    /// The next answer; pending while there is no question.
    ///
    /// # Cancel safety
    /// Cancel safe: answers that are worked on continue with the next call.
    pub(super) async fn next(&mut self) -> What {
        let Some(answer) = self.running.next().await else { return std::future::pending().await };

        self.running.extend(self.waiting.pop_front());
        answer
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn questions_that_find_no_free_place_are_answered_later() {
        let mut queries = PendingQueries::default();
        let count = 3 * MAX_CONCURRENT_QUERIES;
        for _ in 0..count {
            queries.submit(async { What::Room(Default::default()) });
        }

        assert_eq!(std::iter::from_fn(|| queries.next().now_or_never()).count(), count);
    }
}
