//! Questions of the leader whose answers take time. The stream continues meanwhile.

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use outrider_proto::rpc::agent_up::What;

/// Number of questions that are worked on at a time. The leader does without the answer to further
/// ones.
const MAX_CONCURRENT_QUERIES: usize = 16;

/// The questions of one stream.
#[derive(Default)]
pub(super) struct PendingQueries(FuturesUnordered<BoxFuture<'static, What>>);

impl PendingQueries {
    pub(super) fn submit(&mut self, answer: impl Future<Output = What> + Send + 'static) {
        if self.0.len() < MAX_CONCURRENT_QUERIES {
            self.0.push(Box::pin(answer));
        }
    }

    /// The next answer; pending while there is no question.
    ///
    /// # Cancel safety
    /// Cancel safe: answers that are worked on continue with the next call.
    pub(super) async fn next(&mut self) -> What {
        match self.0.next().await {
            Some(answer) => answer,
            None => std::future::pending().await,
        }
    }
}
