//! Logins to the console: with a second factor, and by an identity provider.

pub(crate) mod provider;

use std::net::SocketAddr;
use std::time::SystemTime;

use outrider_proto::role::Role;
#[cfg(target_os = "linux")]
use outrider_tests::browser::{self, Browser};
#[cfg(target_os = "linux")]
use outrider_tests::eventually;
use outrider_tests::https::{Answer, Client};
use outrider_tests::{Fabric, Plan, http};
use ring::hmac;
use serde_json::{Value, json};

#[cfg(target_os = "linux")]
use crate::console::browser::{is_open_to_all, log_in, picture};
use crate::console::http::{console, logged_in, user};
use provider::{CLIENT, Next, Provider, SECRET};

/// The code that an authenticator app shows `later` steps of 30 seconds from now.
pub(crate) fn code(secret: &str, later: u64) -> String {
    const BASE32: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
    let values = secret.chars().map(|letter| BASE32.find(letter).expect("Base32"));
    let bits: String = values.map(|value| format!("{value:05b}")).collect();
    let byte = |bits: &[u8]| u8::from_str_radix(std::str::from_utf8(bits).expect("text"), 2);
    let key: Vec<u8> =
        bits.as_bytes().as_chunks::<8>().0.iter().map(|b| byte(b).expect("bits")).collect();
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("a time").as_secs();
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &key);
    let tag = hmac::sign(&key, &(now / 30 + later).to_be_bytes());
    let from = usize::from(tag.as_ref()[19] & 15);
    let four = tag.as_ref()[from..from + 4].try_into().expect("four bytes");
    format!("{:06}", (u32::from_be_bytes(four) & 0x7fff_ffff) % 1_000_000)
}

fn refusal(answer: &Answer) -> String {
    let error = answer.json()["error"].clone();
    format!("{} {} {}", answer.status, error["code"].as_str().unwrap_or_default(), error["message"])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_factor_is_required_once_confirmed_and_each_code_is_valid_once() {
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let address = console(&mut fabric, 0).await;
    let stranger = Client::new(address, &fabric.identity(Role::Operator, "op"));
    let password = user(&fabric, "ann", "viewer").await;
    let ann = logged_in(&stranger, "ann", &password);
    let secret = ann.call("GET", "/api/v1/second-factor", &Value::Null);
    assert!(secret["picture"][0].as_str().is_some_and(|row| row.starts_with("1111111")));
    let secret = secret["secret"].as_str().expect("a secret");

    let post = |client: &Client, path: &str, body: Value| {
        client.with("content-type: application/json").ask("POST", path, Some(&body.to_string()))
    };
    let set = |password: &str, code: &str| {
        post(
            &ann,
            "/api/v1/second-factor",
            json!({ "password": password, "secret": secret, "code": code }),
        )
    };
    assert!(refusal(&set(&password, "000")).contains("code"), "a typo locks nobody out");
    assert!(refusal(&set("wrong", &code(secret, 0))).starts_with("403"), "the session continues");
    let first = code(secret, 0);
    assert_eq!(set(&password, &first).status, 200);

    let log_in = |code: &str| {
        post(
            &stranger,
            "/api/v1/session",
            json!({ "name": "ann", "password": password, "code": code }),
        )
    };
    assert!(refusal(&log_in("")).starts_with("401 OUT-C-0066"), "the page asks for the code then");
    assert_ne!(log_in(&first).status, 200, "it proved the factor");
    let second = code(secret, 1);
    assert_eq!(log_in(&second).status, 200);
    assert_ne!(log_in(&second).status, 200);

    // The phone is lost.
    let reset = fabric.operator.cli(&["user", "reset-code", "ann"]);
    assert_eq!(reset.code, Some(0), "{reset:?}");
    assert_eq!(log_in("").status, 200);
    let audit = fabric.operator.cli(&["--json", "audit"]);
    assert!(audit.stdout.contains("set second factor"), "{audit:?}");
    assert!(!audit.stdout.contains(secret), "{audit:?}");
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_person_sets_up_an_app_in_the_browser_and_is_asked_for_its_code() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let place = console(&mut fabric, 0).await;
    let password = user(&fabric, "ann", "viewer").await;
    let browser = Browser::open(1440, 900, false);
    log_in(&browser, place, "ann", &password).await;
    browser.press("ann").await;
    browser.click("//summary").await;
    browser.shows("Key:").await;
    picture(&browser, "account");
    is_open_to_all(&browser, "account");
    let secret = browser.script("return document.querySelector('details code').innerText");
    let secret = secret.expect("a key").as_str().expect("text").replace(' ', "");
    browser.fill("password", &password).await;
    browser.fill("code", &code(&secret, 0)).await;
    browser.press("Turn on").await;
    browser.shows("The second factor is on.").await;

    browser.script("realFetch = fetch; fetch = () => Promise.reject()").expect("a page");
    browser.press("Log out").await;
    browser.shows("You may still be logged in.").await;
    browser.script("fetch = realFetch").expect("a page");
    browser.press("Log out").await;
    browser.fill("name", "ann").await;
    browser.fill("password", &password).await;
    browser.press("Log in").await;
    browser.shows("Code from your authenticator app").await;
    browser.fill("code", &code(&secret, 1)).await;
    browser.press("Log in").await;
    browser.shows("Overview").await;
}

async fn with_provider(provider: &Provider) -> (Fabric, SocketAddr) {
    let folder = tempfile::tempdir().expect("a folder").keep();
    let file = folder.join("secret");
    std::fs::write(&file, format!("{SECRET}\n")).expect("written");
    let coordinator_settings = format!(
        "[console]\nlisten = \"127.0.0.1:0\"\n[console.openid]\nname = \"Test SSO\"\nissuer = {:?}\nclient_id = {CLIENT:?}\n\
         client_secret_file = {file:?}\ntrusted_audiences = [\"partner\"]\nroles = {{ viewer = [\"staff\"], admin = [\"backup\"] }}\n",
        provider.issuer()
    );
    let mut fabric = Fabric::start(Plan { coordinator_settings, ..Plan::default() }).await;
    let address = console(&mut fabric, 0).await;
    (fabric, address)
}

/// Logs in as a browser does. `change` may change what the provider sent back.
fn by_provider(stranger: &Client, change: impl Fn(&mut Value)) -> Answer {
    let client = stranger.with("content-type: application/json");
    let begun = client.ask("POST", "/api/v1/openid", Some("{}"));
    assert_eq!(begun.status, 200, "{begun:?}");
    let cookie = begun.header("set-cookie").expect("a cookie").split(';').next().expect("a value");
    let url = begun.json()["url"].as_str().expect("an address").to_owned();
    let (place, path) = url.strip_prefix("http://").expect("ours").split_once('/').expect("a path");
    let (status, answer) = http::ask(place.parse().expect("an address"), &format!("/{path}"));
    assert_eq!(status, 302, "{answer}");
    let answer: Value = serde_json::from_str(&answer).expect("JSON");
    let back = answer["location"].as_str().expect("a place");
    let (_, query) = back.split_once("/?code=").expect("a code");
    let (code, state) = query.split_once("&state=").expect("a state");
    let mut sent = json!({ "code": code, "state": state });
    change(&mut sent);
    client.with(format!("cookie: {cookie}")).ask(
        "POST",
        "/api/v1/openid/session",
        Some(&sent.to_string()),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_of_an_identity_provider_log_in_with_the_role_of_their_groups() {
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let provider = Provider::start();
    let (fabric, address) = with_provider(&provider).await;
    let stranger = Client::new(address, &fabric.identity(Role::Operator, "op"));
    user(&fabric, "root", "admin").await;
    let next = |next: Next| {
        provider.next(next);
        by_provider(&stranger, |_| ())
    };
    let role = |answer: &Answer| answer.json()["session"]["role"].clone();

    let ann = next(Next::of("7", "ann", json!(["staff"])));
    assert_eq!((ann.status, role(&ann)), (200, json!("viewer")), "{ann:?}");
    let ann = next(Next::of("7", "ann.new-name", json!(["staff", "backup"])));
    assert_eq!((ann.status, role(&ann)), (200, json!("admin")), "{ann:?}");
    assert_eq!(ann.json()["session"]["name"], "ann", "she is the same person");
    let users = fabric.operator.cli(&["--json", "user", "list"]);
    assert!(users.stdout.contains(&provider.issuer()), "{users:?}");

    for (refused, why) in [
        (Next::of("8", "bob", json!(["guests"])), "no role here"),
        (Next::of("8", "root", json!(["staff"])), "belongs to another user"),
        (Next::of("8", "a/b", json!(["staff"])), "cannot be the name"),
        (Next { forged: true, ..Next::of("7", "ann", json!(["backup"])) }, "ignature"),
        (
            Next { lies: json!({ "aud": "other" }), ..Next::of("7", "ann", json!(["backup"])) },
            "audience",
        ),
        (
            Next { lies: json!({ "nonce": "old" }), ..Next::of("7", "ann", json!(["backup"])) },
            "nonce",
        ),
        (Next { lies: json!({ "exp": 1 }), ..Next::of("7", "ann", json!(["backup"])) }, "xpired"),
    ] {
        let answer = next(refused);
        assert!(answer.status >= 400 && refusal(&answer).contains(why), "{why}: {answer:?}");
        assert!(!answer.text.contains("__Host-outrider="), "no session: {answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_copes_with_rotated_keys_several_audiences_and_too_many_groups() {
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let provider = Provider::start();
    let (fabric, address) = with_provider(&provider).await;
    let stranger = Client::new(address, &fabric.identity(Role::Operator, "op"));
    user(&fabric, "root", "admin").await;
    let log_in = |groups: Value, lies: Value| {
        provider.next(Next { lies, ..Next::of("7", "ann", groups) });
        by_provider(&stranger, |_| ())
    };
    let assert_admin = |lies: Value| {
        let answer = log_in(json!(["backup"]), lies);
        assert_eq!(answer.json()["session"]["role"], "admin", "{answer:?}");
    };
    assert_admin(json!({ "email_verified": "true", "updated_at": "2026-01-02T03:04:05Z" }));
    // The second rotation keeps the id of the key.
    for id in [2, 2] {
        provider.rotate_key(id);
        assert_admin(json!({}));
    }

    assert_admin(json!({ "aud": ["project", CLIENT], "azp": CLIENT }));
    assert_admin(json!({ "aud": ["partner", CLIENT] }));
    for lies in [
        json!({ "aud": ["project", CLIENT], "azp": "project" }),
        json!({ "aud": ["project", "partner"], "azp": CLIENT }),
    ] {
        let answer = log_in(json!(["backup"]), lies);
        assert!(refusal(&answer).contains("audience"), "{answer:?}");
    }

    let endpoint = format!("{}/v1.0/users/7/getMemberObjects", provider.issuer());
    let overage = json!({
        "groups": null, "_claim_names": { "groups": "src1" },
        "_claim_sources": { "src1": { "endpoint": endpoint } },
    });
    assert_admin(overage.clone());
    let answer = log_in(Value::Null, overage);
    assert!(refusal(&answer).contains("more groups than fit"), "{answer:?}");
    assert!(answer.text.contains("403") && answer.text.contains("User.Read"), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_by_provider_cannot_be_taken_over_and_works_in_a_browser() {
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let provider = Provider::start();
    let (fabric, address) = with_provider(&provider).await;
    let stranger = Client::new(address, &fabric.identity(Role::Operator, "op"));
    provider.next(Next::of("7", "ann", json!(["staff"])));
    let other = by_provider(&stranger, |sent| sent["state"] = "guessed".into());
    assert!(refusal(&other).contains("did not begin this login"), "{other:?}");
    let used = by_provider(&stranger, |sent| sent["code"] = "code-0".into());
    assert_eq!(used.status, 503, "its verifier is another one: {used:?}");

    #[cfg(target_os = "linux")]
    if browser::is_there() {
        let browser = Browser::open(1440, 900, false);
        browser.go(&format!("https://{address}/#/jobs"));
        browser.shows("Log in with Test SSO").await;
        picture(&browser, "login");
        is_open_to_all(&browser, "login");
        browser.press("Log in with Test SSO").await;
        browser.shows("No job is listed here.").await;
        eventually("the address holds no code", async || {
            let place = browser.script("return location.href")?;
            if place == format!("https://{address}/#/jobs") {
                Ok(())
            } else {
                Err(place.to_string())
            }
        })
        .await;
        assert_eq!(browser.complaints(), Vec::<String>::new());
    }
}
