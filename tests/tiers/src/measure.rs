//! Measures the CPU time of a test together with all processes that it starts.
//!
//! `time` counts only the processes that their parents wait for. Tests kill parents and start
//! daemons, so this process adopts the orphans and waits for them itself.

use std::io;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{Pid, WaitOptions, getpid, set_child_subreaper, wait};

/// How long the processes that a test kills at its end may take to exit.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The unit of times in `/proc`, which Linux calls `USER_HZ`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Runs the command, and returns its CPU-seconds if it succeeds. Call it only in a process that
/// has no other children.
pub fn cpu_seconds(command: &mut Command) -> io::Result<Option<f64>> {
    set_child_subreaper(Some(getpid()))?;
    let test_pid = Pid::from_child(&command.spawn()?);

    let status = loop {
        match wait(WaitOptions::empty())? {
            Some((pid, status)) if pid == test_pid => break status,
            _ => {}
        }
    };
    if status.exit_status() != Some(0) {
        return Ok(None);
    }

    wait_for_orphans()?;
    cpu_seconds_of_children().map(Some)
}

fn wait_for_orphans() -> io::Result<()> {
    let deadline = Instant::now() + ORPHAN_TIMEOUT;
    while Instant::now() < deadline {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => std::thread::sleep(POLL_INTERVAL),
            Err(Errno::CHILD) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn cpu_seconds_of_children() -> io::Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;

    // `cutime` and `cstime` are fields 16 and 17. Field 2, this program's name, has no space.
    let ticks: Result<f64, _> = stat.split(' ').skip(15).take(2).map(str::parse::<f64>).sum();
    Ok(ticks.map_err(io::Error::other)? / TICKS_PER_SECOND)
}
