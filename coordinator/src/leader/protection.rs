//! Caches how each VM is protected.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use outrider_control::protection::{Condition, Overview, flaws};
use outrider_control::test_restores::due;
use outrider_state::State;

use super::Leader;
use super::alarms::SETTLING;
use crate::metrics::{InCondition, InGroup, Metrics, gauge};

/// A result is reused for this many times as long as it took to compute, so that computing takes at
/// most a fiftieth of the time.
const SHARE: u32 = 50;
/// With fewer VMs, a result is never reused, so that a command sees the effect of the one before it.
const SMALL: usize = 100;
/// With this many VMs, callers use a result for `GRACE` longer. The update of the metrics renews it
/// in that time, so that no request waits for the computation.
const LARGE: usize = 1_000;
const GRACE: Duration = Duration::from_secs(3);

/// The last result.
#[derive(Debug, Default)]
pub(super) struct Looked(Mutex<Option<Look>>);

#[derive(Debug)]
struct Look {
    /// End of its validity, by the member's monotonic clock.
    until: Duration,
    overview: Arc<Overview>,
}

impl Leader {
    /// The protection of all VMs.
    pub fn protection(&self) -> Arc<Overview> {
        let mut last = self.looked.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.member.clock().monotonic();
        last.take_if(|look| {
            let grace = if look.overview.vms.len() >= LARGE { GRACE } else { Duration::ZERO };
            now >= look.until + grace
        });
        Arc::clone(&last.get_or_insert_with(|| self.judge_all()).overview)
    }

    /// Like [`Self::protection`], but renews a large result while others still use the old one.
    fn renewed_protection(&self) -> Arc<Overview> {
        let last = || self.looked.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.member.clock().monotonic();
        let due = last()
            .as_ref()
            .is_some_and(|look| look.overview.vms.len() >= LARGE && now >= look.until);
        if due {
            let look = self.judge_all();
            *last() = Some(look);
        }
        self.protection()
    }

    fn judge_all(&self) -> Look {
        let clock = self.member.clock();
        let began = clock.monotonic();
        // Works on a clone, so that nothing waits for it.
        let state = self.member.replica().read(State::clone);
        // Storage nodes need some time to find a new leader.
        let settled = self.with_term(|term| began.saturating_sub(term.began) > SETTLING);
        let outage = if settled == Some(true) { self.storage_outage() } else { Vec::new() };
        let overview = Arc::new(Overview::new(&state, &outage, clock.unix_millis()));
        let ended = clock.monotonic();
        let share = if overview.vms.len() < SMALL { 0 } else { SHARE };
        Look { until: ended + ended.saturating_sub(began) * share, overview }
    }

    /// The offline storage nodes without which nothing can be restored. Only the leader knows them.
    pub(super) fn storage_outage(&self) -> Vec<String> {
        let outage = self.with_term(|term| {
            let is_online = |node: &str| term.storage.contains_key(node);
            self.member.replica().read(|state| flaws::storage_outage(state, is_online))
        });
        outage.unwrap_or_default()
    }

    /// Updates the metrics about protection. Only the leader's are meaningful.
    pub(super) fn count_protection(&self) {
        let Metrics { protection, point_age, proof_age, .. } = &self.metrics;
        if self.member.leads().is_none() {
            protection.clear();
            point_age.clear();
            proof_age.clear();
            return;
        }
        let overview = self.renewed_protection();
        let counts = overview.counts();
        for condition in Condition::ALL {
            let count = counts.get(&condition).copied().unwrap_or_default();
            let label = InCondition { condition: condition.as_str() };
            protection.get_or_create(&label).set(gauge(count));
        }
        let now_ms = self.member.clock().unix_millis();
        self.member.replica().read(|state| {
            let oldest = [
                (point_age, overview.oldest_by_group()),
                (proof_age, due::oldest_by_group(state, &overview)),
            ];
            for (ages, oldest) in oldest {
                ages.clear();
                for (group, at_ms) in oldest {
                    if let Some(group) = state.groups.get(&group) {
                        let age = now_ms.saturating_sub(at_ms) / 1000;
                        let label = InGroup { group: group.name.clone() };
                        ages.get_or_create(&label).set(i64::try_from(age).unwrap_or(i64::MAX));
                    }
                }
            }
        });
    }
}
