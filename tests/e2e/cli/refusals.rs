//! Scripts rely on the exit code and the error code of a refusal, and on the author of a change.

use outrider_proto::error_code;
use outrider_tests::{Fabric, Plan};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_names_words_of_routes_and_objections_are_refused_with_a_code() {
    let fabric = Fabric::start(Plan::default()).await;
    let cases: [(&[&str], _); 6] = [
        (&["vm", "pause", ""], error_code::UNKNOWN_VM.code),
        (&["storage", "drain", ""], error_code::LAYOUT_REFUSED.code),
        (&["group", "pause", ""], error_code::UNKNOWN_GROUP.code),
        (&["job", "show", "watch"], error_code::UNKNOWN_JOB.code),
        (&["notification", "remove", "chat"], error_code::BAD_REQUEST.code),
        (&["notification", "add-webhook", "chat", "--url", "x"], error_code::BAD_REQUEST.code),
    ];

    for (args, code) in cases {
        let outcome = fabric.operator.cli(&[args, &["--json"]].concat());

        assert_eq!(outcome.code, Some(3), "{args:?}: {outcome:?}");
        assert_eq!(outcome.json()["error"]["code"], code, "{args:?}: {outcome:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receiver_names_its_author_as_the_audit_log_does() {
    let fabric = Fabric::start(Plan::default()).await;
    let args = ["notification", "add-webhook", "chat", "--url", "http://127.0.0.1:1/", "--json"];

    assert_eq!(fabric.operator.cli(&args).json()["changed_by"], "operator/op");
}
