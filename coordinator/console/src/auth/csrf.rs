//! Protection against cross-site request forgery.

use axum::http::request::Parts;
use axum::http::{StatusCode, header};

use super::caller::{Caller, OpenSession};
use crate::error::{ApiError, ApiResult};

/// Header in which a page sends the CSRF token of its session.
pub(crate) const CSRF_HEADER: &str = "x-outrider-proof";

/// Checks that a change comes from a page of this console or from a script. A page of another site
/// can make a browser send its cookie, but neither JSON nor the CSRF token.
pub(crate) fn check(parts: &Parts, caller: Option<&Caller>) -> ApiResult<()> {
    let text = |name| parts.headers.get(name).and_then(|value| value.to_str().ok());
    let refused = |why: String| Err(ApiError::with_status(StatusCode::FORBIDDEN, why));
    if let Some(origin) = text(header::ORIGIN) {
        let host = text(header::HOST).unwrap_or_default();
        if origin.strip_prefix("https://") != Some(host) {
            return refused(format!("a page of {origin} may not use this console"));
        }
    }
    let is_json = text(header::CONTENT_TYPE).is_some_and(|kind| {
        kind.split(';').next().is_some_and(|kind| kind.trim() == "application/json")
    });
    if !is_json {
        let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        return Err(ApiError::with_status(
            status,
            "send the header `content-type: application/json`",
        ));
    }
    let session = caller.and_then(|caller| caller.session.as_ref());
    let sent = text(header::HeaderName::from_static(CSRF_HEADER)).unwrap_or_default();
    // Comparing hashes takes constant time.
    let matches = |session: &OpenSession| {
        blake3::hash(session.csrf_token.as_bytes()) == blake3::hash(sent.as_bytes())
    };
    if session.is_none_or(matches) {
        return Ok(());
    }
    refused(format!(
        "send the header `{CSRF_HEADER}` with the CSRF token, `proof` in GET /api/v1/session"
    ))
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn parts(headers: &[(&str, &str)]) -> Parts {
        let mut request = Request::post("/api/v1/backups");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(axum::body::Body::empty()).expect("a request").into_parts().0
    }

    #[test]
    fn another_site_cannot_act_with_the_cookie_of_a_user() {
        let session = OpenSession::new("s");
        let csrf_token = session.csrf_token.clone();
        let user = Caller { session: Some(session), ..Caller::with_certificate("ann".into()) };
        let json = ("content-type", "application/json; charset=utf-8");
        let own =
            [("host", "c1:9800"), ("origin", "https://c1:9800"), json, (CSRF_HEADER, &csrf_token)];
        assert_eq!(check(&parts(&own), Some(&user)), Ok(()));
        for (name, value) in [
            ("origin", "https://evil.example"),
            ("origin", "null"),
            ("content-type", "text/plain"),
            (CSRF_HEADER, "guessed"),
            (CSRF_HEADER, ""),
        ] {
            let changed = own.map(|(n, v)| if n == name { (n, value) } else { (n, v) });
            assert!(check(&parts(&changed), Some(&user)).is_err(), "{name}: {value:?}");
        }
        let token = Caller { session: None, ..user };
        assert_eq!(check(&parts(&[json]), Some(&token)), Ok(()), "scripts have no cookie");
    }
}
