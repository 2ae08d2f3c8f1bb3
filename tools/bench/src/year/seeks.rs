//! What restores of the newest recovery points ask of the storage node's disk, and how long a hard
//! disk would need for it.

use std::time::Duration;

use crate::facts::Facts;
use crate::measure::Measurement;

/// The hard disk of the model.
const SEEK_SECONDS: f64 = 0.008;
const BYTES_PER_SECOND: f64 = 200e6;
/// The share of that rate at which the stored bytes of a point must be read.
const MIN_SHARE: f64 = 0.6;
const GIB: f64 = (1u64 << 30) as f64;

/// One restore.
#[derive(Debug, Clone, Copy)]
pub(super) struct RestoreCost {
    /// Data of the disk, without zeros.
    pub(super) restored_bytes: u64,
    /// Its records.
    pub(super) stored_bytes: u64,
    /// What the node read, with gaps.
    pub(super) read_bytes: u64,
    pub(super) seeks: u64,
    pub(super) took: Duration,
}

impl RestoreCost {
    fn modelled_seconds(&self) -> f64 {
        self.seeks as f64 * SEEK_SECONDS + self.read_bytes as f64 / BYTES_PER_SECOND
    }
}

/// None without restores.
pub(super) fn measures(restores: &[RestoreCost]) -> Vec<Measurement> {
    if restores.is_empty() {
        return Vec::new();
    }
    let sum = |figure: fn(&RestoreCost) -> f64| restores.iter().map(figure).sum::<f64>();
    let (restored, stored) = (sum(|r| r.restored_bytes as f64), sum(|r| r.stored_bytes as f64));
    let [seeks, read_bytes, stored_bytes] =
        [sum(|r| r.seeks as f64), sum(|r| r.read_bytes as f64), stored].map(|n| n * GIB / restored);
    let rates = |name, seconds: f64, note: String| {
        let (stored_mb_per_s, restored_mb_per_s) =
            (stored / seconds / 1e6, restored / seconds / 1e6);
        let value =
            format!("{stored_mb_per_s:.0} MB/s stored, {restored_mb_per_s:.0} restored{note}");
        Measurement::plain(name, value, Facts::DiskRates { stored_mb_per_s, restored_mb_per_s })
    };
    let rate_of = |r: &RestoreCost| r.stored_bytes as f64 / r.modelled_seconds() / 1e6;
    let slowest = restores.iter().map(rate_of).fold(f64::MAX, f64::min);
    let (modelled, goal) = (sum(RestoreCost::modelled_seconds), MIN_SHARE * BYTES_PER_SECOND);
    vec![
        Measurement::plain(
            "for each restored GiB",
            format!(
                "{seeks:.0} seeks, {:.0} MB read, {:.0} MB stored",
                read_bytes / 1e6,
                stored_bytes / 1e6
            ),
            Facts::Seeks { seeks, read_bytes, stored_bytes, restores: restores.len() },
        ),
        rates(
            "from a disk with 8 ms and 200 MB/s",
            modelled,
            format!("; slowest {slowest:.0} stored"),
        )
        .goal(format!("{:.0} MB/s stored", goal / 1e6), stored / modelled >= goal),
        rates("from this disk", sum(|r| r.took.as_secs_f64()), String::new()),
    ]
}
