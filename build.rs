//! Chooses the linker's options, and adds commit and date to a release build's `--version`.
//!
//! Other builds name no commit, since each commit would link them again. `OUTRIDER_COMMIT` replaces
//! what git says, for builds without a checkout, such as that of the container image.

use std::path::Path;
use std::process::Command;

/// Many instances of generic functions compile to the same code. GNU ld does not know this option.
const FOLD_IDENTICAL_CODE: &str = "-Wl,--icf=all";
/// Tests start the program thousands of times, and relocating an unoptimised build is slow.
const FIXED_ADDRESSES: &str = "-no-pie";
/// The main thread's stack on Windows, as large as on Linux. MSVC's default is 1 MiB, and parsing
/// the command line alone takes half of that.
const WINDOWS_STACK_BYTES: u32 = 8 << 20;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=OUTRIDER_COMMIT");
    let version = variable("CARGO_PKG_VERSION").unwrap_or_default();
    let release = variable("PROFILE").as_deref() == Some("release");
    let build = variable("OUTRIDER_COMMIT").or_else(|| if release { from_git() } else { None });
    let shown = match build {
        Some(build) => format!("{version} ({build})"),
        None => version,
    };
    println!("cargo::rustc-env=OUTRIDER_VERSION={shown}");
    let is_glibc = variable("CARGO_CFG_TARGET_ENV").as_deref() == Some("gnu");
    let option = if release { FOLD_IDENTICAL_CODE } else { FIXED_ADDRESSES };
    if (release || is_glibc) && links_with(option) == Some(true) {
        println!("cargo::rustc-link-arg-bins={option}");
    }

    if variable("CARGO_CFG_TARGET_OS").as_deref() == Some("windows") {
        let is_msvc = variable("CARGO_CFG_TARGET_ENV").as_deref() == Some("msvc");
        let stack_option = if is_msvc { "/STACK:" } else { "-Wl,--stack," };
        println!("cargo::rustc-link-arg-bins={stack_option}{WINDOWS_STACK_BYTES}");
    }
}

/// Whether an empty program for Linux links with this option.
fn links_with(option: &str) -> Option<bool> {
    let target = variable("TARGET").filter(|target| target.contains("linux"))?;
    let folder = variable("OUT_DIR")?;
    let source = Path::new(&folder).join("probe.rs");
    std::fs::write(&source, "fn main() {}").ok()?;
    let flags = variable("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let output = Command::new(variable("RUSTC")?)
        .arg(source)
        .args(["--target", &target, "--out-dir", &folder, &format!("-Clink-arg={option}")])
        .args(variable("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .args(flags.split_terminator('\x1f'))
        .output();
    Some(output.ok()?.status.success())
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// "1a2b3c4d5 2026-12-18"; none if this is not a checkout of its own.
fn from_git() -> Option<String> {
    let top = git(&["rev-parse", "--show-toplevel"])?;
    let here = std::fs::canonicalize(variable("CARGO_MANIFEST_DIR")?).ok()?;
    if std::fs::canonicalize(top).ok()? != here {
        return None;
    }
    // It grows with each commit and checkout.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if Path::new(&log).exists() {
        println!("cargo::rerun-if-changed={log}");
    }
    let commit = git(&["log", "-1", "--abbrev=9", "--format=%h %cs"])?;
    let changed = git(&["status", "--porcelain", "--untracked-files=no"]).is_some();
    Some(if changed { format!("{commit}, changed") } else { commit })
}

/// What git prints, if it prints anything.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    (output.status.success() && !text.is_empty()).then_some(text)
}
