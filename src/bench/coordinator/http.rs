//! An HTTP connection that stays open, as those of browsers and of Prometheus do.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;

use bytes::Bytes;
use hyper::Request;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use outrider_process::identity::Identity;
use outrider_proto::role::Role;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use crate::report::Failure;

pub(super) struct Connection {
    sender: SendRequest<String>,
    /// Sent with each request.
    pub(super) headers: Vec<(&'static str, String)>,
    _driver: JoinSet<hyper::Result<()>>,
}

impl Connection {
    pub(super) async fn plain(address: SocketAddr) -> Result<Self, Failure> {
        Self::over(TcpStream::connect(address).await?).await
    }

    /// Connects to a console with an API token. `identity` provides the fabric's authority.
    pub(super) async fn console(
        address: SocketAddr,
        identity: &Identity,
        token: &str,
    ) -> Result<Self, Failure> {
        let tls = TlsConnector::from(identity.rustls_client(&[b"http/1.1"])?);
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let stream = tls.connect(Role::Coordinator.server_name().try_into()?, stream).await?;
        let mut connection = Self::over(stream).await?;
        connection.headers.push(("authorization", format!("Bearer {token}")));
        Ok(connection)
    }

    async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<Self, Failure> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let headers = vec![("host", "bench".to_owned())];
        Ok(Self { sender, headers, _driver: JoinSet::from_iter([connection]) })
    }

    /// Whether the server has closed the connection, as it does with idle ones.
    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// The whole body of a successful answer.
    pub(super) async fn get(&mut self, path: &str) -> Result<Vec<u8>, Failure> {
        let (mut body, mut bytes) = (self.open(path).await?, Vec::new());
        while let Some(part) = next(&mut body).await? {
            bytes.extend_from_slice(&part);
        }
        Ok(bytes)
    }

    /// The body of a successful answer, as it arrives.
    pub(super) async fn open(&mut self, path: &str) -> Result<Incoming, Failure> {
        let request = self
            .headers
            .iter()
            .fold(Request::get(path), |request, (name, value)| request.header(*name, value));
        self.sender.ready().await?;
        let answer = self.sender.send_request(request.body(String::new())?).await?;
        match answer.status() {
            status if status.is_success() => Ok(answer.into_body()),
            status => Err(Failure::new(format!("a coordinator answered {path} with {status}"))),
        }
    }
}

/// The next part of a body. `None` at its end.
pub(super) async fn next(body: &mut Incoming) -> Result<Option<Bytes>, Failure> {
    let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await.transpose()?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}
