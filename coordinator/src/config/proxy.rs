//! `[proxy]`.

use std::path::PathBuf;

use serde::Deserialize;

/// The HTTP proxy for webhooks, token endpoints and the identity provider.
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
