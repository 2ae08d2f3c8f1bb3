//! True time, and the clocks of the machines.
//!
//! Timers run on the runtime's virtual time, which costs processor time for each tick. Days pass by
//! skipping: the clocks jump, and the next tick of each machine finds what has become due.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(super) use outrider_control::time::millis;
use outrider_process::runtime::clock::Clock;
use parking_lot::Mutex;
use tokio::time::Instant;

/// 2030-01-01, Unix milliseconds.
const EPOCH_MS: u64 = 1_893_456_000_000;

pub(super) struct Clocks {
    began: Instant,
    skipped: Mutex<Duration>,
    /// The part of `skipped` that monotonic clocks have not counted.
    leapt: Mutex<Duration>,
    /// By how much the wall clock of each machine is ahead, seconds.
    offsets: Mutex<BTreeMap<String, i32>>,
    /// The same for all other machines of the fabric.
    shared_offset: Mutex<i32>,
}

struct MachineClock {
    clocks: Arc<Clocks>,
    machine: String,
    started: Duration,
}

impl Clocks {
    pub(super) fn new() -> Self {
        Self {
            began: Instant::now(),
            skipped: Mutex::default(),
            leapt: Mutex::default(),
            offsets: Mutex::default(),
            shared_offset: Mutex::default(),
        }
    }

    /// The clock of a process that starts on this machine now.
    pub(super) fn of(self: &Arc<Self>, machine: &str) -> Arc<dyn Clock> {
        let (clocks, machine) = (Arc::clone(self), machine.to_owned());
        Arc::new(MachineClock { clocks, machine, started: self.monotonic() })
    }

    /// The time that was not skipped.
    pub(super) fn active(&self) -> Duration {
        self.began.elapsed()
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.active() + *self.skipped.lock()
    }

    pub(super) fn true_ms(&self) -> u64 {
        EPOCH_MS + millis(self.elapsed())
    }

    pub(super) fn skip(&self, time: Duration) {
        *self.skipped.lock() += time;
    }

    /// Advances only the dates. To a leader that is no outage, while a long skip is one.
    pub(super) fn leap(&self, time: Duration) {
        self.skip(time);
        *self.leapt.lock() += time;
    }

    fn monotonic(&self) -> Duration {
        self.elapsed() - *self.leapt.lock()
    }

    pub(super) fn set_offset(&self, machine: String, seconds: i32) {
        self.offsets.lock().insert(machine, seconds);
    }

    pub(super) fn set_all(&self, seconds: i32) {
        self.offsets.lock().clear();
        *self.shared_offset.lock() = seconds;
    }

    pub(super) fn are_right(&self) -> bool {
        self.offsets.lock().is_empty() && *self.shared_offset.lock() == 0
    }

    /// What the wall clock of a machine shows, Unix milliseconds.
    pub(super) fn shown_ms(&self, machine: &str) -> u64 {
        let offset =
            self.offsets.lock().get(machine).copied().unwrap_or(*self.shared_offset.lock());
        self.true_ms().saturating_add_signed(i64::from(offset) * 1000)
    }
}

impl Clock for MachineClock {
    fn monotonic(&self) -> Duration {
        self.clocks.monotonic().saturating_sub(self.started)
    }

    fn unix_millis(&self) -> u64 {
        self.clocks.shown_ms(&self.machine)
    }
}
