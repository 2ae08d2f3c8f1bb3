//! Caches how each VM is protected.

use std::sync::Arc;
use std::time::Duration;

use outrider_control::protection::ProtectionOverview;
use outrider_control::protection::flaws::storage_outage;
use outrider_state::State;
use parking_lot::Mutex;

use super::Leader;

/// A result is reused for this many times as long as it took to compute.
const REUSE_FACTOR: u32 = 50;
/// With fewer VMs, a result is never reused, so that a command sees the effect of the one before it.
const MIN_CACHED_VMS: usize = 100;
/// With this many VMs, callers use a result for `REFRESH_GRACE` longer. The update of the metrics
/// refreshes it in that time, so that no request waits for the computation.
const MIN_REFRESHED_VMS: usize = 1_000;
const REFRESH_GRACE: Duration = Duration::from_secs(3);
/// The computation reads each recovery point, so this many of them count like a VM for these limits.
const POINTS_PER_VM: usize = 100;

#[derive(Debug, Default)]
pub(super) struct ProtectionCache(Mutex<Option<CachedOverview>>);

#[derive(Debug)]
struct CachedOverview {
    /// End of its validity, by the member's monotonic clock.
    until: Duration,
    /// The number of VMs, or its equivalent in recovery points if that is higher.
    size: usize,
    overview: Arc<ProtectionOverview>,
}

impl CachedOverview {
    fn is_large(&self) -> bool {
        self.size >= MIN_REFRESHED_VMS
    }
}

impl Leader {
    /// The protection of all VMs.
    pub fn protection(&self) -> Arc<ProtectionOverview> {
        let mut cached = self.protection.0.lock();
        let now = self.now().monotonic;
        cached.take_if(|c| {
            now >= c.until + if c.is_large() { REFRESH_GRACE } else { Duration::ZERO }
        });
        Arc::clone(&cached.get_or_insert_with(|| judge_all(self)).overview)
    }

    /// Like [`Self::protection`], but refreshes a large result while others still use the old one.
    pub(crate) fn refreshed_protection(&self) -> Arc<ProtectionOverview> {
        let now = self.now().monotonic;
        let is_due =
            self.protection.0.lock().as_ref().is_some_and(|c| c.is_large() && now >= c.until);
        if is_due {
            let fresh = judge_all(self);
            *self.protection.0.lock() = Some(fresh);
        }
        self.protection()
    }
}

fn judge_all(leader: &Leader) -> CachedOverview {
    let began = leader.now();
    // Works on a clone, so that nothing waits for it.
    let state = leader.member.replica().read(State::clone);
    let outage = leader.ask(|c, cx| c.is_settled(cx).then(|| c.storage_outage(cx)));
    // While storage nodes are still attaching, only missing disks count.
    let outage = outage.unwrap_or_else(|| storage_outage(&state, |_| true));
    let (silent, now_ms) = (leader.ask(|c, _| c.silent_hosts()), leader.now().unix_ms);
    let overview =
        Arc::new(ProtectionOverview::with_silent_hosts(&state, &outage, &silent, now_ms));
    let ended = leader.now();

    let size = overview.vms.len().max(state.points.len() / POINTS_PER_VM);
    let factor = if size < MIN_CACHED_VMS { 0 } else { REUSE_FACTOR };
    let until = ended.monotonic + ended.since(began.monotonic) * factor;
    CachedOverview { until, size, overview }
}
