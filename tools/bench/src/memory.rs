//! The peak memory use of this process between two moments, if the system reports it (Linux).

use std::fs;

fn status(field: &str) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    let kib: u64 = line.trim_start_matches(':').trim().trim_end_matches(" kB").parse().ok()?;
    Some(kib << 10)
}

/// Resets the peak and returns the current use in bytes.
pub(super) fn start_peak() -> Option<u64> {
    // Writing 5 resets the peak resident set size, see proc(5).
    fs::write("/proc/self/clear_refs", "5").ok()?;
    status("VmRSS")
}

/// How far the peak since [`start_peak`] exceeds the value that it returned, in bytes.
pub(super) fn peak_above(before: u64) -> Option<u64> {
    Some(status("VmHWM")?.saturating_sub(before))
}
