//! Finds the external tools of tests, and reports the tests that are skipped without them.
//!
//! Rust's test runner cannot skip a test at run time, and hides the output of one that passes. So
//! each skip is written past that capture, and appended to the file that `OUTRIDER_SKIP_LOG` names,
//! which `tests/run` sums up at its end. With `OUTRIDER_CI` set, a skip fails the test.

mod namespace;

use std::fmt::Display;
use std::io::Write;
use std::path::PathBuf;

pub use namespace::in_network_namespace;

/// What a machine for CI may lack, each with its reason.
const ALLOWED_IN_CI: &[&str] = &[
    // It is derived from Microsoft's sources, so it is not part of the repository.
    "the table of real WMI classes (OUTRIDER_WMI_SCHEMA)",
];

/// Whether all these programs are installed. If not, the calling test is reported as skipped.
#[must_use]
pub fn have(programs: &[&str]) -> bool {
    let absent: Vec<&str> = programs.iter().copied().filter(|p| program(p).is_none()).collect();
    if !absent.is_empty() {
        missing(absent.join(", "));
    }
    absent.is_empty()
}

/// A file of the [`tool_cache`]. If it is not there, the calling test is reported as skipped.
#[must_use]
pub fn cached(path: &str) -> Option<PathBuf> {
    let file = tool_cache().map(|cache| cache.join(path)).filter(|file| file.exists());
    if file.is_none() {
        missing(path);
    }
    file
}

/// Whether `qemu-img` is installed with its driver for iSCSI. If not, the calling test is reported
/// as skipped.
#[must_use]
pub fn have_qemu_iscsi() -> bool {
    let help = std::process::Command::new("qemu-img").arg("--help").output();
    let found = help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains(" iscsi "));
    if !found {
        missing("qemu-block-extra");
    }
    found
}

/// Reports the calling test, or a part of it, as skipped for lack of something that `.ci/tools`
/// installs.
///
/// # Panics
/// If `OUTRIDER_CI` is set.
pub fn missing(tool: impl Display) {
    assert!(std::env::var_os("OUTRIDER_CI").is_none(), "{tool} is missing; run .ci/tools");
    report("tool", &tool.to_string(), "; .ci/tools installs it");
}

/// Reports the calling test, or a part of it, as skipped for lack of something that no installation
/// provides, such as root's rights or a feature of the kernel.
///
/// # Panics
/// If `OUTRIDER_CI` is set, unless `ALLOWED_IN_CI` lists the need.
pub fn unsupported(need: impl Display) {
    let need = need.to_string();
    assert!(
        std::env::var_os("OUTRIDER_CI").is_none() || ALLOWED_IN_CI.contains(&&*need),
        "this test needs {need}, and CI must not skip it; use a machine that has it"
    );
    report("machine", &need, "");
}

fn report(cause: &str, need: &str, advice: &str) {
    // The runner names each thread after its test.
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let need = need.replace(['\t', '\n'], " ");
    // Unlike `eprintln!`, this is not captured.
    let _ = writeln!(std::io::stderr(), "SKIPPED {test}: needs {need}{advice}");
    if let Some(path) = std::env::var_os("OUTRIDER_SKIP_LOG") {
        let log = std::fs::File::options().append(true).create(true).open(path);
        // One write, so that the lines of concurrent tests do not mix.
        log.and_then(|mut log| log.write_all(format!("{cause}\t{test}\t{need}\n").as_bytes()))
            .expect("OUTRIDER_SKIP_LOG names a writable file");
    }
}

/// Finds a program in PATH, or in the folders for system administration.
#[must_use]
pub fn program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let sbin = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(sbin).map(|d| d.join(name)).find(|p| p.is_file())
}

/// The folder into which `.ci/tools` unpacks what it does not install.
#[must_use]
pub fn tool_cache() -> Option<PathBuf> {
    let named = std::env::var_os("OUTRIDER_TOOLS").map(PathBuf::from);
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = std::env::var_os("HOME").map(|h| PathBuf::from(h).join(".cache"));
    named.or_else(|| cache.or(home).map(|c| c.join("outrider-tools")))
}
