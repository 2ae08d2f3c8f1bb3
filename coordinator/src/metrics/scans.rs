//! Metrics of scans. Each coordinator counts its own work.

use outrider_proto::scan::ScanProgress;
use outrider_state::State;
use outrider_state::scans::Scan;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::{OutcomeLabel, gauge};

#[derive(Debug, Clone, Default)]
pub(crate) struct ScanMetrics {
    open: Gauge,
    waiting_points: Gauge,
    points: Family<OutcomeLabel, Counter>,
    files: Counter,
    bytes: Counter,
}

impl ScanMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        for outcome in ["scanned", "failed"] {
            self.points.get_or_create(&OutcomeLabel { outcome }).inc_by(0);
        }

        registry.register("scans_open", "Scans that have not ended", self.open.clone());
        registry.register(
            "scan_points_waiting",
            "Recovery points that open scans still have to read",
            self.waiting_points.clone(),
        );
        registry.register(
            "scan_points",
            "Attempts of this member to scan a recovery point, by outcome",
            self.points.clone(),
        );
        registry.register("scan_files", "Files that this member has scanned", self.files.clone());
        registry.register("scan_bytes", "The size of those files", self.bytes.clone());
    }

    pub(crate) fn update(&self, state: &State) {
        self.open.set(gauge(state.scans.open().len()));
        self.waiting_points.set(gauge(state.scans.open().map(Scan::remaining_points).sum()));
    }

    /// Counts an attempt that has ended.
    pub(crate) fn count(&self, has_result: bool, progress: ScanProgress) {
        let outcome = if has_result { "scanned" } else { "failed" };

        self.points.get_or_create(&OutcomeLabel { outcome }).inc();
        self.files.inc_by(progress.files);
        self.bytes.inc_by(progress.bytes);
    }
}
