//! Whoever loses access loses all of it, and nobody gets more than was chosen.

use outrider_proto::role::Role;
use outrider_tests::command::{done, refused};
use outrider_tests::https::Client;
use outrider_tests::{Fabric, Plan};
use serde_json::json;

use super::http::{console, logged_in, user};

async fn stranger(fabric: &mut Fabric) -> Client {
    Client::new(console(fabric, 0).await, &fabric.identity(Role::Operator, "op"))
}

fn with_token(stranger: &Client, secret: &serde_json::Value) -> Client {
    let header = format!("authorization: Bearer {}", secret.as_str().expect("a token"));
    stranger.with("content-type: application/json").with(header)
}

/// A client with a token that `creator` makes.
fn script(stranger: &Client, creator: &Client, name: &str, role: &str) -> Client {
    let request = json!({"name": name, "role": role, "valid_days": 1});
    with_token(stranger, &creator.call("POST", "/api/v1/tokens", &request)["token"])
}

fn works(client: &Client) -> bool {
    client.ask("GET", "/api/v1/groups", None).status == 200
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_end_with_the_access_of_their_creator_unless_they_are_taken_over() {
    let mut fabric = Fabric::start(Plan::default()).await;
    let stranger = stranger(&mut fabric).await;
    let root = logged_in(&stranger, "root", &user(&fabric, "root", "admin").await);
    let ann = logged_in(&stranger, "ann", &user(&fabric, "ann", "admin").await);

    let first = script(&stranger, &ann, "first", "admin");
    let second = script(&stranger, &first, "second", "admin");
    second.call("DELETE", "/api/v1/tokens/first", &json!({}));
    assert!(!works(&first) && works(&second), "a script may replace its own token");

    let third = script(&stranger, &second, "third", "admin");
    assert_eq!(root.ask("DELETE", "/api/v1/tokens/second", None).status, 200);
    assert!(!works(&second) && !works(&third));

    let strong = script(&stranger, &ann, "strong", "admin");
    let weak = script(&stranger, &strong, "weak", "viewer");
    done(&fabric, &["user", "role", "ann", "operator"]);
    assert!(!works(&strong) && works(&weak));
    assert_eq!(done(&fabric, &["user", "remove", "ann"])["ended_tokens"], json!(["weak"]));
    assert!(!works(&weak));

    let bob = logged_in(&stranger, "bob", &user(&fabric, "bob", "admin").await);
    let kept = script(&stranger, &bob, "kept", "viewer");
    done(&fabric, &["user", "remove", "bob", "--keep-tokens"]);
    assert!(works(&kept));

    root.call("POST", "/api/v1/revocations", &json!({"member": "operator/op"}));
    assert!(!works(&kept), "it had passed to that operator");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_administrator_remains_and_a_scope_widens_only_when_that_is_asked_for() {
    let mut fabric = Fabric::start(Plan::default()).await;
    let stranger = stranger(&mut fabric).await;
    let root = logged_in(&stranger, "root", &user(&fabric, "root", "admin").await);
    done(&fabric, &["group", "create", "web", "--match", "web*"]);

    let added = done(&fabric, &["user", "add", "ann", "--group", "web"]);
    assert_eq!(added["user"]["groups"], json!(["web"]));

    for (method, user, body, status) in [
        ("PATCH", "root", r#"{"role": "viewer"}"#, 409),
        ("DELETE", "root", "{}", 409),
        // Without a certificate, the caller would be shut out for good.
        ("PATCH", "root", r#"{"role": "viewer", "force": true}"#, 409),
        ("DELETE", "root", r#"{"force": true}"#, 409),
        ("PATCH", "ann", r#"{"role": "admin"}"#, 409),
        ("PATCH", "ann", r#"{"groups": []}"#, 400),
    ] {
        let answer = root.ask(method, &format!("/api/v1/users/{user}"), Some(body));
        assert_eq!(answer.status, status, "{method} {user} {body}: {answer:?}");
    }
    let nobody = r#"{"name": "dan", "role": "viewer", "password": "correct horse", "groups": []}"#;
    assert_eq!(root.ask("POST", "/api/v1/users", Some(nobody)).status, 400);
    refused(&fabric, &["user", "role", "root", "viewer"], "only administrator");
    refused(&fabric, &["user", "remove", "root"], "only administrator");
    refused(&fabric, &["user", "add", "ANN"], "exists already");

    root.call("PATCH", "/api/v1/users/ann", &json!({"role": "admin", "all_groups": true}));
    root.call("PATCH", "/api/v1/users/root", &json!({"role": "viewer"}));
}
