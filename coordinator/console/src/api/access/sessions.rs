//! Login and logout: by password, with a second factor if the user has one, or by the identity
//! provider.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use outrider_coordinator::acting::{Actor, acting};
use outrider_coordinator::api::operator::access::users;
use outrider_coordinator::passwords;
use outrider_coordinator::scope::Scope;
use outrider_process::secret::Secret;
use outrider_proto::error_code::{CODE_NEEDED, INTERNAL, LOGIN_RATE_LIMITED, NOT_LOGGED_IN};
use outrider_proto::{json, rpc};
use outrider_state::State;
use outrider_state::access::users::PeopleChange;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::auth::provider::{Person, Provider};
use crate::auth::totp;
use crate::http::call::Call;
use crate::http::dispatch;
use crate::http::dispatch::{COOKIE, Who};
use crate::http::error::{Answer, Failure, json_of};

/// Validity of a session, seconds. It covers a working day.
const SESSION_SECONDS: u64 = 12 * 3600;
/// How long a login at the identity provider may take, seconds.
const DETOUR_SECONDS: u64 = 600;
/// Cookie with the secret of a login at the identity provider.
const DETOUR: &str = "__Host-outrider-login";
/// Stands for the name in failed logins by the identity provider. No user can have it.
const BY_PROVIDER: &str = "/";
const CLOCKS: &str = "If it happens again, compare the clocks of the phone and the coordinators.";

/// A secret of 256 random bits, hexadecimal.
pub(crate) fn secret() -> String {
    hex::encode(Secret::<32>::random().expose())
}

fn whoami(call: &Call, who: &Who) -> Value {
    let proof = who.session.as_ref().map(|session| session.proof.as_str());
    let fabric = call.console.leader.settings().fabric.to_string();
    json!({
        "name": who.name, "role": who.role.as_str(), "proof": proof, "fabric": fabric,
        "release": env!("CARGO_PKG_VERSION"),
    })
}

pub(crate) async fn session(call: Call) -> Answer {
    let who = call.who.as_ref().map(|who| whoami(&call, who));
    let provider = call.console.provider.as_ref().map(Provider::name);
    Ok(json_of(json!({ "session": who, "provider": provider })))
}

/// Refuses a login if too many failed before.
fn slow_down(call: &Call, name: &str) -> Result<(), Failure> {
    let console = &call.console;
    let wait_ms = console.tries().wait_ms(name, &call.from, console.now_ms());
    if wait_ms == 0 {
        return Ok(());
    }
    let seconds = wait_ms.div_ceil(1000);
    let text = format!("too many logins failed; try again in {seconds} s");
    Err(Failure::new(&LOGIN_RATE_LIMITED, text).retry_after(seconds))
}

fn wrong(call: &Call, name: &str, text: &str) -> Failure {
    call.console.tries().failed(name, &call.from, call.console.now_ms());
    tracing::warn!(user = name, from = call.from, "a login to the console failed");
    Failure::new(&NOT_LOGGED_IN, text)
}

/// Checks a password, and the code of a second factor if the user has one. Repeated failures are
/// slowed down.
async fn check(call: &Call, name: &str, password: String, code: &str) -> Result<(), Failure> {
    slow_down(call, name)?;
    let console = &call.console;
    let user = console.read(|state| state.people.users.get(name).cloned());
    let hash = user.as_ref().map(|user| user.password.clone()).filter(|hash| !hash.is_empty());
    if !passwords::is_right(password, hash).await? {
        return Err(wrong(call, name, "the name or the password is wrong"));
    }
    if let Some(factor) = user.and_then(|user| user.second_factor) {
        if code.trim().is_empty() {
            let text = "this user also needs the code that the authenticator app shows now";
            return Err(Failure::new(&CODE_NEEDED, text));
        }
        let secret = totp::open(&console.kek, name, &factor.sealed);
        let secret = secret.map_err(|error| Failure::new(&INTERNAL, error.to_string()))?;
        let Some(step) = totp::step_of(&secret, code, console.now_ms()) else {
            let text = "the code is wrong or too old; type the one that the app shows now";
            return Err(wrong(call, name, text).hint(CLOCKS));
        };
        users::propose(&console.leader, PeopleChange::UseCode { user: name.to_owned(), step })
            .await?;
    }
    console.tries().succeeded(name, &call.from);
    Ok(())
}

/// Like [`check`], for a person who is logged in: a typo here does not mean that the session ended.
async fn confirm(call: &Call, name: &str, password: String, code: &str) -> Result<(), Failure> {
    check(call, name, password, code).await.map_err(|mut failure| {
        if failure.status == StatusCode::UNAUTHORIZED {
            failure.status = StatusCode::FORBIDDEN;
        }
        failure
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LogIn {
    name: String,
    password: String,
    /// Of the second factor.
    #[serde(default)]
    code: String,
}

pub(crate) async fn log_in(call: Call) -> Answer {
    let LogIn { name, password, code } = call.json()?;
    check(&call, &name, password, &code).await?;
    begin_session(&call, name).await
}

/// Begins a session of a person whose identity is proven.
async fn begin_session(call: &Call, name: String) -> Answer {
    let secret = secret();
    let begin = PeopleChange::BeginSession {
        digest: dispatch::digest(&secret),
        user: name.clone(),
        valid_ms: SESSION_SECONDS * 1000,
    };
    let actor = Actor { name: name.clone(), from: call.from.clone(), ..Actor::default() };
    acting(actor, users::propose(&call.console.leader, begin)).await?;
    let role = call.console.read(|state| state.people.users.get(&name).map(|user| user.role));
    let role = role.ok_or_else(|| Failure::new(&NOT_LOGGED_IN, "this user was just removed"))?;
    let session =
        dispatch::Open { digest: dispatch::digest(&secret), proof: dispatch::proof(&secret) };
    let who = Who { name, role, session: Some(session), scope: Scope::default() };
    let answer = json_of(json!({ "session": whoami(call, &who) }));
    Ok(with_cookie(answer, &dispatch::cookie(COOKIE, Some(&secret), SESSION_SECONDS)))
}

fn with_cookie(mut response: Response, cookie: &str) -> Response {
    if let Ok(value) = HeaderValue::from_str(cookie) {
        response.headers_mut().append(header::SET_COOKIE, value);
    }
    response
}

pub(crate) async fn log_out(call: Call) -> Answer {
    if let Some(session) = call.who.as_ref().and_then(|who| who.session.clone()) {
        let end = PeopleChange::EndSession { digest: session.digest };
        users::propose(&call.console.leader, end).await?;
    }
    Ok(with_cookie(json_of(json!({})), &dispatch::cookie(COOKIE, None, 0)))
}

/// The identity provider, and the console's address in the caller's browser.
fn provider(call: &Call) -> Result<(&Provider, &str), Failure> {
    let Some(provider) = &call.console.provider else {
        let text = "this fabric has no identity provider; log in with a password";
        return Err(Failure::bad(text).hint("An administrator sets one up in [console.openid]."));
    };
    let host = call.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    host.map(|host| (provider, host)).ok_or_else(|| Failure::bad("send the header `host`"))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Nothing {}

/// Begins a login by the identity provider.
pub(crate) async fn leave(call: Call) -> Answer {
    let (provider, host) = provider(&call)?;
    let Nothing {} = call.json()?;
    let secret = secret();
    let url = provider.begin(&secret, host, call.console.now_ms()).await?;
    let answer = json_of(json!({ "url": url }));
    Ok(with_cookie(answer, &dispatch::cookie(DETOUR, Some(&secret), DETOUR_SECONDS)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Back {
    code: String,
    state: String,
}

/// Ends a login by the identity provider.
pub(crate) async fn come_back(call: Call) -> Answer {
    let (provider, host) = provider(&call)?;
    let Back { code, state } = call.json()?;
    slow_down(&call, BY_PROVIDER)?;
    let secret = dispatch::secret_of(&call.headers, DETOUR).unwrap_or_default();
    let person = match provider.end(secret, host, call.console.now_ms(), code, &state).await {
        Ok(person) => person,
        Err(failure) => {
            call.console.tries().failed(BY_PROVIDER, &call.from, call.console.now_ms());
            tracing::warn!(%failure, from = call.from, "a login by the identity provider failed");
            return Err(failure);
        }
    };
    let name = arrive(&call, person).await?;
    let answer = begin_session(&call, name).await?;
    Ok(with_cookie(answer, &dispatch::cookie(DETOUR, None, 0)))
}

/// Makes the person a user, or gives the user the role of today. Returns the user's name.
async fn arrive(call: &Call, person: Person) -> Result<String, Failure> {
    let Person { name, subject, role } = person;
    let known = |state: &State| {
        let name = state.people.arrived(&subject)?;
        Some((name.to_owned(), state.people.users.get(name)?.role))
    };
    let known = call.console.read(known);
    if let Some((name, _)) = known.clone().filter(|(_, had)| *had == role) {
        return Ok(name);
    }
    let name = match known {
        Some((name, _)) => name,
        None => users::checked(&name)?,
    };
    let actor = Actor { name: name.clone(), from: call.from.clone(), ..Actor::default() };
    let arrive = PeopleChange::Arrive { name: name.clone(), subject, role };
    acting(actor, users::propose(&call.console.leader, arrive)).await?;
    Ok(name)
}

/// The caller's name and session, if it is a person with a password.
fn person(call: &Call) -> Result<(String, dispatch::Open), Failure> {
    let Some(Who { name, session: Some(session), .. }) = call.who.clone() else {
        return Err(Failure::bad("an API token has no password; log in as the user"));
    };
    let user = call.console.read(|state| state.people.users.get(&name).cloned());
    match user.and_then(|user| user.subject) {
        Some(subject) => {
            let text = format!("{name} logs in by the identity provider {}", subject.issuer);
            Err(Failure::bad(text).hint("Change password and second factor there."))
        }
        None => Ok((name, session)),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewPassword {
    old: String,
    new: String,
    #[serde(default)]
    code: String,
}

pub(crate) async fn password(call: Call) -> Answer {
    let NewPassword { old, new, code } = call.json()?;
    let (name, session) = person(&call)?;
    confirm(&call, &name, old, &code).await?;
    let request = rpc::ChangeUserRequest { name, password: new, ..Default::default() };
    let user = users::change(&call.console.leader, request, Some(session.digest)).await?;
    Ok(json_of(json!({ "user": json::user(&user) })))
}

/// A new secret for an authenticator app. Nothing is stored until a code proves that the app has it.
pub(crate) async fn new_factor(call: Call) -> Answer {
    let (name, _) = person(&call)?;
    let on = call.console.read(|state| {
        state.people.users.get(&name).is_some_and(|user| user.second_factor.is_some())
    });
    let secret = totp::new_secret();
    let address = totp::address(&secret, &name);
    let picture = totp::picture(&address);
    Ok(json_of(json!({ "on": on, "secret": secret, "address": address, "picture": picture })))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SetFactor {
    password: String,
    secret: String,
    code: String,
}

pub(crate) async fn set_factor(call: Call) -> Answer {
    let SetFactor { password, secret, code } = call.json()?;
    let (user, _) = person(&call)?;
    let Some(used) = totp::step_of(&secret, &code, call.console.now_ms()) else {
        let text = "the code does not belong to this secret, or is too old";
        return Err(Failure::bad(text).hint(CLOCKS));
    };
    let has = |state: &State| state.people.users.get(&user)?.second_factor.clone();
    if call.console.read(has).is_some() {
        return Err(Failure::bad("this user has a second factor already; remove it first").hint(""));
    }
    confirm(&call, &user, password, "").await?;
    let sealed = Some(totp::seal(&call.console.kek, &user, &secret));
    let set = PeopleChange::SetSecondFactor { user, sealed, used };
    users::propose(&call.console.leader, set).await?;
    Ok(json_of(json!({})))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RemoveFactor {
    password: String,
    code: String,
}

pub(crate) async fn remove_factor(call: Call) -> Answer {
    let RemoveFactor { password, code } = call.json()?;
    let (user, _) = person(&call)?;
    confirm(&call, &user, password, &code).await?;
    let remove = PeopleChange::SetSecondFactor { user, sealed: None, used: 0 };
    users::propose(&call.console.leader, remove).await?;
    Ok(json_of(json!({})))
}
