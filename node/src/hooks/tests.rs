use super::*;

fn shell(script: &str, timeout: Duration) -> HookConfig {
    HookConfig { program: "/bin/sh".into(), arguments: vec!["-c".into(), script.into()], timeout }
}

const LONG: Duration = Duration::from_secs(60);

/// Waits until the process whose id a script wrote into `file` is dead.
async fn until_gone(file: &Path) {
    let pid: u32 = std::fs::read_to_string(file).expect("begun").trim().parse().expect("a pid");
    let gone = async {
        // After the kill, its current parent reaps it; a zombie counts as dead, too.
        while std::fs::read_to_string(format!("/proc/{pid}/stat"))
            .is_ok_and(|stat| !stat.contains(") Z "))
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LONG, gone).await.expect("the child is gone");
}

#[tokio::test]
async fn a_hook_gets_its_environment_and_is_judged_by_its_exit_code() {
    let environment = [("OUTRIDER_VM", "장부 <1>".to_owned())];
    let script = "echo \"vm=$OUTRIDER_VM\"; echo wrong >&2; exit 3";
    let ended = run(&shell(script, LONG), &environment).await;
    assert!(!ended.succeeded && ended.how.contains("exit code 3"), "{ended:?}");
    assert!(ended.output.contains("vm=장부 <1>") && ended.output.contains("wrong"), "{ended:?}");
    let ended = run(&shell("true", LONG), &[]).await;
    assert_eq!((ended.succeeded, ended.how.as_str(), ended.output.as_str()), (true, "ok", ""));
    let missing = HookConfig { program: "/nowhere/at-all".into(), ..shell("", LONG) };
    let ended = run(&missing, &[]).await;
    assert!(!ended.succeeded && ended.how.contains("/nowhere/at-all did not start"), "{ended:?}");
}

#[tokio::test]
async fn one_that_takes_too_long_is_killed_with_all_that_it_started() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("pid");
    // The shell's child would run for an hour.
    let script = format!("sleep 3600 & echo $! > {}; echo begun; wait", file.display());
    let ended = run(&shell(&script, Duration::from_secs(1)), &[]).await;
    assert!(!ended.succeeded && ended.how.contains("killed after 1 s"), "{ended:?}");
    assert!(ended.output.contains("begun"), "{ended:?}");
    until_gone(&file).await;
}

#[tokio::test]
async fn one_whose_agent_was_killed_ends_with_its_time_limit_all_the_same() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("pid");
    let script = format!("sleep 3600 & echo $! > {}; wait", file.display());
    let command = shell(&script, Duration::from_millis(100));
    // As if the agent died: the child is neither awaited nor dropped.
    let mut process = limited(&command).expect("a program");
    let mut child = process
        .args(&command.arguments)
        .process_group(0)
        .stdin(Stdio::null())
        .spawn()
        .expect("started");
    let ended = tokio::time::timeout(LONG, child.wait()).await.expect("in time");
    assert!(!ended.expect("waited for").success());
    until_gone(&file).await;
}

#[tokio::test]
async fn output_is_bounded_and_its_end_is_kept() {
    let script = "i=0; while [ $i -lt 4000 ]; do echo \"line $i\"; i=$((i+1)); done";
    let ended = run(&shell(script, LONG), &[]).await;
    assert!(
        ended.succeeded && ended.output.len() <= MAX_OUTPUT_BYTES,
        "{} bytes",
        ended.output.len()
    );
    assert!(ended.output.starts_with("...") && ended.output.ends_with("line 3999"), "{ended:?}");
}

#[tokio::test]
async fn one_that_leaves_something_running_does_not_hold_the_job_up() {
    let started = std::time::Instant::now();
    let ended = run(&shell("sleep 20 & echo left; exit 0", LONG), &[]).await;
    assert!(ended.succeeded && ended.output == "left", "{ended:?}");
    assert!(started.elapsed() < Duration::from_secs(15), "waited for what it left running");
}

#[test]
fn a_table_names_absolute_programs_only() {
    let parse = |text: &str| {
        #[derive(Deserialize)]
        struct File {
            commands: HookTable,
        }
        let path = Path::new("node.toml");
        outrider_process::config::parse::<File>(path, text, |_| None).map(|f| f.commands)
    };
    let good =
        parse("[commands.flush]\nprogram = \"/opt/flush\"\ntimeout = \"20s\"").expect("read");
    assert_eq!(good["flush"].timeout, Duration::from_secs(20));
    assert_eq!(first_invalid(&good), None);
    let relative = parse("[commands.flush]\nprogram = \"flush\"").expect("read");
    let (key, reason) = first_invalid(&relative).expect("wrong");
    assert!(key.contains("flush") && reason.contains("absolute"), "{key} {reason}");
    assert!(parse("[commands.flush]\nprogram = \"/f\"\nshell = true").is_err(), "an unknown key");
}
