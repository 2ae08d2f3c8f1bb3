//! Time limits that measure progress.
//!
//! The requests of a session share a link and a disk, so one may wait long for its turn. Its time
//! starts anew whenever the connection has carried data, or an earlier request has been answered.
//! Neither keeps a request alive that the node has passed over for very many later ones.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// Less traffic than this may be keep-alive packets and unanswered requests, bytes.
pub const MIN_PROGRESS_BYTES: u64 = 32 << 10;
/// How often the traffic is looked at within a time limit.
const SAMPLES_PER_LIMIT: u32 = 10;
/// A request hangs if this many later ones have begun: four times what a node serves at once.
const MAX_LATER_REQUESTS: u64 = 1024;

/// The open requests of a session.
#[derive(Debug, Default)]
pub(super) struct OpenRequests(Mutex<RequestTable>);

#[derive(Debug, Default)]
struct RequestTable {
    next_number: u64,
    /// When each request began, or an earlier one was last answered.
    advanced_at: BTreeMap<u64, Instant>,
}

impl OpenRequests {
    /// Runs a request. `None` if there was no progress for `limit`. `traffic` returns the bytes that
    /// the connection has carried so far.
    pub(super) async fn run<T, E>(
        &self,
        limit: Duration,
        traffic: impl Fn() -> u64,
        request: impl Future<Output = Result<T, E>>,
    ) -> Option<Result<T, E>> {
        let entry = self.begin();
        let mut request = std::pin::pin!(request);
        let mut deadline = Instant::now() + limit;
        // Most requests end before the first sample, and never ask the connection.
        let mut counted_bytes = None;

        while Instant::now() < deadline {
            let next_sample = deadline.min(Instant::now() + limit / SAMPLES_PER_LIMIT);
            if let Ok(result) = timeout_at(next_sample, &mut request).await {
                if result.is_ok() {
                    entry.note_answer();
                }
                return Some(result);
            }

            let Some(advanced_at) = entry.advanced_at() else { continue };
            deadline = deadline.max(advanced_at + limit);

            let bytes = traffic();
            if bytes.saturating_sub(*counted_bytes.get_or_insert(bytes)) >= MIN_PROGRESS_BYTES {
                counted_bytes = Some(bytes);
                deadline = Instant::now() + limit;
            }
        }
        None
    }

    fn begin(&self) -> RequestEntry<'_> {
        let mut table = self.0.lock();
        let number = table.next_number;
        table.next_number += 1;
        table.advanced_at.insert(number, Instant::now());
        RequestEntry { requests: self, number }
    }
}

/// Leaves the table when it is dropped.
struct RequestEntry<'a> {
    requests: &'a OpenRequests,
    number: u64,
}

impl RequestEntry<'_> {
    fn note_answer(&self) {
        let now = Instant::now();
        for (_, advanced_at) in self.requests.0.lock().advanced_at.range_mut(self.number..) {
            *advanced_at = now;
        }
    }

    /// `None` once the request has been passed over.
    fn advanced_at(&self) -> Option<Instant> {
        let table = self.requests.0.lock();
        let is_waiting_in_turn = table.next_number - self.number <= MAX_LATER_REQUESTS;
        table.advanced_at.get(&self.number).copied().filter(|_| is_waiting_in_turn)
    }
}

impl Drop for RequestEntry<'_> {
    fn drop(&mut self) {
        self.requests.0.lock().advanced_at.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use outrider_proto::time::HOUR;
    use tokio::time::sleep;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(30);

    async fn answer_after(time: Duration) -> Result<(), ()> {
        sleep(time).await;
        Ok(())
    }

    /// The traffic of a link that carries so many bytes a second for some time.
    fn link(rate: u64, lasts: Duration) -> impl Fn() -> u64 {
        let began = Instant::now();
        move || began.elapsed().min(lasts).as_secs() * rate
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_for_as_long_as_a_slow_link_carries_data() {
        let requests = OpenRequests::default();
        let answer = requests.run(LIMIT, link(8_000, HOUR), answer_after(20 * LIMIT)).await;
        assert_eq!(answer, Some(Ok(())));

        let began = Instant::now();
        assert_eq!(requests.run(LIMIT, link(250_000, 5 * LIMIT), answer_after(HOUR)).await, None);
        assert_eq!(began.elapsed(), 6 * LIMIT, "the limit counts from the last data");
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_behind_those_that_a_slow_disk_answers_one_by_one() {
        let requests = OpenRequests::default();
        let queue = (1..=10).map(|turn| requests.run(LIMIT, || 0, answer_after(turn * LIMIT / 2)));
        assert_eq!(join_all(queue).await, [Some(Ok(())); 10]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_node_is_left_after_one_limit_despite_its_keep_alive_packets() {
        let requests = OpenRequests::default();
        let began = Instant::now();
        let queue = (0..10).map(|_| requests.run(LIMIT, link(100, HOUR), answer_after(HOUR)));
        assert_eq!(join_all(queue).await, [None; 10]);
        assert_eq!(began.elapsed(), LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_is_passed_over_ends_although_the_link_is_busy() {
        let requests = OpenRequests::default();
        let hung = requests.run(LIMIT, link(1 << 20, HOUR), answer_after(3 * LIMIT));
        let later = async {
            for _ in 0..MAX_LATER_REQUESTS {
                requests.run(LIMIT, || 0, answer_after(Duration::from_millis(10))).await;
            }
        };
        assert_eq!(tokio::join!(biased; hung, later).0, None);
    }
}
