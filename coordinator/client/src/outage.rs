//! Lets a command that waits for work outlast an election, or a restart of the only coordinator.
//!
//! The work goes on without the command, so a missing answer says nothing about its outcome.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

/// How long a command waits for a leader. A machine reboots in less.
pub const OUTAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// A call that is open for this long counts as the start of an outage. It is still searching for a leader.
const NOTICE_DELAY: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A change in the contact with the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutageEvent {
    /// No leader answers.
    Began,
    /// A leader answers again.
    Ended,
}

/// Whether a leader answers.
#[derive(Debug, Default)]
pub(crate) struct LeaderContact {
    /// Before the first answer, a wrong address is likelier than an outage.
    has_answered: AtomicBool,
    is_lost: AtomicBool,
    pub(crate) on_outage: Option<fn(OutageEvent)>,
}

impl LeaderContact {
    /// Repeats a call until it is answered or refused. After `limit`, it returns the last failure.
    pub(crate) async fn outlast<T, Call: Future<Output = Result<T, Status>>>(
        &self,
        limit: Duration,
        is_outage: impl Fn(&Status) -> bool,
        ask: impl Fn() -> Call,
    ) -> Result<T, Status> {
        let began = Instant::now();
        loop {
            let mut call = pin!(ask());
            let result = match timeout(NOTICE_DELAY, &mut call).await {
                Ok(result) => result,
                Err(_) => {
                    self.lose();
                    call.await
                }
            };
            if !result.as_ref().is_err_and(&is_outage) {
                self.confirm();
                return result;
            }

            self.lose();
            if !self.is_lost() || began.elapsed() >= limit {
                return result;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Records that some coordinator has answered, so that the addresses are right.
    pub(crate) fn note_answer(&self) {
        self.has_answered.store(true, Ordering::Relaxed);
    }

    pub(crate) fn confirm(&self) {
        self.note_answer();
        if self.is_lost.swap(false, Ordering::Relaxed) {
            self.report(OutageEvent::Ended);
        }
    }

    pub(crate) fn lose(&self) {
        if self.has_answered.load(Ordering::Relaxed) && !self.is_lost.swap(true, Ordering::Relaxed)
        {
            self.report(OutageEvent::Began);
        }
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    fn report(&self, event: OutageEvent) {
        if let Some(on_outage) = self.on_outage {
            on_outage(event);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tonic::Code;

    use super::*;

    /// Fails with these codes, and then answers.
    async fn poll(contact: &LeaderContact, limit: Duration, failures: &[Code]) -> Result<(), Code> {
        let failures = RefCell::new(failures.iter());
        let ask = || {
            let failure = failures.borrow_mut().next();
            std::future::ready(failure.map_or(Ok(()), |code| Err(Status::new(*code, ""))))
        };
        let is_outage = |failure: &Status| failure.code() == Code::Unavailable;
        contact.outlast(limit, is_outage, ask).await.map_err(|failure| failure.code())
    }

    #[tokio::test]
    async fn only_an_outage_after_a_first_answer_is_waited_for_and_only_up_to_the_limit() {
        let contact = LeaderContact::default();
        let outage = [Code::Unavailable; 2];
        assert_eq!(poll(&contact, OUTAGE_TIMEOUT, &outage).await, Err(Code::Unavailable));
        assert!(!contact.is_lost(), "the address may be wrong");

        contact.confirm();
        assert_eq!(poll(&contact, OUTAGE_TIMEOUT, &outage).await, Ok(()));
        assert!(!contact.is_lost());

        let refusal = [Code::Unavailable, Code::NotFound];
        assert_eq!(poll(&contact, OUTAGE_TIMEOUT, &refusal).await, Err(Code::NotFound));
        assert!(!contact.is_lost());

        assert_eq!(poll(&contact, Duration::ZERO, &outage).await, Err(Code::Unavailable));
        assert!(contact.is_lost());
    }
}
