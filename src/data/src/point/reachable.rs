//! Shows how many replicas of a recovery point are reachable.

use outrider_proto::rpc::CountCopiesReply;
use tonic::Status;

pub(super) fn text(counted: &Result<CountCopiesReply, Status>) -> String {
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
    if !count.unreachable.is_empty() {
        text.push_str(&format!("; no answer from {}", count.unreachable.join(", ")));
    }
    if count.reachable < count.wanted {
        text.push_str("; `outrider storage list` shows what to do");
    }
    text
}
