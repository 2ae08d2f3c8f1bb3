//! The numbers behind a measurement, as `--json` shows them under `facts`.

use serde::Serialize;

/// Each kind of measurement has its own keys. Latencies are in milliseconds.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum Facts {
    Time { seconds: f64 },
    Growth { seconds: f64, ratio: f64 },
    Bytes { bytes: u64 },
    Rate { per_second: f64 },
    Latency { p50: f64, p99: f64, count: usize },
    Memory { resident_bytes: u64, peak_bytes: u64 },
    StateSize { bytes: u64, points: u64 },
    ConsoleLoad { consoles: u32, percent: f64, without_percent: f64, loads: u64 },
    GuestRead { ratio: f64, bytes: u64, guest_mb_per_s: f64, plain_mb_per_s: f64 },
    AllocationMap { seconds: f64, memory_bytes: Option<u64>, ranges: usize, allocated_bytes: u64 },
    RangeOperation { seconds: f64, ranges: usize },
    Restore { bytes_per_s: f64, bytes: u64 },
    ParallelRestores { bytes_per_s: f64, restores: u32 },
    InstantRecovery { bytes_per_s: f64 },
    PeerRestore { bytes_per_s: f64, seconds: f64 },
    AgedRestore { bytes_per_s: f64, days: u32 },
    BackupRates { mb_per_s: [f64; 2] },
    Share { share: f64 },
    Requests { requests: u64, bytes: u64 },
    Garbage { chunks: u64, bytes: u64 },
    Backups { backups: u64, points: usize },
    Stored { added_bytes: u64, stored_bytes: u64 },
    SpaceAmplification { mean: f64, worst: f64 },
    Seeks { seeks: f64, read_bytes: f64, stored_bytes: f64, restores: usize },
    DiskRates { stored_mb_per_s: f64, restored_mb_per_s: f64 },
    GcRuns { collections: u64, seconds: f64 },
    GcCost { by_quarter: Vec<f64>, stored_by_quarter: Vec<f64> },
    PeakMemory { bytes_by_quarter: Vec<u64> },
    Comparisons { compared: u64, different: Vec<String> },
}
