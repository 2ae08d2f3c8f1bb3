//! Chooses the HTTP proxy for a connection, and opens tunnels through it.

use std::net::IpAddr;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use url::{Position, Url};

use super::{Stream, Trust, basic_auth, connect, host_of, is_loopback, read_secret, text};
use crate::config::ProxyConfig;

/// A proxy with its credentials.
pub struct Proxy {
    url: Url,
    authorization: Option<HeaderValue>,
}

impl Proxy {
    /// The proxy for a destination; `None` if it is reached directly.
    ///
    /// # Errors
    /// A clause that says why the settings cannot be used.
    pub(crate) fn select(
        config: &ProxyConfig,
        encrypted: bool,
        host: &str,
        port: u16,
    ) -> Result<Option<Self>, String> {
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
    pub(crate) fn parse(address: &str) -> Result<Url, String> {
        let scheme = if address.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{address}")).ok();
        url.filter(|url| matches!(url.scheme(), "http" | "https")).ok_or_else(|| {
            "the address of the proxy is not like http://proxy.example.com:3128: correct `url` in \
             [proxy], or HTTPS_PROXY and HTTP_PROXY"
                .to_owned()
        })
    }

    fn name(&self) -> &str {
        &self.url[Position::BeforeHost..Position::AfterPort]
    }

    pub(super) fn authorize(&self, headers: &mut HeaderMap) {
        if let Some(credentials) = &self.authorization {
            headers.insert(header::PROXY_AUTHORIZATION, credentials.clone());
        }
    }

    pub(super) fn refusal(&self, status: StatusCode) -> String {
        let remedy = match status {
            StatusCode::PROXY_AUTHENTICATION_REQUIRED => "set its user and password in [proxy]",
            _ => "allow the destination there, or add it to `no_proxy` in [proxy]",
        };
        format!("the proxy {} answered {status}: {remedy}", self.name())
    }

    pub(super) async fn connect(&self) -> Result<Stream, String> {
        let (host, port) = (host_of(&self.url), self.url.port_or_known_default().unwrap_or(80));
        let failed = |why| format!("the proxy {} cannot be reached: {why}", self.name());
        let stream = connect(host, port).await.map_err(failed)?;
        match self.url.scheme() {
            "https" => Trust::System(None).encrypt(stream, host).await.map_err(failed),
            _ => Ok(stream),
        }
    }

    /// A connection to the destination, by `CONNECT`.
    pub(crate) async fn tunnel(&self, host: &str, port: u16) -> Result<Stream, String> {
        let target =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let request = Request::connect(&target).header(header::HOST, &target);
        let mut request = request.body(Body::empty()).map_err(text)?;
        self.authorize(request.headers_mut());
        let failed = |error: hyper::Error| format!("the proxy {} failed: {error}", self.name());
        let stream = TokioIo::new(self.connect().await?);
        let (mut sender, connection) = http1::handshake(stream).await.map_err(failed)?;
        let opening = async move {
            let response = sender.send_request(request).await.map_err(failed)?;
            if !response.status().is_success() {
                return Err(self.refusal(response.status()));
            }
            hyper::upgrade::on(response).await.map_err(failed)
        };
        let (tunnel, _) = tokio::join!(opening, connection.with_upgrades());
        let parts = tunnel?.downcast::<TokioIo<Stream>>().map_err(|_| "the tunnel was lost")?;
        // A mail server speaks first, so its greeting may have come with the proxy's response.
        Ok(parts.io.into_inner().preceded_by(parts.read_buf))
    }
}

/// The address of the proxy for a destination, from the configuration or else the environment.
fn url_for(
    config: &ProxyConfig,
    variable: impl Fn(&str) -> Option<String>,
    encrypted: bool,
    (host, port): (&str, u16),
) -> Result<Option<Url>, String> {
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

    #[test]
    fn an_unusable_address_is_refused_without_its_password() {
        let error = Proxy::parse("socks5://ann:secret@proxy.example").expect_err("not HTTP");
        assert!(error.contains("[proxy]") && !error.contains("secret"), "{error}");
    }
}
