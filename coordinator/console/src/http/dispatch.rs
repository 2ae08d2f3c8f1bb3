//! Authenticates callers and checks their role.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::to_bytes;
use axum::extract::{FromRequestParts, RawPathParams, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use outrider_coordinator::acting::{Actor, acting};
use outrider_coordinator::scope::Scope;
use outrider_proto::error_code::{NOT_LOGGED_IN, ROLE_TOO_LOW};
use outrider_proto::ids::GroupId;
use outrider_state::access::users::UserRole;

use crate::Console;
use crate::api::table::{May, Route};
use crate::console::cache;
use crate::http::call::Call;
use crate::http::error::{Answer, Failure};
use crate::server::site::{Circumstances, MAX_BODY};

/// Name of the session cookie. The prefix binds it to this host, to HTTPS and to all paths.
pub(crate) const COOKIE: &str = "__Host-outrider";
/// Header in which a page proves that it belongs to this console.
pub(crate) const PROOF: &str = "x-outrider-proof";
/// Prefix of API tokens. It makes leaked tokens recognizable.
pub(crate) const TOKEN: &str = "outrider_";

/// An authenticated caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Who {
    /// Name as in the audit log: `ann`, `token/grafana`, or `operator/op` for a certificate.
    pub(crate) name: String,
    pub(crate) role: UserRole,
    pub(crate) scope: Scope,
    /// `None` for an API token and a certificate.
    pub(crate) session: Option<Open>,
}

/// An open session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Open {
    pub(crate) digest: String,
    /// See [`PROOF`].
    pub(crate) proof: String,
}

/// The digest of a cookie or a token. The state stores only this.
pub(crate) fn digest(secret: &str) -> String {
    blake3::hash(secret.as_bytes()).to_hex().to_string()
}

/// The proof of a session. It is derived from the cookie, which pages cannot read. Only pages of
/// this origin receive it.
pub(crate) fn proof(secret: &str) -> String {
    hex::encode(&blake3::derive_key("outrider console 2026 request proof", secret.as_bytes())[..16])
}

/// The header that sets a cookie, or removes it.
pub(crate) fn cookie(name: &str, secret: Option<&str>, seconds: u64) -> String {
    let (value, age) = secret.map_or(("", 0), |secret| (secret, seconds));
    format!("{name}={value}; Path=/; Max-Age={age}; Secure; HttpOnly; SameSite=Strict")
}

impl Console {
    /// The caller, if the session or token is known and has not expired.
    pub(crate) fn who(&self, headers: &HeaderMap) -> Option<Who> {
        let now = self.now_ms();
        if let Some(sent) = headers.get(header::AUTHORIZATION) {
            let secret = sent.to_str().ok()?.strip_prefix("Bearer ")?.trim();
            let digest = digest(secret.strip_prefix(TOKEN).map(|_| secret)?);
            return self.read(|state| {
                let token = state.people.token(&digest, now)?;
                let name = format!("token/{}", token.name);
                let (role, scope) = confined(token.role, &token.groups);
                Some(Who { name, role, scope, session: None })
            });
        }
        let secret = secret_of(headers, COOKIE)?;
        let digest = digest(secret);
        let (name, (role, scope)) = self.read(|state| {
            let (name, user) = state.people.session(&digest, now)?;
            Some((name.to_owned(), confined(user.role, &user.groups)))
        })?;
        Some(Who { name, role, scope, session: Some(Open { digest, proof: proof(secret) }) })
    }
}

/// Role and scope. Who is confined to some groups is no administrator, whatever the state says.
fn confined(role: UserRole, groups: &BTreeSet<GroupId>) -> (UserRole, Scope) {
    let most = if groups.is_empty() { UserRole::Admin } else { UserRole::RestoreOperator };
    (role.min(most), Scope(groups.clone()))
}

/// The value of a cookie.
pub(crate) fn secret_of<'a>(headers: &'a HeaderMap, cookie: &str) -> Option<&'a str> {
    let cookies = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = cookies.flat_map(|line| line.split(';')).filter_map(|one| one.split_once('='));
    pairs.find(|(name, _)| name.trim() == cookie).map(|(_, secret)| secret.trim())
}

/// Answers a call on this route.
pub(crate) async fn answer(
    route: &'static Route,
    console: Arc<Console>,
    request: Request,
) -> Response {
    match admit(route, console, request).await {
        Ok(response) => response,
        Err(failure) => failure.into_response(),
    }
}

async fn admit(route: &'static Route, console: Arc<Console>, request: Request) -> Answer {
    let (mut parts, body) = request.into_parts();
    // The body is already in memory, and its size is limited.
    let body = to_bytes(body, MAX_BODY).await.map_err(|error| Failure::bad(error.to_string()))?;
    let parameters = RawPathParams::from_request_parts(&mut parts, &()).await;
    let parameters = parameters.map_err(|error| Failure::bad(error.body_text()))?;
    let parameters = parameters.iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
    let Circumstances { from, stale, by } =
        parts.extensions.get::<Circumstances>().cloned().unwrap_or_default();

    let who = match by {
        Some(name) => {
            Some(Who { name, role: UserRole::Admin, scope: Scope::default(), session: None })
        }
        None => console.who(&parts.headers),
    };
    tracing::debug!(method = route.verb, path = route.path, from, "a call of the HTTP API");
    may(route, who.as_ref())?;
    if parts.method != Method::GET {
        is_meant(&parts, who.as_ref())?;
    }
    let actor = Actor {
        name: who.as_ref().map(|who| who.name.clone()).unwrap_or_default(),
        from: from.clone(),
        scope: who.as_ref().map(|who| who.scope.clone()).unwrap_or_default(),
    };
    let (uri, headers) = (parts.uri, parts.headers);
    let call = Call { console, who, from, stale, parameters, uri, headers, body };
    acting(actor, cache::answer(route, call)).await
}

/// Checks whether the caller may use the route.
pub(crate) fn may(route: &Route, who: Option<&Who>) -> Result<(), Failure> {
    let needed = match route.may {
        May::Anybody => return Ok(()),
        May::Role(role) => role,
    };
    let Some(who) = who else {
        return Err(Failure::new(
            &NOT_LOGGED_IN,
            "not logged in, or the session or token has expired",
        ));
    };
    if who.role >= needed {
        return Ok(());
    }
    let what = route.does;
    Err(Failure::new(
        &ROLE_TOO_LOW,
        format!("{} has the role {}, and this needs {needed}: {what}", who.name, who.role),
    ))
}

/// Checks that a change comes from a page of this console or from a script. A page of another site
/// can make a browser send its cookie, but neither JSON nor the proof.
fn is_meant(parts: &Parts, who: Option<&Who>) -> Result<(), Failure> {
    let text = |name| parts.headers.get(name).and_then(|value| value.to_str().ok());
    let refused = |why: String| Err(Failure::bad_as(StatusCode::FORBIDDEN, why));
    if let Some(origin) = text(header::ORIGIN) {
        let host = text(header::HOST).unwrap_or_default();
        if origin.strip_prefix("https://") != Some(host) {
            return refused(format!("a page of {origin} may not use this console"));
        }
    }
    let json = text(header::CONTENT_TYPE).is_some_and(|kind| {
        kind.split(';').next().is_some_and(|kind| kind.trim() == "application/json")
    });
    if !json {
        let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        return Err(Failure::bad_as(status, "send the header `content-type: application/json`"));
    }
    let session = who.and_then(|who| who.session.as_ref());
    let sent = text(header::HeaderName::from_static(PROOF)).unwrap_or_default();
    // Comparing hashes takes constant time.
    let proven = |open: &Open| blake3::hash(open.proof.as_bytes()) == blake3::hash(sent.as_bytes());
    if session.is_none_or(proven) {
        return Ok(());
    }
    refused(format!("send the header `{PROOF}` with the proof that GET /api/v1/session gives"))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn the_cookie_is_found_among_others() {
        let mut headers = HeaderMap::new();
        assert_eq!(secret_of(&headers, COOKIE), None);
        headers.append(header::COOKIE, HeaderValue::from_static("a=b; __Host-outriderx=1"));
        assert_eq!(secret_of(&headers, COOKIE), None);
        headers.append(header::COOKIE, HeaderValue::from_static("c=d;__Host-outrider=abc ; e=f"));
        assert_eq!(secret_of(&headers, COOKIE), Some("abc"));
    }

    fn parts(headers: &[(&'static str, &'static str)]) -> Parts {
        let mut request = Request::post("/api/v1/backups");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(axum::body::Body::empty()).expect("a request").into_parts().0
    }

    #[test]
    fn another_site_cannot_act_with_the_cookie_of_a_person() {
        let open = Open { digest: digest("s"), proof: proof("s") };
        let who = Who {
            name: "ann".into(),
            role: UserRole::Admin,
            scope: Scope::default(),
            session: Some(open),
        };
        let proof: &'static str = Box::leak(proof("s").into_boxed_str());
        let json = ("content-type", "application/json; charset=utf-8");
        let own = [("host", "c1:9800"), ("origin", "https://c1:9800"), json, (PROOF, proof)];
        assert_eq!(is_meant(&parts(&own), Some(&who)), Ok(()));
        for (name, value) in [
            ("origin", "https://evil.example"),
            ("origin", "null"),
            ("content-type", "text/plain"),
            (PROOF, "guessed"),
            (PROOF, ""),
        ] {
            let changed = own.map(|(n, v)| if n == name { (n, value) } else { (n, v) });
            assert!(is_meant(&parts(&changed), Some(&who)).is_err(), "{name}: {value:?}");
        }
        let token = Who { session: None, ..who };
        assert_eq!(is_meant(&parts(&[json]), Some(&token)), Ok(()), "scripts have no cookie");
    }
}
