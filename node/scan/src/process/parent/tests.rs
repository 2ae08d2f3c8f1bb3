//! A shell script plays the scanning process.

use outrider_proto::rpc;

use super::*;

const PRELUDE: &str = r#"
    say() { printf '%s\n' "$1"; }
    begin() {
        say '{"Journal":{"Started":{"has_baseline":false}}}'
        say '{"Journal":{"Begun":{"start":7,"end":8}}}'
    }
    read -r rules
    say '{"Compiled":{"Ok":{"yara_rules":1}}}'
    read -r request
"#;

/// Ends a scan with the reason for which file 7 was given up.
const REPORT_GIVEN_UP: &str = r#"
    case "$request" in *'"given_up":{"7":"'*)
        reason=${request#*'"given_up":{"7":"'}
        say '{"Scanned":{"Err":{"Process":"'"${reason%%'"'*}"'"}}}'
        exit;;
    esac
"#;

fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]);
    command
}

async fn scan_with(script: &str, stall_timeout: Duration) -> ScanError {
    let command = shell(&format!("{PRELUDE}{script}"));
    let started = ScanProcess::start_with(command, Vec::new(), stall_timeout).await;
    let identity = serde_json::from_str(r#"{"dir": "identity"}"#).expect("paths");
    let point = StoredPoint::new(&rpc::ReadAccessReply::default(), identity);

    started.expect("it starts").scan(point, None, &drop).await.expect_err("no script has a result")
}

#[tokio::test]
async fn a_file_that_ends_two_processes_is_given_up_by_the_third() {
    let error = scan_with(&format!("{REPORT_GIVEN_UP} begin; exit 1"), STALL_TIMEOUT).await;
    assert!(error.to_string().contains("its scan has ended the scanning process"), "{error}");
}

#[tokio::test]
async fn a_file_that_blocks_two_processes_is_given_up_by_the_third() {
    let script = format!("{REPORT_GIVEN_UP} begin; read -r nothing");
    let error = scan_with(&script, Duration::from_secs(2)).await;
    assert!(error.to_string().contains("its scan has made no progress"), "{error}");
}

#[tokio::test]
async fn a_stall_in_a_read_is_a_failure_of_storage() {
    let script = r#"
        begin
        say '{"Heartbeat":{"progress":{},"steps":1,"is_reading":true}}'
        read -r nothing
    "#;
    let error = scan_with(&format!("{REPORT_GIVEN_UP}{script}"), Duration::from_secs(2)).await;
    assert!(matches!(error, ScanError::Storage(_)), "{error}");
}

#[tokio::test]
async fn a_process_that_ends_outside_of_any_file_fails_the_scan() {
    let error = scan_with("exit 1", STALL_TIMEOUT).await;
    assert!(error.to_string().contains("while it lists the point's files"), "{error}");
}

#[tokio::test]
async fn rules_that_end_the_process_are_refused() {
    let started = ScanProcess::start_with(shell("read -r rules"), Vec::new(), STALL_TIMEOUT).await;
    assert!(matches!(started, Err(ScanError::Rules(RuleError::TooCostly { .. }))));
}
