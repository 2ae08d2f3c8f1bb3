//! Login and logout: by password, with a second factor if the user has one, by the directory, or
//! by the identity provider.

use std::time::Duration;

use axum::http::{StatusCode, header};
use outrider_api as api;
use outrider_coordinator::access::actor::{Actor, acting};
use outrider_coordinator::access::passwords;
use outrider_coordinator::access::scope::Scope;
use outrider_coordinator::api::operator::access::users;
use outrider_proto::error_code::{CODE_NEEDED, INTERNAL, LOGIN_RATE_LIMITED, NOT_LOGGED_IN};
use outrider_state::State;
use outrider_state::access::users::UserChange;

use crate::auth::caller::{Caller, OpenSession, SESSION_COOKIE, cookie, cookie_value, new_secret};
use crate::auth::directory::{self, Directory};
use crate::auth::provider::{IdentityProvider, ProviderUser};
use crate::auth::rate_limit::Admission;
use crate::auth::totp;
use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::output::WithCookies;
use crate::http::route::Route;

/// Validity of a session, seconds. It covers a working day.
const SESSION_SECONDS: u64 = 12 * 3600;

/// How long a login at the identity provider may take, seconds.
const PROVIDER_LOGIN_SECONDS: u64 = 600;

/// Cookie with the secret of a login at the identity provider.
const PROVIDER_COOKIE: &str = "__Host-outrider-login";

/// Stands for the name in failed logins by the identity provider. No user can have it.
const BY_PROVIDER: &str = "/";

/// How often, and how many times, a queued login asks for its turn.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_QUEUE_POLLS: u32 = 200;

const CLOCK_HINT: &str =
    "If it happens again, compare the clocks of the phone and the coordinators.";

pub(crate) fn routes() -> Vec<Route> {
    api::session_calls!(Route)
}

async fn session(call: Call) -> ApiResult<api::SessionStatus> {
    Ok(api::SessionStatus {
        session: call.caller.clone().map(|caller| describe(&call, caller)),
        provider: call.console.provider.as_ref().map(|provider| provider.name().to_owned()),
        directory: call.console.directory.is_some(),
        has_users: call.console.read(|state| !state.access.users.is_empty()),
    })
}

async fn log_in(
    call: Call,
    api::LoginRequest { name, password, code }: api::LoginRequest,
) -> ApiResult<WithCookies<api::NewSession>> {
    // The password of a local user never goes to the directory.
    let is_local =
        !name.contains(['\\', '@']) || call.console.read(|state| state.access.is_local(&name));
    let name = match call.console.directory.as_ref().filter(|_| !is_local) {
        Some(directory) => check_in_directory(&call, directory, &name, &password).await?,
        None => check(&call, &name, password, &code).await.map(|()| name)?,
    };
    begin_session(&call, name).await
}

async fn log_out(call: Call) -> ApiResult<WithCookies<api::Empty>> {
    if let Some(session) = call.caller.as_ref().and_then(|caller| caller.session.clone()) {
        users::propose(&call.console.leader, UserChange::EndSession { digest: session.digest })
            .await?;
    }
    Ok(WithCookies(api::Empty {}, vec![cookie(SESSION_COOKIE, None, 0)]))
}

async fn begin_provider_login(
    call: Call,
    _: api::Empty,
) -> ApiResult<WithCookies<api::ProviderRedirect>> {
    let (provider, host) = provider(&call)?;
    let secret = new_secret();
    let url = provider.begin(&secret, host, call.console.now_ms()).await?;
    Ok(WithCookies(
        api::ProviderRedirect { url },
        vec![cookie(PROVIDER_COOKIE, Some(&secret), PROVIDER_LOGIN_SECONDS)],
    ))
}

async fn complete_provider_login(
    call: Call,
    api::ProviderCallback { code, state }: api::ProviderCallback,
) -> ApiResult<WithCookies<api::NewSession>> {
    let (provider, host) = provider(&call)?;
    let _attempt = LoginAttempt::begin(&call, BY_PROVIDER).await?;
    let secret = cookie_value(&call.headers, PROVIDER_COOKIE).unwrap_or_default();
    let user = provider.end(secret, host, call.console.now_ms(), code, &state).await.inspect_err(
        |error| {
            call.console.logins.lock().failed(BY_PROVIDER, &call.from, call.console.now_ms());
            tracing::warn!(%error, from = call.from, "a login by the identity provider failed");
        },
    )?;
    let name = provision(&call, user).await?;
    let mut answer = begin_session(&call, name).await?;
    answer.1.push(cookie(PROVIDER_COOKIE, None, 0));
    Ok(answer)
}

async fn change_password(
    call: Call,
    api::PasswordChange { old, new, code }: api::PasswordChange,
) -> ApiResult<api::UserAnswer> {
    let (name, session) = local_user(&call)?;
    confirm(&call, &name, old, &code).await?;
    let changes = api::UserChanges { password: new, ..Default::default() };
    Ok(users::change(&call.console.leader, &name, changes, Some(session.digest)).await?)
}

/// Nothing is stored until a code shows that the app has the secret.
async fn offer_factor(call: Call) -> ApiResult<api::SecondFactorOffer> {
    let (name, _) = local_user(&call)?;
    let secret = totp::new_secret();
    let address = totp::address(&secret, &name);
    Ok(api::SecondFactorOffer {
        on: has_second_factor(&call, &name),
        picture: totp::picture(&address),
        secret,
        address,
    })
}

async fn set_factor(call: Call, request: api::SetSecondFactorRequest) -> ApiResult<api::Empty> {
    let api::SetSecondFactorRequest { password, secret, code } = request;
    let (user, _) = local_user(&call)?;
    let Some(used) = totp::step_of(&secret, &code, call.console.now_ms()) else {
        return Err(ApiError::bad_request(
            "the code does not belong to this secret, or is too old",
        )
        .hint(CLOCK_HINT));
    };
    if has_second_factor(&call, &user) {
        return Err(ApiError::bad_request(
            "this user has a second factor already; remove it first",
        )
        .hint(""));
    }
    confirm(&call, &user, password, "").await?;
    let sealed = Some(totp::seal(&call.console.leader.kek(), &user, &secret));
    users::propose(&call.console.leader, UserChange::SetSecondFactor { user, sealed, used })
        .await?;
    Ok(api::Empty {})
}

async fn remove_factor(
    call: Call,
    request: api::RemoveSecondFactorRequest,
) -> ApiResult<api::Empty> {
    let (user, _) = local_user(&call)?;
    confirm(&call, &user, request.password, &request.code).await?;
    users::propose(
        &call.console.leader,
        UserChange::SetSecondFactor { user, sealed: None, used: 0 },
    )
    .await?;
    Ok(api::Empty {})
}

/// Begins a session of an authenticated user.
pub(crate) async fn begin_session(
    call: &Call,
    name: String,
) -> ApiResult<WithCookies<api::NewSession>> {
    let secret = new_secret();
    let session = OpenSession::new(&secret);
    let begin = UserChange::BeginSession {
        digest: session.digest.clone(),
        user: name.clone(),
        valid_ms: SESSION_SECONDS * 1000,
    };
    let actor = Actor { name: name.clone(), from: call.from.clone(), ..Actor::default() };
    acting(actor, users::propose(&call.console.leader, begin)).await?;
    let role = call.console.read(|state| state.access.users.get(&name).map(|user| user.role));
    let role = role.ok_or_else(|| ApiError::new(&NOT_LOGGED_IN, "this user was just removed"))?;
    let session = describe(
        call,
        Caller {
            name,
            role,
            session: Some(session),
            scope: Scope::default(),
            has_certificate: false,
        },
    );
    Ok(WithCookies(
        api::NewSession { session },
        vec![cookie(SESSION_COOKIE, Some(&secret), SESSION_SECONDS)],
    ))
}

fn describe(call: &Call, caller: Caller) -> api::Session {
    // At a login, the caller has no scope yet.
    let has_groups = call.console.read(|state| {
        state.access.users.get(&caller.name).is_some_and(|user| !user.groups.is_empty())
    });
    api::Session {
        scoped: caller.scope.is_confined() || caller.session.is_some() && has_groups,
        name: caller.name,
        role: caller.role,
        proof: caller.session.map(|session| session.csrf_token),
        fabric: call.console.leader.settings().fabric.to_string(),
        release: env!("CARGO_PKG_VERSION"),
    }
}

fn has_second_factor(call: &Call, name: &str) -> bool {
    call.console
        .read(|state| state.access.users.get(name).is_some_and(|user| user.second_factor.is_some()))
}

/// Like [`check`], for a user who is logged in: a typo here does not mean that the session ended.
pub(crate) async fn confirm(
    call: &Call,
    name: &str,
    password: String,
    code: &str,
) -> ApiResult<()> {
    check(call, name, password, code).await.map_err(|mut failure| {
        if failure.status == StatusCode::UNAUTHORIZED {
            failure.status = StatusCode::FORBIDDEN;
        }
        failure
    })
}

/// Checks a password, and the code of a second factor if the user has one. Repeated failures are
/// slowed down.
async fn check(call: &Call, name: &str, password: String, code: &str) -> ApiResult<()> {
    let _attempt = LoginAttempt::begin(call, name).await?;
    let console = &call.console;
    let user = console.read(|state| state.access.users.get(name).cloned());
    let hash = user.as_ref().map(|user| user.password.clone()).filter(|hash| !hash.is_empty());
    if !passwords::is_right(password, hash).await? {
        return Err(failed_login(call, name, "the name or the password is wrong"));
    }
    if let Some(factor) = user.and_then(|user| user.second_factor) {
        if code.trim().is_empty() {
            let text = "this user also needs the code that the authenticator app shows now";
            return Err(ApiError::new(&CODE_NEEDED, text));
        }
        let secret = totp::open(&console.leader.kek(), name, &factor.sealed);
        let secret = secret.map_err(|error| ApiError::new(&INTERNAL, error.to_string()))?;
        let Some(step) = totp::step_of(&secret, code, console.now_ms()) else {
            let text = "the code is wrong or too old; type the one that the app shows now";
            return Err(failed_login(call, name, text).hint(CLOCK_HINT));
        };
        users::propose(&console.leader, UserChange::UseCode { user: name.to_owned(), step })
            .await?;
    }
    console.logins.lock().succeeded(name, &call.from);
    Ok(())
}

/// Checks the password of a directory's account, and updates its user. Returns the user's name.
async fn check_in_directory(
    call: &Call,
    directory: &Directory,
    typed: &str,
    password: &str,
) -> ApiResult<String> {
    const REFUSED: &str = "the name or the password is wrong, the password has to be changed, or \
        the account is disabled, locked, expired or restricted (Protected Users, \"Log On To\")";
    let typed_attempt = LoginAttempt::begin(call, typed).await?;
    let login = async {
        let mut connection = directory.connect().await?;
        let account = connection.account_named(typed).await?;
        let account = account.ok_or_else(|| failed_login(call, typed, REFUSED))?;
        // All spellings of a name share one limit.
        drop(typed_attempt);
        let _attempt = LoginAttempt::begin(call, &account.name).await?;
        let groups = connection.groups_of(&account).await?;
        if !connection.accepts(&account, password).await?
            || !account.is_enabled(call.console.now_ms())
        {
            return Err(failed_login(call, &account.name, REFUSED));
        }
        Ok((account, groups))
    };
    let (account, groups) = directory.limited(Box::pin(login)).await?;
    call.console.logins.lock().succeeded(&account.name, &call.from);
    let grant = directory.grant(&call.console, &account, &groups)?;
    let actor = Actor { name: account.name.clone(), from: call.from.clone(), ..Actor::default() };
    acting(actor, directory::update_user(&call.console, &account, grant)).await?;
    Ok(account.name)
}

/// A login that counts against the limit while it is being checked.
struct LoginAttempt<'c> {
    call: &'c Call,
    name: String,
}

impl<'c> LoginAttempt<'c> {
    /// Refuses a login if too many failed before.
    async fn begin(call: &'c Call, name: &str) -> ApiResult<Self> {
        let console = &call.console;

        for _ in 0..MAX_QUEUE_POLLS {
            let admission = console.logins.lock().begin(name, &call.from, console.now_ms());
            match admission {
                Admission::Admitted => return Ok(Self { call, name: name.to_owned() }),
                Admission::Queued => tokio::time::sleep(QUEUE_POLL_INTERVAL).await,
                Admission::Paused { wait_ms } => {
                    let seconds = wait_ms.div_ceil(1000);
                    let text = format!("too many logins failed; try again in {seconds} s");
                    return Err(ApiError::new(&LOGIN_RATE_LIMITED, text).retry_after(seconds));
                }
            }
        }

        let text = "too many logins are being checked; try again in a moment";
        Err(ApiError::new(&LOGIN_RATE_LIMITED, text).retry_after(1))
    }
}

impl Drop for LoginAttempt<'_> {
    fn drop(&mut self) {
        self.call.console.logins.lock().end(&self.name, &self.call.from);
    }
}

fn failed_login(call: &Call, name: &str, text: &str) -> ApiError {
    call.console.logins.lock().failed(name, &call.from, call.console.now_ms());
    tracing::warn!(user = name, from = call.from, "a login to the console failed");
    ApiError::new(&NOT_LOGGED_IN, text)
}

/// The identity provider, and the console's address in the caller's browser.
fn provider(call: &Call) -> ApiResult<(&IdentityProvider, &str)> {
    let Some(provider) = &call.console.provider else {
        let text = "this fabric has no identity provider; log in with a password";
        return Err(
            ApiError::bad_request(text).hint("An administrator sets one up in [console.openid].")
        );
    };
    let host = call.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    host.map(|host| (provider, host)).ok_or_else(|| ApiError::bad_request("send the header `host`"))
}

/// Creates the provider's user, or updates the role. Returns the user's name.
async fn provision(call: &Call, user: ProviderUser) -> ApiResult<String> {
    let ProviderUser { name, subject, role } = user;
    let known = |state: &State| {
        let name = state.access.arrived(&subject)?;
        Some((name.to_owned(), state.access.users.get(name)?.role))
    };
    let known = call.console.read(known);
    if let Some((name, _)) = known.clone().filter(|(_, had)| *had == role) {
        return Ok(name);
    }
    let name = match known {
        Some((name, _)) => name,
        None => users::valid_name(&name)?,
    };
    let actor = Actor { name: name.clone(), from: call.from.clone(), ..Actor::default() };
    let arrive = UserChange::ProviderLogin { name: name.clone(), subject, role };
    acting(actor, Box::pin(users::follow_provider(&call.console.leader, &name, arrive))).await?;
    Ok(name)
}

/// The caller's name and session, if it is a user with a password.
pub(crate) fn local_user(call: &Call) -> ApiResult<(String, OpenSession)> {
    let Some(Caller { name, session: Some(session), .. }) = call.caller.clone() else {
        return Err(ApiError::bad_request("an API token has no password; log in as the user"));
    };
    let user = call.console.read(|state| state.access.users.get(&name).cloned());
    match user.and_then(|user| user.subject) {
        Some(subject) => {
            let text = format!("{name} logs in by the identity provider {}", subject.issuer);
            Err(ApiError::bad_request(text).hint("Change password and second factor there."))
        }
        None => Ok((name, session)),
    }
}
