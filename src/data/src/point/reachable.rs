//! Shows how many replicas of a recovery point are reachable.

use outrider_api as api;
use tonic::Status;

pub(super) fn text(counted: &Result<api::ReplicaCount, Status>) -> String {
    let count = match counted {
        Ok(count) => count,
        Err(error) => return format!("unknown: {}", error.message()),
    };
    let mut text = format!("{} of {} reachable now", count.reachable, count.wanted);
    if count.sampled {
        text.push_str(&format!(", in a sample of {} records", count.checked_records));
    }
    if count.reachable == 0 {
        text.push_str(": it CANNOT be restored in full");
    }
    if !count.unreachable_nodes.is_empty() {
        text.push_str(&format!("; no answer from {}", count.unreachable_nodes.join(", ")));
    }
    if count.reachable < count.wanted {
        text.push_str("; `outrider storage list` shows what to do");
    }
    text
}
