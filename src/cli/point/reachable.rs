//! Shows how many copies of a recovery point are reachable.

use outrider_proto::rpc::CountCopiesReply;
use serde_json::{Value, json};
use tonic::{Code, Status};

/// `null` if the copies could not be counted.
pub(super) fn json(counted: &Result<CountCopiesReply, Status>) -> Value {
    counted.as_ref().map_or(Value::Null, |count| {
        json!({
            "reachable": count.reachable, "wanted": count.wanted, "checked_records": count.checked_records,
            "sampled": count.sampled, "unreachable_nodes": count.unreachable,
        })
    })
}

pub(super) fn text(counted: &Result<CountCopiesReply, Status>) -> String {
    let count = match counted {
        Ok(count) => count,
        Err(error) if error.code() == Code::Unimplemented => {
            return "unknown: the coordinators run an older release".to_owned();
        }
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
