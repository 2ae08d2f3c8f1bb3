//! A client of the Kubernetes API, for the Secrets and volume claims of one namespace.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::poll_fn;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::report::Failure;

/// Time limit for one request.
const PATIENCE: Duration = Duration::from_secs(30);
/// Maximum size of an answer, bytes. A Secret has at most one mebibyte.
const LONGEST: usize = 4 << 20;

/// The files of a Secret, by name.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// The API server, as this process may use it.
pub(super) struct Api {
    host: String,
    port: u16,
    /// `None`: without encryption, as `kubectl proxy` serves it.
    tls: Option<TlsConnector>,
    token: Option<String>,
    namespace: String,
}

impl Api {
    /// Prepares requests. With `https`, the folder `account` has the certificate of the server's
    /// authority and a token.
    pub(super) fn new(
        url: &str,
        account: &Path,
        namespace: Option<String>,
    ) -> Result<Self, Failure> {
        let read = |file: &str| {
            let path = account.join(file);
            std::fs::read_to_string(&path).map(|text| text.trim().to_owned()).map_err(|error| {
                Failure::new(format!("cannot read {}", path.display())).because(error.to_string())
            })
        };
        let uri: Uri = url.parse().map_err(|_| wrong_url(url))?;
        let host = uri.host().ok_or_else(|| wrong_url(url))?.trim_matches(['[', ']']).to_owned();
        let encrypted = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            _ => return Err(wrong_url(url)),
        };
        let (tls, token) = match encrypted {
            true => (Some(connector(&read("ca.crt")?)?), Some(read("token")?)),
            false => (None, None),
        };
        let namespace = namespace.map_or_else(|| read("namespace"), Ok)?;
        let port = uri.port_u16().unwrap_or(if encrypted { 443 } else { 80 });
        Ok(Self { host, port, tls, token, namespace })
    }

    /// The files of a Secret; `None` if there is no Secret of that name.
    pub(super) async fn secret(&self, name: &str) -> Result<Option<Files>, Failure> {
        let Some(secret) = self.get("secrets", name).await? else { return Ok(None) };
        let data = secret["data"].as_object().into_iter().flatten();
        let decode = |(file, text): (&String, &Value)| {
            let bytes = text.as_str().and_then(|text| STANDARD.decode(text).ok());
            let wrong = || Failure::new(format!("{file} of Secret {name} is not in Base64"));
            Ok((file.clone(), bytes.ok_or_else(wrong)?))
        };
        data.map(decode).collect::<Result<_, _>>().map(Some)
    }

    /// Creates a Secret. It never replaces one.
    pub(super) async fn create_secret(&self, name: &str, files: &Files) -> Result<(), Failure> {
        let data: BTreeMap<_, _> =
            files.iter().map(|(file, bytes)| (file, STANDARD.encode(bytes))).collect();
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": { "name": name, "labels": { "app.kubernetes.io/name": "outrider" } },
            "type": "Opaque",
            "data": data,
        });
        let request = Request::post(self.path("secrets", ""));
        let (status, answer) = self.ask(request, secret.to_string()).await?;
        if status == StatusCode::CREATED {
            return Ok(());
        }
        Err(refused(&format!("cannot make Secret {name}"), status, &answer))
    }

    /// Whether there is a volume claim of this name.
    pub(super) async fn has_claim(&self, name: &str) -> Result<bool, Failure> {
        Ok(self.get("persistentvolumeclaims", name).await?.is_some())
    }

    async fn get(&self, kind: &str, name: &str) -> Result<Option<Value>, Failure> {
        let request = Request::get(self.path(kind, name));
        match self.ask(request, String::new()).await? {
            (StatusCode::OK, object) => Ok(Some(object)),
            (StatusCode::NOT_FOUND, _) => Ok(None),
            (status, answer) => {
                Err(refused(&format!("cannot read {kind}/{name}"), status, &answer))
            }
        }
    }

    fn path(&self, kind: &str, name: &str) -> String {
        let path = format!("/api/v1/namespaces/{}/{kind}/{name}", self.namespace);
        path.trim_end_matches('/').to_owned()
    }

    async fn ask(
        &self,
        request: hyper::http::request::Builder,
        body: String,
    ) -> Result<(StatusCode, Value), Failure> {
        let mut request = request
            .header(header::HOST, format!("{}:{}", self.host, self.port))
            .header(header::ACCEPT, "application/json")
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let exchange = async {
            let request = request.body(body).map_err(text)?;
            let stream = TcpStream::connect((self.host.as_str(), self.port)).await.map_err(text)?;
            match &self.tls {
                Some(tls) => {
                    let name = ServerName::try_from(self.host.clone()).map_err(text)?;
                    send(tls.connect(name, stream).await.map_err(text)?, request).await
                }
                None => send(stream, request).await,
            }
        };
        let answer = tokio::time::timeout(PATIENCE, exchange).await;
        let answer = answer.unwrap_or_else(|_| Err(format!("no answer within {PATIENCE:?}")));
        answer.map_err(|why| {
            let at = format!("{}:{}", self.host, self.port);
            Failure::new(format!("the Kubernetes API at {at} does not answer")).because(why)
        })
    }
}

fn wrong_url(url: &str) -> Failure {
    Failure::usage(format!("{url:?} is not an address of the Kubernetes API"))
        .hint("Begin with https:// or http://, as in http://127.0.0.1:8001 of `kubectl proxy`.")
}

fn refused(what: &str, status: StatusCode, answer: &Value) -> Failure {
    let why = answer["message"].as_str().unwrap_or("without a reason");
    Failure::refused(what).because(format!("the Kubernetes API answered {status}: {why}"))
}

fn text(error: impl Display) -> String {
    error.to_string()
}

fn connector(authority: &str) -> Result<TlsConnector, Failure> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(authority.as_bytes()) {
        roots.add(certificate?)?;
    }
    let provider = Arc::new(outrider_process::identity::ring_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

async fn send<S>(stream: S, request: Request<String>) -> Result<(StatusCode, Value), String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(text)?;
    // The future owns the sender, because the connection ends when the sender is dropped.
    let answer = async move {
        let answer = sender.send_request(request).await.map_err(text)?;
        let status = answer.status();
        Ok((status, serde_json::from_slice(&read(answer).await?).unwrap_or_default()))
    };
    let (answer, _) = tokio::join!(answer, connection);
    answer
}

async fn read(answer: Response<Incoming>) -> Result<Vec<u8>, String> {
    let (mut body, mut bytes) = (answer.into_body(), Vec::new());
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        if let Ok(data) = frame.map_err(text)?.into_data() {
            bytes.extend_from_slice(&data);
        }
        if bytes.len() > LONGEST {
            return Err("the answer is too long".to_owned());
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_pod_proves_itself_to_the_server_that_its_account_names() {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("made");
        let other = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("made");
        let key = rustls::pki_types::PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
        let provider = Arc::new(outrider_process::identity::ring_provider());
        let server = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key.into())
            .expect("a certificate");
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(server));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("https://{}", listener.local_addr().expect("bound"));
        let serving = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.expect("a client");
                // The client hangs up on a server that it does not trust.
                let Ok(mut stream) = acceptor.accept(stream).await else { continue };
                let mut request = vec![0; 4096];
                let length = stream.read(&mut request).await.expect("a request");
                let body = r#"{"data":{"kek":"AAEC"}}"#;
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
                stream.write_all(format!("{head}{body}").as_bytes()).await.expect("answered");
                return String::from_utf8_lossy(&request[..length]).into_owned();
            }
        });
        let account = tempfile::tempdir().expect("a folder");
        let open = |authority: &str| {
            let files = [("ca.crt", authority), ("token", "t0ken\n"), ("namespace", "backup")];
            for (file, text) in files {
                std::fs::write(account.path().join(file), text).expect("written");
            }
            Api::new(&url, account.path(), None).expect("the account")
        };
        open(&other.cert.pem()).secret("keys").await.expect_err("another server");
        let files = open(&own.cert.pem()).secret("keys").await.expect("read").expect("there");
        assert_eq!(files, Files::from([("kek".to_owned(), vec![0, 1, 2])]));
        let request = serving.await.expect("served");
        assert!(request.starts_with("GET /api/v1/namespaces/backup/secrets/keys "), "{request}");
        assert!(request.contains("authorization: Bearer t0ken\r\n"), "{request}");
    }
}
