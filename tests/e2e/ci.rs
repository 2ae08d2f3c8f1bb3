//! A slow suite is left out only after it has passed with the same inputs.

use std::process::Command;

#[test]
fn only_a_pass_with_the_same_inputs_spares_a_suite() {
    if !outrider_prerequisites::have(&["git"]) {
        return;
    }
    let (tree, cache) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let run = |script: &str| {
        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", &format!("source \"$0\"; {script}")]);
        bash.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/.ci/passes.sh")).current_dir(&tree);
        let inherited = std::env::vars().filter(|(name, _)| !name.starts_with("OUTRIDER_"));
        bash.env_clear().envs(inherited).env("OUTRIDER_TOOLS", cache.path());
        let output = bash.output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        output.stdout
    };
    run("git init -q; echo 1 >lib.rs; git add .");
    for (event, is_due) in [
        ("passed guests", true),
        ("OUTRIDER_SKIP_WINDOWS=1 passed windows", true),
        ("OUTRIDER_BIN=other passed windows", true),
        ("echo 2 >lib.rs; passed windows; echo 1 >lib.rs", true),
        ("passed windows", false),
        ("echo text >README.md; touch lib.rs", false),
        ("chmod +x lib.rs", true),
        ("chmod -x lib.rs; touch new.rs", true),
        ("rm new.rs", false),
        ("rm lib.rs", true),
    ] {
        run(&format!("find_due_suites; {event}"));
        let answer = run("find_due_suites; if is_due windows; then echo due; fi");
        assert_eq!(answer == b"due\n", is_due, "after {event}");
    }
}
