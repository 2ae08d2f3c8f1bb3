//! Chooses the HTTP proxy for a connection, and opens tunnels through it.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use axum::body::Body;
use axum::http::{HeaderValue, Request, StatusCode, header};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use outrider_process::net::http::HttpError;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use url::{Position, Url};

use super::{OutgoingError, Stream, Trust, connect, host_of, is_loopback, read_secret};

/// `[proxy]`: the HTTP proxy for webhooks, token endpoints and the identity provider.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ProxyConfig {
    /// `http://[USER[:PASSWORD]@]HOST:PORT` or `https://...`; empty: no proxy. Defaults to
    /// `HTTPS_PROXY` or `HTTP_PROXY`, by the scheme of the call.
    pub url: Option<String>,
    /// File with the password of the user in the URL.
    pub password_file: Option<PathBuf>,
    /// Domains, addresses and subnets that are reached directly. Defaults to `NO_PROXY`.
    pub no_proxy: Option<Vec<String>>,
}

/// A proxy with its credentials.
pub struct Proxy {
    url: Url,
    authorization: Option<HeaderValue>,
}

impl Proxy {
    /// The proxy for a destination; `None` if it is reached directly.
    ///
    /// # Errors
    /// [`OutgoingError`], if the settings cannot be used.
    pub(crate) fn select(
        config: &ProxyConfig,
        encrypted: bool,
        host: &str,
        port: u16,
    ) -> Result<Option<Self>, OutgoingError> {
        let variable = |name: &str| {
            let names = [name.to_lowercase(), name.to_owned()];
            names.iter().find_map(|name| std::env::var(name).ok().filter(|v| !v.is_empty()))
        };
        let Some(url) = url_for(config, variable, encrypted, (host, port))? else {
            return Ok(None);
        };
        let password = config.password_file.as_deref().map(read_secret).transpose()?;
        Ok(Some(Self { authorization: basic_auth(&url, password.as_deref()), url }))
    }

    /// Parses the address of a proxy. The error does not repeat it, because it may hold a password.
    pub(crate) fn parse(address: &str) -> Result<Url, OutgoingError> {
        let scheme = if address.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{address}")).ok();
        url.filter(|url| matches!(url.scheme(), "http" | "https")).ok_or(OutgoingError::ProxyUrl)
    }

    /// The proxy's host, if it is reached over TLS.
    pub(super) fn tls_host(&self) -> Option<&str> {
        (self.url.scheme() == "https").then(|| host_of(&self.url))
    }

    /// The setting that sends all requests of an HTTP client through this proxy.
    pub(super) fn route(&self) -> reqwest::Result<reqwest::Proxy> {
        let route = reqwest::Proxy::all(format!("{}://{}", self.url.scheme(), self.name()))?;
        Ok(self.authorization.iter().cloned().fold(route, reqwest::Proxy::custom_http_auth))
    }

    /// Whether a request failed at the proxy and not at the server behind it. hyper does not export
    /// the type of a tunnel's errors, so they are recognised by their texts.
    pub(super) fn has_caused(error: &HttpError, is_tunnelled: bool) -> bool {
        match is_tunnelled {
            true => error.causes().any(|cause| cause.to_string().starts_with("tunnel error")),
            false => matches!(error, HttpError::Request(error) if error.is_connect()),
        }
    }

    /// Explains an error that this proxy [has caused](Self::has_caused).
    pub(super) fn failure(&self, error: HttpError) -> OutgoingError {
        match error.to_string().as_str() {
            "tunnel error: proxy authorization required" => {
                self.refusal(Some(StatusCode::PROXY_AUTHENTICATION_REQUIRED))
            }
            "tunnel error: unsuccessful" => self.refusal(None),
            _ => self.unreachable(error.into()),
        }
    }

    pub(super) fn refusal(&self, status: Option<StatusCode>) -> OutgoingError {
        let proxy = self.name().to_owned();
        match status {
            Some(StatusCode::PROXY_AUTHENTICATION_REQUIRED) => OutgoingError::ProxyLogin { proxy },
            status => OutgoingError::ProxyRefused { proxy, status },
        }
    }

    /// A connection to the destination by `CONNECT`, for protocols other than HTTP.
    ///
    /// # Errors
    /// [`OutgoingError`].
    pub async fn tunnel(&self, host: &str, port: u16) -> Result<Stream, OutgoingError> {
        let target =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let request = Request::connect(&target).header(header::HOST, &target);
        let mut request = request.body(Body::empty()).map_err(io::Error::other)?;
        if let Some(credentials) = &self.authorization {
            request.headers_mut().insert(header::PROXY_AUTHORIZATION, credentials.clone());
        }
        let failed = |error: hyper::Error| self.unreachable(io::Error::other(error).into());
        let stream = TokioIo::new(self.connect().await.map_err(|error| self.unreachable(error))?);
        let (mut sender, connection) = http1::handshake(stream).await.map_err(failed)?;
        let opening = async move {
            let response = sender.send_request(request).await.map_err(failed)?;
            if !response.status().is_success() {
                return Err(self.refusal(Some(response.status())));
            }
            hyper::upgrade::on(response).await.map_err(failed)
        };
        let (tunnel, _) = tokio::join!(opening, connection.with_upgrades());
        let parts = tunnel?.downcast::<TokioIo<Stream>>().expect("the stream of the handshake");
        // A mail server speaks first, so its greeting may have come with the proxy's response.
        Ok(parts.io.into_inner().preceded_by(parts.read_buf))
    }

    async fn connect(&self) -> Result<Stream, OutgoingError> {
        let stream =
            connect(host_of(&self.url), self.url.port_or_known_default().unwrap_or(80)).await?;
        match self.tls_host() {
            Some(host) => Trust::System(None).encrypt(stream, host).await,
            None => Ok(stream),
        }
    }

    fn unreachable(&self, error: OutgoingError) -> OutgoingError {
        OutgoingError::ProxyUnreachable { proxy: self.name().to_owned(), error: Box::new(error) }
    }

    fn name(&self) -> &str {
        &self.url[Position::BeforeHost..Position::AfterPort]
    }
}

/// Basic authentication with the user of a URL, if it has one. `password` replaces the URL's.
fn basic_auth(url: &Url, password: Option<&str>) -> Option<HeaderValue> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let decoded = |part: &str| percent_decode_str(part).collect::<Vec<u8>>();
    let password = password.map_or_else(|| decoded(url.password().unwrap_or_default()), Vec::from);
    let pair = [decoded(url.username()), password].join(&b':');
    HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(pair))).ok()
}

/// The address of the proxy for a destination, from the configuration or else the environment.
fn url_for(
    config: &ProxyConfig,
    variable: impl Fn(&str) -> Option<String>,
    encrypted: bool,
    (host, port): (&str, u16),
) -> Result<Option<Url>, OutgoingError> {
    let address = config.url.clone().or_else(|| {
        variable(if encrypted { "HTTPS_PROXY" } else { "HTTP_PROXY" }).or(variable("ALL_PROXY"))
    });
    let no_proxy = config.no_proxy.as_ref().map(|list| list.join(",")).or(variable("NO_PROXY"));
    let no_proxy = no_proxy.unwrap_or_default();
    let is_direct = no_proxy.split([',', ' ']).any(|entry| covers(entry, host, port));
    let Some(address) = address.filter(|address| !address.is_empty() && !is_direct) else {
        return Ok(None);
    };
    // A proxy on another machine would connect to its own loopback address.
    match Proxy::parse(&address) {
        Ok(url) if !is_loopback(host) || is_loopback(host_of(&url)) => Ok(Some(url)),
        Err(error) if !is_loopback(host) => Err(error),
        _ => Ok(None),
    }
}

/// Whether an entry of `no_proxy` covers a destination. A domain covers its subdomains.
fn covers(entry: &str, host: &str, port: u16) -> bool {
    if entry == "*" {
        return true;
    }
    let entry = match entry.parse::<IpAddr>() {
        Ok(_) => entry,
        Err(_) => entry.strip_suffix(&format!(":{port}")).unwrap_or(entry).trim_matches(['[', ']']),
    };
    if let Ok(address) = host.parse::<IpAddr>() {
        return entry.parse() == Ok(address)
            || entry.parse::<IpNet>().is_ok_and(|subnet| subnet.contains(&address));
    }
    let domain = entry.trim_start_matches(['*', '.']).to_lowercase();
    let host = host.trim_end_matches('.').to_lowercase();
    let rest = host.strip_suffix(&domain).filter(|_| !domain.is_empty());
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(config: &ProxyConfig, encrypted: bool, host: &str) -> Option<String> {
        let variable = |name: &str| match name {
            "HTTPS_PROXY" => Some("secure.example:3128".to_owned()),
            "HTTP_PROXY" => Some("http://plain.example".to_owned()),
            "NO_PROXY" => Some("corp.example, 10.0.0.0/8".to_owned()),
            _ => None,
        };
        let url = url_for(config, variable, encrypted, (host, 443)).expect("usable");
        url.map(|url| host_of(&url).to_owned())
    }

    #[test]
    fn the_configuration_takes_precedence_over_the_environment() {
        let unset = ProxyConfig::default();
        assert_eq!(chosen(&unset, true, "chat.example").as_deref(), Some("secure.example"));
        assert_eq!(chosen(&unset, false, "chat.example").as_deref(), Some("plain.example"));
        for direct in ["chat.corp.example", "10.1.2.3", "localhost", "127.0.0.1", "::1"] {
            assert_eq!(chosen(&unset, true, direct), None, "{direct}");
        }
        let own =
            ProxyConfig { url: Some("own.example:1".into()), no_proxy: Some(vec![]), ..unset };
        assert_eq!(chosen(&own, true, "chat.corp.example").as_deref(), Some("own.example"));
        let none = ProxyConfig { url: Some(String::new()), ..own };
        assert_eq!(chosen(&none, true, "chat.example"), None);
    }

    #[test]
    fn an_exception_covers_its_subdomains_and_its_subnet_only() {
        for (entry, host, expected) in [
            ("*", "a.example", true),
            ("", "a.example", false),
            (".Example.com", "example.com", true),
            ("*.example.com", "a.b.example.com", true),
            ("example.com", "badexample.com", false),
            ("example.com:443", "example.com", true),
            ("example.com:80", "example.com", false),
            ("0.1", "10.0.0.1", false),
            ("fd00::/8", "fd00::1", true),
            ("[fd00::1]:443", "fd00::1", true),
        ] {
            assert_eq!(covers(entry, host, 443), expected, "{entry} and {host}");
        }
    }

    #[tokio::test]
    async fn a_failure_at_the_proxy_names_the_proxy_and_the_remedy() {
        use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

        for (status, expected) in [("407 No", "user and password"), ("403 No", "`no_proxy`")] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("bound").to_string();
            let config = ProxyConfig {
                url: Some(address.clone()),
                no_proxy: Some(vec![]),
                ..ProxyConfig::default()
            };
            let call = async |scheme: &str| {
                let request = Request::get(format!("{scheme}://{address}/")).body(Vec::new());
                let response =
                    super::super::call(request.expect("valid"), Trust::System(None), &config);
                response.await.expect_err("no response").to_string()
            };
            let refuse = async move {
                let mut client =
                    BufReader::new(listener.accept().await.expect("a client").0).lines();
                while client
                    .next_line()
                    .await
                    .expect("a request")
                    .is_some_and(|line| !line.is_empty())
                {}
                let response = format!("HTTP/1.1 {status}\r\n\r\n");
                client.get_mut().write_all(response.as_bytes()).await.expect("sent");
            };
            let (error, ()) = tokio::join!(call("https"), refuse);
            assert!(error.contains(&address) && error.contains(expected), "{error}");
            for error in [call("https").await, call("http").await] {
                assert!(
                    error.starts_with(&format!("the proxy {address} cannot be reached")),
                    "{error}"
                );
            }
        }
    }

    #[test]
    fn an_unusable_address_is_refused_without_its_password() {
        let error =
            Proxy::parse("socks5://ann:secret@proxy.example").expect_err("not HTTP").to_string();
        assert!(error.contains("[proxy]") && !error.contains("secret"), "{error}");
    }
}
