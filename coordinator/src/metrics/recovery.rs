//! What could be recovered of the VMs of each protection group.

use std::collections::BTreeMap;

use outrider_control::protection::ProtectionOverview;
use outrider_control::protection::recovery::{Objective, summary};
use outrider_state::State;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

type Gauges = Family<[(&'static str, String); 2], Gauge>;

#[derive(Debug, Clone, Default)]
pub(crate) struct RecoveryGauges {
    earliest: Gauges,
    lacking: Gauges,
    missed: Gauges,
    window_start: Gauges,
    window_end: Gauges,
}

impl RecoveryGauges {
    pub(super) fn register(&self, registry: &mut Registry) {
        for (name, help, gauges) in [
            (
                "recovery_timestamp_seconds",
                "Time of the newest point, copy, lock or restore of the worst VM of a group that has one, on the leader",
                &self.earliest,
            ),
            (
                "recovery_lacking_vms",
                "VMs of a group without a point, copy, lock or restore, on the leader",
                &self.lacking,
            ),
            (
                "recovery_missed_vms",
                "VMs that miss a recovery objective of their group, on the leader",
                &self.missed,
            ),
            (
                "recovery_window_start_timestamp_seconds",
                "Start of the newest recovery window of a database in one place, on the leader",
                &self.window_start,
            ),
            (
                "recovery_window_end_timestamp_seconds",
                "End of the newest recovery window of a database in one place, on the leader",
                &self.window_end,
            ),
        ] {
            registry.register(name, help, gauges.clone());
        }
    }

    pub(crate) fn clear(&self) {
        [&self.earliest, &self.lacking, &self.missed, &self.window_start, &self.window_end]
            .into_iter()
            .for_each(Family::clear);
    }

    pub(crate) fn update(&self, state: &State, overview: &ProtectionOverview) {
        let mut groups = BTreeMap::<&str, Vec<_>>::new();
        for vm in overview.vms.values() {
            let group = vm.group.and_then(|id| state.groups.get(&id));
            groups.entry(group.map_or("", |group| &group.name)).or_default().push(vm);
        }
        let groups: Vec<_> = groups.into_iter().map(|(name, vms)| (name, summary(vms))).collect();
        self.clear();
        for (key, vm) in &overview.vms {
            for window in &vm.recovery.windows {
                let name = state.vms.get(key).map_or("", |vm| &vm.name);
                let labels = [("database", name.to_owned()), ("target", window.target.clone())];
                let (from, until) =
                    (window.from_unix_ms.div_ceil(1000), window.until_unix_ms / 1000);
                self.window_start.get_or_create(&labels).set(from.min(until).cast_signed());
                self.window_end.get_or_create(&labels).set(until.cast_signed());
            }
        }
        for (group, totals) in groups {
            let facts = [totals.point, totals.copy, totals.immutability, totals.restore]
                .map(Option::unwrap_or_default);
            for (objective, fact) in Objective::ALL.into_iter().zip(facts) {
                let labels =
                    [("group", group.to_owned()), ("objective", objective.as_str().to_owned())];
                self.lacking
                    .get_or_create(&labels)
                    .set((totals.vms - fact.exempt - fact.vms).into());
                self.missed.get_or_create(&labels).set(fact.missed.into());
                if fact.vms > 0 {
                    self.earliest
                        .get_or_create(&labels)
                        .set((fact.earliest_unix_ms / 1000).cast_signed());
                }
            }
        }
    }
}
