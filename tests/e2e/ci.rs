//! What `.ci/run` leaves out stays visible: a check counts only if it has passed with the same
//! inputs, and a release needs such passes.

use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;

/// A small repository with the real scripts, and an empty record of passes.
struct Checkout {
    tree: TempDir,
    cache: TempDir,
}

impl Checkout {
    fn new() -> Self {
        let checkout = Self { tree: TempDir::new().unwrap(), cache: TempDir::new().unwrap() };
        for script in [".ci/passes.sh", ".ci/parts.sh", "packaging/glibc.sh", "packaging/release"] {
            let copy = checkout.tree.path().join(script);
            std::fs::create_dir_all(copy.parent().unwrap()).unwrap();
            std::fs::copy(Path::new(env!("CARGO_MANIFEST_DIR")).join(script), copy).unwrap();
        }
        checkout.stdout("git init -q; mkdir -p docs/guides; echo 1 >lib.rs; git add .");
        checkout
    }

    fn run(&self, script: &str) -> Output {
        let script = format!("source .ci/passes.sh; source .ci/parts.sh; {script}");
        let inherited = std::env::vars().filter(|(name, _)| !name.starts_with("OUTRIDER_"));

        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", &script]).current_dir(&self.tree);
        bash.env_clear().envs(inherited).env("OUTRIDER_TOOLS", self.cache.path());
        bash.output().unwrap()
    }

    fn stdout(&self, script: &str) -> String {
        let output = self.run(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }
}

#[test]
fn only_a_pass_with_the_same_inputs_counts() {
    if !outrider_prerequisites::have(&["git"]) {
        return;
    }
    let checkout = Checkout::new();

    for (event, is_due) in [
        ("recorded guests true", true),
        ("OUTRIDER_SKIP_WINDOWS=1 recorded windows true", true),
        ("OUTRIDER_BIN=other recorded windows true", true),
        ("recorded windows eval 'echo 2 >lib.rs'; echo 1 >lib.rs", true),
        ("recorded windows true", false),
        ("echo text >README.md; touch lib.rs", false),
        ("chmod +x lib.rs", true),
        ("chmod -x lib.rs; touch new.rs", true),
        ("rm new.rs", false),
        ("touch docs/guides/start.md", true),
        ("rm docs/guides/start.md", false),
        ("rm lib.rs", true),
    ] {
        checkout.stdout(event);
        assert_eq!(checkout.stdout("without_pass windows") == "windows\n", is_due, "after {event}");
    }
}

#[test]
fn a_failure_at_any_step_withdraws_an_earlier_pass() {
    if !outrider_prerequisites::have(&["git"]) {
        return;
    }
    let checkout = Checkout::new();
    checkout.stdout("recorded guests true");

    assert!(!checkout.run("part() { false; true; }; recorded guests part").status.success());
    assert_eq!(checkout.stdout("without_pass guests"), "guests\n");
}

#[test]
fn a_release_is_refused_until_each_required_check_has_passed() {
    if !outrider_prerequisites::have(&["git"]) {
        return;
    }
    let checkout = Checkout::new();
    checkout.stdout("cargo init -q --lib --name outrider; cargo generate-lockfile --offline");
    let release = || String::from_utf8(checkout.run("bash packaging/release v0.1.0").stderr);

    let refusal = release().unwrap();
    assert!(refusal.contains(".ci/run") && refusal.contains("guests"), "{refusal}");

    checkout.stdout("for part in ${REQUIRED_PARTS[@]/guests/run}; do recorded $part true; done");
    let refusal = release().unwrap();
    assert!(refusal.ends_with(".ci/full guests\n") && !refusal.contains(".ci/run"), "{refusal}");

    // The next step of a release installs its tools, whose script this checkout lacks.
    checkout.stdout("recorded guests true");
    assert!(release().unwrap().contains(".ci/tools"));

    checkout.stdout("echo text >README.md; OUTRIDER_SKIP_KUBERNETES=1 recorded run true");
    assert!(release().unwrap().ends_with(".ci/run\n"));
}

#[test]
fn a_program_that_needs_a_newer_c_library_than_rhel_8_has_is_recognised() {
    if !outrider_prerequisites::have(&["git", "cc", "objdump"]) {
        return;
    }
    let checkout = Checkout::new();
    let is_accepted = |program| {
        let script = format!("source packaging/glibc.sh; runs_on_oldest_glibc {program}");
        checkout.run(&script).status.success()
    };

    // glibc has had these functions since 2.9, 2.28 and 2.30.
    for (function, is_old) in [("pipe2", true), ("statx", true), ("gettid", false)] {
        let source = format!("int {function}(void); int call(void) {{ return {function}(); }}");
        checkout.stdout(&format!("echo '{source}' | cc -x c -shared -fPIC -o program -"));
        assert_eq!(is_accepted("program"), is_old, "{function}");
    }
    assert!(!is_accepted("lib.rs"), "a file that is no program");
}

#[test]
fn each_suite_is_run_by_the_command_that_it_names() {
    let read = |path| std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path));
    let table: toml::Table = read("tests/suites.toml").unwrap().parse().unwrap();
    let all_parts = parts("--list");
    let required_parts = parts("--list-required");

    for suite in table["suite"].as_array().unwrap() {
        let name = suite["name"].as_str().unwrap();
        let run_by = suite["run_by"].as_str().unwrap();
        let has_ordinary_tests = suite.get("tests").is_some();
        let is_named_in = |script, marker| {
            let text = read(script).unwrap();
            let lines = text.lines().filter(|line| line.contains(marker) && !line.starts_with('#'));
            lines.flat_map(|line| line.split([' ', '(', ')'])).any(|word| word == name)
        };

        let is_run = match run_by.split_once(' ').unwrap_or((run_by, "")) {
            ("tests/run", "") => is_named_in("tests/run", "FIRST_TIER="),
            (".ci/run", "") => {
                is_named_in(".ci/run", "tests/run") || is_named_in(".ci/kubernetes", "tests/run")
            }
            (".ci/full", part) => {
                let parts = if has_ordinary_tests { &required_parts } else { &all_parts };
                parts.lines().any(|known_part| known_part == part)
                    && (name == part || is_named_in(".ci/full", "long_suites"))
            }
            _ => name == "manual" && !has_ordinary_tests,
        };
        assert!(is_run, "`{run_by}` does not run the suite {name}, or not before each release");
    }
}

fn parts(option: &str) -> String {
    let mut bash = Command::new("bash");
    bash.args([".ci/full", option]).current_dir(env!("CARGO_MANIFEST_DIR"));
    String::from_utf8(bash.output().unwrap().stdout).unwrap()
}
