//! An HTTP connection that stays open, as those of browsers and of Prometheus do.

use std::net::SocketAddr;

use outrider_process::identity::Identity;
use outrider_process::net::http;
use outrider_proto::role::Role;
use reqwest::{Client, Response};
use rustls::RootCertStore;

use outrider_terminal::CommandError;

pub(super) struct Connection {
    client: Client,
    origin: String,
    /// Sent with each request.
    pub(super) headers: Vec<(&'static str, String)>,
}

impl Connection {
    pub(super) fn plain(address: SocketAddr) -> Result<Self, CommandError> {
        let client = http::builder(http::trusting(RootCertStore::empty())).build()?;
        Ok(Self { client, origin: format!("http://{address}"), headers: Vec::new() })
    }

    /// A connection to a console, with an API token. `identity` provides the fabric's CA.
    pub(super) fn console(
        address: SocketAddr,
        identity: &Identity,
        token: &str,
    ) -> Result<Self, CommandError> {
        let (tls, name) =
            (identity.rustls_client(&[b"http/1.1"])?, Role::Coordinator.server_name());
        let client = http::builder((*tls).clone()).resolve(&name, address).build()?;
        let headers = vec![("authorization", format!("Bearer {token}"))];
        Ok(Self { client, origin: format!("https://{name}:{}", address.port()), headers })
    }

    /// The body of a successful response.
    pub(super) async fn get(&self, path: &str) -> Result<Vec<u8>, CommandError> {
        Ok(self.open(path).await?.bytes().await?.into())
    }

    /// A successful response, whose body is read as it arrives.
    pub(super) async fn open(&self, path: &str) -> Result<Response, CommandError> {
        let request = self.client.get(format!("{}{path}", self.origin));
        let request = self
            .headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, value));
        Ok(request.send().await?.error_for_status()?)
    }
}

/// A metric without labels, of the process that serves this address.
pub(super) async fn metric(address: SocketAddr, name: &str) -> Result<Option<f64>, CommandError> {
    let text = String::from_utf8(Connection::plain(address)?.get("/metrics").await?)?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.map(str::parse).transpose()?)
}
