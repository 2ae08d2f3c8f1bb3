//! The peak memory use of this process between two moments, if the system reports it (Linux).

use outrider_harness::process::MemoryUse;

/// Resets the peak and returns the current use in bytes.
pub(super) fn start_peak() -> Option<u64> {
    let pid = std::process::id();
    MemoryUse::reset_peak(pid).then(|| MemoryUse::of(pid).resident)
}

/// How far the peak since [`start_peak`] exceeds the value that it returned, in bytes.
pub(super) fn peak_above(before: u64) -> u64 {
    MemoryUse::of(std::process::id()).peak.saturating_sub(before)
}
