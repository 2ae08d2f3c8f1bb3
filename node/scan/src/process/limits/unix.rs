//! The limits of a scanning process on Unix.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// It gets about a tenth of a processor that a coordinator wants too.
const NICENESS: i32 = 10;

/// Call it before any thread starts: on Linux, a priority belongs to one thread and its children.
pub(super) fn restrict_this_process(max_memory: u64) -> io::Result<()> {
    // A core dump would hold keys and the content of guests' files.
    for (resource, wanted) in [(Resource::Data, max_memory), (Resource::Core, 0)] {
        let limit = Some(getrlimit(resource).current.map_or(wanted, |given| given.min(wanted)));
        setrlimit(resource, Rlimit { current: limit, maximum: limit })?;
    }

    // A container may refuse both. The second makes this process the first one that the kernel
    // ends when the machine runs out of memory.
    let _ = rustix::process::nice(NICENESS);
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    Ok(())
}
