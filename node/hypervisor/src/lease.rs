//! The lease of a job, measured by the agent's own monotonic clock.
//!
//! The leader renews a lease in its answer to a heartbeat, while it is provably the leader. The age
//! of the lease counts from the moment when that heartbeat was *sent*. If no renewal arrives within
//! the cutoff, the job closes its handles and makes no more hypervisor calls.
//!
//! A lost lease stays lost, even if renewals arrive late: a process that was suspended finds them
//! all in its socket when it resumes. A lease that was never renewed may itself have waited in a
//! buffer, so it permits only reading. Every mutating call to the hypervisor checks
//! [`Lease::may_mutate`] right before it is made.

use std::sync::Arc;
use std::time::Duration;

use outrider_process::runtime::clock::Clock;
use outrider_proto::ids::{JobId, LeaseEpoch};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Why a job may not continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaseLost {
    /// No renewal within the cutoff.
    #[error(
        "the lease of job {job} (epoch {epoch}) was not renewed within {cutoff:?}: the coordinators could not be reached, \
         or this process was stopped; the next holder of the lease continues"
    )]
    NotRenewed {
        /// Id of the job.
        job: JobId,
        /// Epoch of the lease.
        epoch: LeaseEpoch,
        /// Time without a renewal after which the job has to stop.
        cutoff: Duration,
    },
    /// The coordinator ended the lease.
    #[error("the lease of job {job} (epoch {epoch}) was ended: {reason}")]
    Ended {
        /// Id of the job.
        job: JobId,
        /// Epoch of the lease.
        epoch: LeaseEpoch,
        /// The coordinator's reason, such as `superseded`.
        reason: String,
    },
    /// The previous host has not confirmed yet that it closed its files.
    #[error(
        "job {job} may read but not change anything yet: the host that worked on it before has not closed its files"
    )]
    PredecessorOpen {
        /// Id of the job.
        job: JobId,
    },
    /// No heartbeat has been answered since the lease arrived.
    #[error(
        "job {job} may read but not change anything yet: its lease was not confirmed by the answer to a heartbeat"
    )]
    NeverRenewed {
        /// Id of the job.
        job: JobId,
    },
}

/// One lease. Cheap to share.
#[derive(Clone)]
pub struct Lease {
    inner: Arc<Inner>,
}

struct Inner {
    job: JobId,
    epoch: LeaseEpoch,
    cutoff: Duration,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    held_back: watch::Sender<HeldBack>,
    waits: watch::Sender<String>,
    /// Number of calls that the hypervisor finishes whatever becomes of the lease.
    under_way: watch::Sender<usize>,
    stop: CancellationToken,
}

/// A call that the hypervisor finishes whatever becomes of the lease. It ends when this is dropped.
#[must_use]
pub struct PendingCall(Lease);

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.0.inner.under_way.send_modify(|calls| *calls = calls.saturating_sub(1));
    }
}

/// Reasons why a job may not change anything although its lease is valid.
#[derive(Debug, Clone, Copy)]
struct HeldBack {
    predecessor_open: bool,
    never_renewed: bool,
}

struct State {
    renewed: Duration,
    lost: Option<LeaseLost>,
}

impl std::fmt::Debug for Lease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Lease({} epoch {})", self.inner.job, self.inner.epoch)
    }
}

impl Lease {
    /// Creates a lease that has just arrived.
    pub fn granted(
        job: JobId,
        epoch: LeaseEpoch,
        cutoff: Duration,
        predecessor_open: bool,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let state = Mutex::new(State { renewed: clock.monotonic(), lost: None });
        Self {
            inner: Arc::new(Inner {
                job,
                epoch,
                cutoff,
                clock,
                state,
                held_back: watch::Sender::new(HeldBack { predecessor_open, never_renewed: true }),
                waits: watch::Sender::default(),
                under_way: watch::Sender::default(),
                stop: CancellationToken::new(),
            }),
        }
    }

    /// Id of the job.
    pub fn job(&self) -> JobId {
        self.inner.job
    }

    /// Epoch of the lease.
    pub fn epoch(&self) -> LeaseEpoch {
        self.inner.epoch
    }

    /// Reports to the operators what the job waits for and what they can do about it. An empty text
    /// means that the job continues.
    pub fn report_wait(&self, reason: &str) {
        self.inner.waits.send_if_modified(|waits| {
            let changed = waits != reason;
            if changed {
                reason.clone_into(waits);
            }
            changed
        });
    }

    /// What the job waits for; the receiver sees every change.
    pub fn waits(&self) -> watch::Receiver<String> {
        self.inner.waits.subscribe()
    }

    /// Marks a call whose result has to be awaited even if the lease is lost meanwhile.
    pub fn begin_call(&self) -> PendingCall {
        self.inner.under_way.send_modify(|calls| *calls += 1);
        PendingCall(self.clone())
    }

    /// Whether such a call is in progress.
    #[must_use]
    pub fn has_pending_call(&self) -> bool {
        *self.inner.under_way.borrow() > 0
    }

    /// Waits until no such call is under way.
    pub async fn calls_ended(&self) {
        let mut under_way = self.inner.under_way.subscribe();
        // The sender lives as long as `self`.
        drop(under_way.wait_for(|calls| *calls == 0).await);
    }

    /// Whether the job may continue to read and send.
    ///
    /// # Errors
    /// [`LeaseLost`]; it is permanent.
    pub fn check(&self) -> Result<(), LeaseLost> {
        let lost = self.inner.looked_at().lost.clone();
        match lost {
            Some(lost) => {
                self.inner.stop.cancel();
                Err(lost)
            }
            None => Ok(()),
        }
    }

    /// Whether a coordinator ended the lease. One that was not renewed in time is lost, too, but then
    /// no coordinator may be there to give the job to anybody else.
    pub fn was_ended(&self) -> bool {
        matches!(self.inner.looked_at().lost, Some(LeaseLost::Ended { .. }))
    }

    /// Whether the job may now make a call that changes something at the hypervisor.
    ///
    /// # Errors
    /// [`LeaseLost::PredecessorOpen`] and [`LeaseLost::NeverRenewed`] are temporary; all other
    /// errors are permanent.
    pub fn may_mutate(&self) -> Result<(), LeaseLost> {
        self.check()?;
        let held_back = *self.inner.held_back.borrow();
        if held_back.never_renewed {
            return Err(LeaseLost::NeverRenewed { job: self.inner.job });
        }
        if held_back.predecessor_open {
            return Err(LeaseLost::PredecessorOpen { job: self.inner.job });
        }
        Ok(())
    }

    /// Waits until [`Lease::may_mutate`] succeeds, or the lease is lost.
    ///
    /// # Errors
    /// [`LeaseLost`].
    pub async fn wait_to_mutate(&self) -> Result<(), LeaseLost> {
        let mut held_back = self.inner.held_back.subscribe();
        // The result of `wait_for` locks the channel. If it was still there when `may_mutate` locks
        // the channel again, a renewal in between would block both threads forever.
        let free = async {
            // The sender lives as long as `self`.
            drop(held_back.wait_for(|h| !h.predecessor_open && !h.never_renewed).await);
        };
        tokio::select! {
            lost = self.lost() => return Err(lost),
            () = free => {}
        }
        self.may_mutate()
    }

    /// Records that the previous host has closed its files.
    pub fn predecessor_closed(&self) {
        self.inner.held_back.send_modify(|h| h.predecessor_open = false);
    }

    /// Renews the lease after the answer to the heartbeat sent at `sent` (the agent's monotonic
    /// clock). A renewal that arrives too late has no effect.
    pub fn renew(&self, sent: Duration) {
        let mut state = self.inner.looked_at();
        if state.lost.is_some() {
            return;
        }
        state.renewed = state.renewed.max(sent);
        drop(state);
        self.inner.held_back.send_if_modified(|h| std::mem::take(&mut h.never_renewed));
    }

    /// Ends the lease on the coordinator's behalf.
    pub fn end(&self, reason: &str) {
        let mut state = self.inner.looked_at();
        if state.lost.is_none() {
            state.lost = Some(LeaseLost::Ended {
                job: self.inner.job,
                epoch: self.inner.epoch,
                reason: reason.to_owned(),
            });
        }
        drop(state);
        self.inner.stop.cancel();
    }

    /// Waits until the lease is lost; returns the reason. Checks the clock at every possible
    /// cutoff.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn lost(&self) -> LeaseLost {
        loop {
            let left = {
                let state = self.inner.looked_at();
                if let Some(lost) = &state.lost {
                    let lost = lost.clone();
                    drop(state);
                    self.inner.stop.cancel();
                    return lost;
                }
                let age = self.inner.clock.monotonic().saturating_sub(state.renewed);
                self.inner.cutoff.saturating_sub(age)
            };
            tokio::select! {
                () = self.inner.stop.cancelled() => {}
                () = tokio::time::sleep(left.max(Duration::from_millis(1))) => {}
            }
        }
    }

    /// A token that is cancelled once the loss of the lease is noticed.
    pub fn stopped(&self) -> CancellationToken {
        self.inner.stop.clone()
    }
}

impl Inner {
    /// Returns the state after checking it against the clock.
    fn looked_at(&self) -> MutexGuard<'_, State> {
        // Code that holds the lock does not panic.
        let mut state = self.state.lock();
        let age = self.clock.monotonic().saturating_sub(state.renewed);
        if state.lost.is_none() && age >= self.cutoff {
            state.lost = Some(LeaseLost::NotRenewed {
                job: self.job,
                epoch: self.epoch,
                cutoff: self.cutoff,
            });
        }
        state
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrider_process::runtime::clock::ManualClock;

    fn lease(predecessor_open: bool) -> (Lease, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::at(0));
        let lease = Lease::granted(
            JobId::random(),
            LeaseEpoch(3),
            Duration::from_secs(20),
            predecessor_open,
            clock.clone(),
        );
        (lease, clock)
    }

    #[test]
    fn a_lease_ends_at_the_cutoff_and_no_late_renewal_revives_it() {
        let (lease, clock) = lease(false);
        clock.advance(Duration::from_secs(19));
        lease.renew(clock.monotonic());
        clock.advance(Duration::from_secs(19));
        assert_eq!(lease.may_mutate(), Ok(()));
        clock.advance(Duration::from_secs(1));
        lease.renew(clock.monotonic());
        assert!(matches!(lease.may_mutate(), Err(LeaseLost::NotRenewed { .. })));
        lease.renew(clock.monotonic());
        assert!(matches!(lease.check(), Err(LeaseLost::NotRenewed { .. })));
        assert!(lease.stopped().is_cancelled());
    }

    #[test]
    fn a_lease_that_lay_in_a_buffer_changes_nothing() {
        let (lease, clock) = lease(false);
        assert!(matches!(lease.may_mutate(), Err(LeaseLost::NeverRenewed { .. })));
        clock.advance(Duration::from_secs(15));
        // The answer to a heartbeat that was sent long ago: the renewal counts from the sending,
        // not from the arrival.
        lease.renew(Duration::from_secs(1));
        assert_eq!(lease.may_mutate(), Ok(()));
        clock.advance(Duration::from_secs(6));
        assert!(matches!(lease.check(), Err(LeaseLost::NotRenewed { .. })));
    }

    #[test]
    fn a_renewal_at_any_moment_blocks_no_waiter() {
        let (lease, _) = lease(false);
        lease.renew(Duration::ZERO);
        let (asks, done) = (lease.clone(), std::sync::mpsc::sync_channel(1));
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                for _ in 0..100_000 {
                    asks.wait_to_mutate().await.expect("it holds");
                }
            });
            done.0.send(()).expect("it is waited for");
        });
        let renews = lease.clone();
        std::thread::spawn(move || {
            while renews.check().is_ok() {
                renews.renew(Duration::ZERO);
            }
        });
        let ended = done.1.recv_timeout(Duration::from_secs(60));
        lease.end("the test is over");
        ended.expect("neither thread waits for the other forever");
    }

    #[tokio::test]
    async fn nothing_is_changed_before_the_predecessor_closed_its_files() {
        let (lease, clock) = lease(true);
        lease.renew(clock.monotonic());
        assert_eq!(lease.check(), Ok(()));
        assert!(matches!(lease.may_mutate(), Err(LeaseLost::PredecessorOpen { .. })));
        let waiting = tokio::spawn({
            let lease = lease.clone();
            async move { lease.wait_to_mutate().await }
        });
        lease.predecessor_closed();
        assert_eq!(waiting.await.expect("no panic"), Ok(()));
    }

    #[tokio::test]
    async fn a_call_that_continues_is_awaited_after_the_lease_was_lost() {
        let (lease, _clock) = lease(false);
        lease.calls_ended().await;
        let call = lease.begin_call();
        lease.end("cancelled");
        let (waits, called) = (lease.clone(), std::sync::atomic::AtomicBool::new(false));
        tokio::join!(
            async {
                waits.calls_ended().await;
                assert!(called.load(std::sync::atomic::Ordering::Relaxed));
            },
            async {
                tokio::task::yield_now().await;
                called.store(true, std::sync::atomic::Ordering::Relaxed);
                drop(call);
            }
        );
        assert!(!lease.has_pending_call());
    }

    #[tokio::test]
    async fn a_superseded_job_is_reported_at_once() {
        let (lease, _clock) = lease(false);
        let waiting = tokio::spawn({
            let lease = lease.clone();
            async move { lease.lost().await }
        });
        lease.end("superseded");
        let lost = waiting.await.expect("no panic");
        assert!(lost.to_string().contains("superseded"), "{lost}");
        assert_eq!(lease.check(), Err(lost));
    }
}
