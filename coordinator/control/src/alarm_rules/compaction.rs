//! The alarm about a storage node whose last compaction has failed. Pure.

use outrider_process::config::ByteSize;
use outrider_proto::rpc::CollectionProgress;

use crate::alarm::{Alarm, AlarmCode};

pub(crate) fn alarm(node: &str, progress: &CollectionProgress) -> Option<Alarm> {
    let failure = progress.compaction.as_ref()?;
    let (why, next) = match failure.missing_bytes {
        Some(0) => (
            "compaction had too little free space".to_owned(),
            "there is enough now: wait for the next garbage collection, or run `outrider storage gc run`".to_owned(),
        ),
        Some(bytes) => {
            // Rounded up, so that the amount shown is enough.
            let missing = ByteSize::mib(bytes.div_ceil(1 << 20));
            (
                format!("compaction needs {missing} more free space"),
                format!("free or add at least {missing} on its disk; compaction then continues by itself"),
            )
        }
        None => (
            format!("compaction failed: {}", failure.error),
            "check its disk and its log; if a segment is damaged, stop the node and run `outrider storage fsck` on its data folder. Then run \
             `outrider storage gc run`"
                .to_owned(),
        ),
    };
    let garbage = ByteSize(failure.garbage_bytes);
    let what = format!("storage node {node} cannot reclaim {garbage}, because {why}");
    Some(Alarm::new(AlarmCode::CompactionFailing, format!("storage/{node}"), what, next))
}
