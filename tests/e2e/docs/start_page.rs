//! Runs the commands of `docs/guides/start.md`, with loopback addresses, and with folders as machines.
#![cfg(target_os = "linux")]

use std::fs::OpenOptions;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outrider_tests::binary::outrider;
use outrider_tests::idle_vm::IdleVm;

/// The code blocks of a page that a reader runs.
fn commands(page: &str) -> String {
    let blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    blocks.collect::<Vec<_>>().join("\n")
}

/// The logs of all machines, shown after a failure.
fn logs(machines: &Path) -> String {
    let mut found = String::new();
    for machine in std::fs::read_dir(machines).into_iter().flatten().flatten() {
        let state = machine.path().join("var/lib/units");
        for file in std::fs::read_dir(state).into_iter().flatten().flatten() {
            if file.path().extension().is_some_and(|e| e == "log") {
                let text = String::from_utf8_lossy(&std::fs::read(file.path()).unwrap_or_default())
                    .into_owned();
                let lines: Vec<&str> = text.lines().collect();
                let end = &lines[lines.len().saturating_sub(15)..];
                found.push_str(&format!("---- {}\n{}\n", file.path().display(), end.join("\n")));
            }
        }
    }
    found
}

#[test]
fn the_commands_of_the_start_page_work() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let namespaces =
        Command::new("unshare").args(["--user", "--map-root-user", "--mount", "true"]).status();
    if !namespaces.is_ok_and(|status| status.success()) {
        return outrider_prerequisites::unsupported("the right to make user and mount namespaces");
    }
    let dir = tempfile::tempdir().expect("a folder");
    let (machines, tools) = (dir.path().join("machines"), dir.path().join("tools"));
    std::fs::create_dir_all(&tools).expect("a folder");
    for tool in ["ssh", "scp", "systemctl"] {
        symlink(root.join("tests/start").join(tool), tools.join(tool)).expect("linked");
    }
    symlink(outrider(), tools.join("outrider")).expect("linked");

    // All of 127/8 is loopback, so each machine of the page gets its own address and the usual
    // ports.
    let page = std::fs::read_to_string(root.join("docs/guides/start.md")).expect("the page");
    let script = commands(&page).replace("10.0.0.", "127.0.92.");
    assert!(script.contains("outrider restore"), "the page ends with a restore: {script}");
    let host = machines.join("127.0.92.21");
    let content = vec![7; 3 << 20];
    let Some(_vm) = IdleVm::start(dir.path(), &host.join("var/lib/outrider/vms"), "web", &content)
    else {
        return;
    };

    // Every process of the fabric reads from this pipe, and exits when the test ends.
    let alive = dir.path().join("alive");
    let made = Command::new("mkfifo").arg(&alive).status().expect("mkfifo runs");
    assert!(made.success());
    let _held = OpenOptions::new().read(true).write(true).open(&alive).expect("a pipe");

    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths([tools].into_iter().chain(std::env::split_paths(&path)));
    let output = Command::new("bash")
        .args(["-eux", "-o", "pipefail", "-c", &format!("exec 2>&1\n{script}")])
        .current_dir(dir.path())
        .env("PATH", path.expect("a path"))
        .env("MACHINES", &machines)
        .env("UNITS", root.join("packaging/systemd"))
        .env("ALIVE", &alive)
        .stdin(Stdio::null())
        .output()
        .expect("bash runs");
    let said = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    println!("{said}");
    assert!(output.status.success(), "{}", logs(&machines));
    let restored = host.join("var/lib/outrider/restored");
    assert!(disks(&restored).iter().any(|disk| disk.exists()), "{said}");
}

/// Files below a folder.
fn disks(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            found.extend(disks(&entry.path()));
        } else {
            found.push(entry.path());
        }
    }
    found
}
