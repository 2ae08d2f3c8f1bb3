//! Gauges of the off-site targets.

use std::sync::atomic::AtomicU64;

use outrider_state::State;
use outrider_state::offsite::{CopyPolicy, Target};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The value of a gauge for a target at a time, if it has one.
type Reading = fn(&Target, u64) -> Option<u64>;

const GAUGES: [(&str, &str, Reading); 7] = [
    ("target_due_points", "Recovery points that are due to be copied", |target, _| {
        Some(due_times(target).count() as u64)
    }),
    ("target_lag_seconds", "How long the oldest of them has been due", |target, now_ms| {
        Some(due_times(target).min().map_or(0, |due_ms| now_ms.saturating_sub(due_ms) / 1000))
    }),
    (
        "target_lock_seconds",
        "Time until the first lock of a retained copy ends",
        |target, now_ms| {
            let ends = target.repositories.values().map(|repository| repository.immutable_until_ms);
            Some(ends.filter(|ms| *ms > 0).min()?.saturating_sub(now_ms) / 1000)
        },
    ),
    ("target_stored_bytes", "Size of the target at its last maintenance", |target, _| {
        Some(target.repositories.values().filter_map(|r| Some(r.maintenance?.stored_bytes)).sum())
    }),
    ("target_requests", "Requests since the target was added", |t, _| Some(t.usage.requests())),
    ("target_sent_bytes", "Uploads since the target was added", |t, _| Some(t.usage.sent_bytes)),
    ("target_received_bytes", "Egress since the target was added", |t, _| {
        Some(t.usage.received_bytes)
    }),
];

type TargetLabel = [(&'static str, String); 1];

/// They follow the replicated state, so they do not start over with a new leader.
#[derive(Debug, Clone, Default)]
pub(crate) struct TargetGauges([Family<TargetLabel, Gauge<u64, AtomicU64>>; GAUGES.len()]);

impl TargetGauges {
    pub(super) fn register(&self, registry: &mut Registry) {
        for (family, (name, help, _)) in self.0.iter().zip(GAUGES) {
            registry.register(name, format!("{help}, on the leader"), family.clone());
        }
    }

    pub(crate) fn update(&self, state: &State, now_ms: u64) {
        self.clear();
        for target in state.offsite.targets.values() {
            let label = [("target", target.settings.name.clone())];
            for (family, (.., read)) in self.0.iter().zip(GAUGES) {
                if let Some(value) = read(target, now_ms) {
                    family.get_or_create(&label).set(value);
                }
            }
        }
    }

    pub(crate) fn clear(&self) {
        self.0.iter().for_each(Family::clear);
    }
}

fn due_times(target: &Target) -> impl Iterator<Item = u64> {
    target.policies.values().flat_map(CopyPolicy::due).map(|(_, due_ms)| due_ms)
}
