//! An HTTP server on loopback whose answers a test decides, and that can ask a real server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use outrider_process::net::http;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use rustls::RootCertStore;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) method: String,
    /// Path and query.
    pub(crate) uri: String,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
    upstream: SocketAddr,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
    /// The connection is closed after this many bytes of the response.
    pub(crate) cut_after: Option<usize>,
}

impl Request {
    pub(crate) fn is(&self, method: &str, part_of_uri: &str) -> bool {
        self.method == method && self.uri.contains(part_of_uri)
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = self.uri.split_once('?')?.1.split('&').filter_map(|it| it.split_once('='));
        let (_, value) = pairs.find(|(key, _)| *key == name)?;
        Some(percent_decode_str(value).decode_utf8().unwrap().into_owned())
    }

    /// The real server's answer.
    pub(crate) async fn forward(self) -> Reply {
        // AWS demands a checksum with a lock; the servers here do not.
        let has_checksum = ["content-md5", "x-amz-checksum-crc32c"]
            .iter()
            .any(|it| self.headers.contains_key(*it));
        assert!(self.body.is_empty() || has_checksum, "{}", self.uri);
        let client = http::builder(http::trusting(RootCertStore::empty())).build().unwrap();
        let url = format!("http://{}{}", self.upstream, self.uri);
        let mut request = client.request(self.method.parse().unwrap(), url).body(self.body);
        for (name, value) in self.headers {
            request = request.header(name, value);
        }
        let response = request.send().await.unwrap();
        let headers = response.headers().iter().filter(|(name, _)| *name != "transfer-encoding");
        Reply {
            status: response.status().as_u16(),
            headers: headers
                .map(|(name, it)| (name.to_string(), it.to_str().unwrap().into()))
                .collect(),
            body: response.bytes().await.unwrap().into(),
            cut_after: None,
        }
    }

    /// Sends the real server half of the body, and hangs up on both sides.
    pub(crate) async fn cut(self) -> Reply {
        let headers: String =
            self.headers.iter().map(|(name, it)| format!("{name}: {it}\r\n")).collect();
        let head = format!("{} {} HTTP/1.1\r\n{headers}\r\n", self.method, self.uri);
        let mut upstream = TcpStream::connect(self.upstream).await.unwrap();
        upstream
            .write_all(&[head.as_bytes(), &self.body[..self.body.len() / 2]].concat())
            .await
            .unwrap();
        Reply { cut_after: Some(0), ..Reply::default() }
    }
}

impl Reply {
    pub(crate) fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self { status, body: body.into(), ..Self::default() }
    }

    /// An error as S3 and Azure send it.
    pub(crate) fn error(status: u16, code: &str) -> Self {
        Self::new(status, format!("<Error><Code>{code}</Code><Message>Injected.</Message></Error>"))
    }

    pub(crate) fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }
}

type Handler = Arc<dyn Fn(Request) -> BoxFuture<'static, Reply> + Send + Sync>;

/// Forwards every request until it is given another handler.
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    handler: Arc<Mutex<Handler>>,
    _task: JoinSet<()>,
}

impl Proxy {
    /// Without `upstream`, it forwards to itself, so it needs a handler.
    pub(crate) async fn start(upstream: Option<SocketAddr>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let forward: Handler = Arc::new(|request| request.forward().boxed());
        let (handler, mut task) = (Arc::new(Mutex::new(forward)), JoinSet::new());
        let current = handler.clone();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(serve(
                    stream,
                    upstream.unwrap_or(address),
                    current.lock().clone(),
                ));
            }
        });
        Self { address, handler, _task: task }
    }

    pub(crate) fn handle<F: Future<Output = Reply> + Send + 'static>(
        &self,
        handler: impl Fn(Request) -> F + Send + Sync + 'static,
    ) {
        *self.handler.lock() = Arc::new(move |request| handler(request).boxed());
    }

    /// Answers the requests for which `reply` has an answer, and forwards the others.
    pub(crate) fn intercept(
        &self,
        reply: impl Fn(&Request) -> Option<Reply> + Send + Sync + 'static,
    ) {
        self.handle(move |request| match reply(&request) {
            Some(reply) => std::future::ready(reply).left_future(),
            None => request.forward().right_future(),
        });
    }

    pub(crate) fn behave(&self) {
        self.handle(Request::forward);
    }
}

/// Answers one request.
async fn serve(stream: TcpStream, upstream: SocketAddr, handler: Handler) -> Option<()> {
    let (mut stream, mut lines) = (BufReader::new(stream), Vec::new());
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await.ok()?;
        if line.trim().is_empty() {
            break;
        }
        lines.push(line.trim().to_owned());
    }
    let mut words = lines.first()?.split(' ').map(str::to_owned);
    let fields = lines[1..].iter().filter_map(|line| line.split_once(": "));
    let headers: BTreeMap<_, String> =
        fields.map(|(name, it)| (name.to_lowercase(), it.into())).collect();
    let mut body = vec![0; headers.get("content-length").map_or(0, |len| len.parse().unwrap())];
    stream.read_exact(&mut body).await.ok()?;
    let request = Request { method: words.next()?, uri: words.next()?, headers, body, upstream };

    let reply = handler(request).await;
    let length = reply.body.len().to_string();
    let reply = reply.header("content-length", &length).header("connection", "close");
    let headers: String =
        reply.headers.iter().map(|(name, it)| format!("{name}: {it}\r\n")).collect();
    let mut response =
        [format!("HTTP/1.1 {} -\r\n{headers}\r\n", reply.status).into(), reply.body].concat();
    response.truncate(reply.cut_after.unwrap_or(usize::MAX));
    stream.write_all(&response).await.ok()
}
