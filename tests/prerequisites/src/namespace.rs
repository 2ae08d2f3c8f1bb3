//! A network namespace for one test.

use std::process::{Command, Stdio};

use crate::{have, program, unsupported};

const INSIDE: &str = "OUTRIDER_TEST_IN_NAMESPACE";

/// Runs the calling test again in a network namespace that has only loopback. Returns `true`
/// there, and `false` here when that run has passed or was reported as skipped.
///
/// Every test that adds links or addresses needs one: when the machine's addresses change, the
/// browsers of other tests abort their requests.
///
/// # Panics
/// If the test fails in its namespace.
#[must_use]
pub fn in_network_namespace() -> bool {
    let succeeds = |command: &mut Command| command.output().is_ok_and(|run| run.status.success());
    if std::env::var_os(INSIDE).is_some() {
        let mut ip = Command::new(program("ip").expect("found outside"));
        assert!(succeeds(ip.args(["link", "set", "lo", "up"])), "loopback does not come up");
        return true;
    }
    if !have(&["ip", "unshare"]) {
        return false;
    }
    // Only root can do without a user namespace.
    let permitted = |options: &&str| succeeds(Command::new("unshare").args([options, "true"]));
    let Some(options) = ["-n", "-rn"].into_iter().find(permitted) else {
        unsupported("the right to make network namespaces");
        return false;
    };
    let run = Command::new("unshare")
        .arg(options)
        .arg(std::env::current_exe().expect("a test has a path"))
        .args(["--include-ignored", "--nocapture", "--exact"])
        .arg(std::thread::current().name().expect("the test's own thread"))
        .env(INSIDE, "1")
        .stderr(Stdio::inherit())
        .output()
        .expect("unshare runs");
    let output = String::from_utf8_lossy(&run.stdout);
    print!("{output}");
    // The runner also succeeds if no test has that name.
    let passed = run.status.success() && output.contains(" 1 passed;");
    assert!(passed, "the test did not pass in its network namespace");
    false
}
