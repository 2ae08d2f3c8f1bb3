//! The same for Windows programs, also under Wine. This test binary itself is the program; its
//! arguments select its role.

use std::fs::OpenOptions;
use std::os::windows::fs::OpenOptionsExt;

use super::*;

const HELD: &str = "COMMAND_TEST_FILE";
const LONG: Duration = Duration::from_secs(60);

fn part(name: &str, timeout: Duration) -> HookConfig {
    let name = format!("hooks::windows_tests::{name}");
    let arguments = ["--ignored", "--exact", "--nocapture"].map(str::to_owned);
    HookConfig {
        program: std::env::current_exe().expect("this program"),
        arguments: arguments.into_iter().chain([name]).collect(),
        timeout,
    }
}

fn start(name: &str) -> std::process::Child {
    let part = part(name, LONG);
    std::process::Command::new(part.program).args(part.arguments).spawn().expect("started")
}

/// The grandchild: holds a file open exclusively until it ends.
#[test]
#[ignore = "a part of other tests"]
fn leaf() {
    let Some(file) = std::env::var_os(HELD) else { return };
    let stop = Path::new(&file).with_extension("stop");
    let _held = OpenOptions::new().create(true).write(true).share_mode(0).open(file);
    let begun = std::time::Instant::now();
    while !stop.exists() && begun.elapsed() < 3 * LONG {
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
#[ignore = "a part of other tests"]
fn parent_that_waits() {
    println!("begun");
    let _ = start("leaf").wait();
}

#[test]
#[ignore = "a part of other tests"]
fn parent_that_ends() {
    // It does not share the parent's output, which the test would otherwise wait for.
    let part = part("leaf", LONG);
    let mut leaf = std::process::Command::new(part.program);
    leaf.args(part.arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let child = leaf.spawn().expect("started");
    let file = std::env::var_os(HELD).expect("an answer");
    while !is_held(Path::new(&file)) {
        std::thread::sleep(Duration::from_millis(20));
    }
    drop(child);
}

fn is_held(file: &Path) -> bool {
    file.exists() && OpenOptions::new().read(true).open(file).is_err()
}

async fn until(held: bool, file: &Path) {
    let there = async {
        while is_held(file) != held || held && !file.exists() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let what = if held { "the grandchild runs" } else { "the grandchild has ended" };
    tokio::time::timeout(LONG, there).await.expect(what);
}

#[tokio::test]
async fn one_that_takes_too_long_is_ended_with_all_that_it_started() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("held");
    let environment = [(HELD, file.display().to_string())];
    let command = part("parent_that_waits", Duration::from_secs(15));
    let (ended, ()) = tokio::join!(run(&command, &environment), until(true, &file));
    assert!(!ended.succeeded && ended.how.contains("killed after 15 s"), "{ended:?}");
    assert!(ended.output.contains("begun"), "{ended:?}");
    until(false, &file).await;
}

#[tokio::test]
async fn a_cancelled_hook_is_killed_with_its_children() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("held");
    let environment = [(HELD, file.display().to_string())];
    let command = part("parent_that_waits", LONG);
    tokio::select! {
        ended = run(&command, &environment) => panic!("{ended:?}"),
        () = until(true, &file) => {}
    }
    until(false, &file).await;
}

#[tokio::test]
async fn the_children_of_a_hook_that_exited_continue() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("held");
    let environment = [(HELD, file.display().to_string())];
    let ended = run(&part("parent_that_ends", LONG), &environment).await;
    assert!(ended.succeeded, "{ended:?}");
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(is_held(&file), "what it left running was ended");
    std::fs::write(file.with_extension("stop"), "").expect("written");
    until(false, &file).await;
}
