//! Gauges of the standby VMs, by protection group.

use std::sync::atomic::AtomicU64;

use outrider_api as api;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

type Gauges<const LABELS: usize> = Family<[(&'static str, String); LABELS], Gauge<u64, AtomicU64>>;

#[derive(Debug, Clone, Default)]
pub(crate) struct StandbyGauges {
    states: Gauges<2>,
    lag: Gauges<1>,
}

impl StandbyGauges {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "standbys",
            "Standby VMs in each state, on the leader",
            self.states.clone(),
        );
        registry.register(
            "standby_lag_seconds",
            "Longest time for which a standby has lacked a recovery point, on the leader",
            self.lag.clone(),
        );
    }

    pub(crate) fn update(&self, standbys: &[api::Standby]) {
        self.states.clear();
        self.lag.clear();
        for standby in standbys {
            let group = ("group", standby.group.clone());
            self.states.get_or_create(&[group.clone(), ("state", standby.state.clone())]).inc();
            let lag = self.lag.get_or_create(&[group]);
            lag.set(lag.get().max(standby.lag_ms / 1000));
        }
    }
}
