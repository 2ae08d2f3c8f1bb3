//! A client of the Kubernetes API, for single objects of one namespace.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use outrider_process::net::http::{self, HttpError};
use outrider_terminal::CommandError;
use reqwest::{Client, Method, StatusCode, Url, header};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A Secret has at most one mebibyte.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// The name under which Kubernetes records who set a field.
pub(super) const FIELD_MANAGER: &str = "outrider";

/// The files of a Secret, by name.
pub(super) type SecretFiles = BTreeMap<String, Vec<u8>>;

/// How to reach the API server.
#[derive(Debug, Clone, Args)]
pub(super) struct ApiOptions {
    /// Address of the Kubernetes API, such as http://127.0.0.1:8001 of `kubectl proxy`; inside a pod it is known
    #[arg(long, value_name = "URL")]
    api: Option<String>,
    /// The namespace; inside a pod it is the pod's
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// Folder with the token of a service account
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount"
    )]
    account: PathBuf,
}

/// The kinds of objects that Outrider uses.
#[derive(Debug, Clone, Copy)]
pub(super) enum ObjectKind {
    ConfigMap,
    PersistentVolumeClaim,
    Pod,
    Secret,
    StatefulSet,
}

/// A client of the API server.
pub(super) struct ApiClient {
    client: Client,
    url: Url,
    /// Read for each request, because Kubernetes rotates it. `None` without TLS, as `kubectl proxy`
    /// serves.
    token_file: Option<PathBuf>,
    namespace: String,
}

impl ApiOptions {
    /// Creates the client. Nothing is sent yet.
    pub(super) fn connect(&self) -> Result<ApiClient, CommandError> {
        let address = self.api.clone().map_or_else(address_in_pod, Ok)?;
        let url = Url::parse(&address).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
        let url = url.ok_or_else(|| {
            CommandError::usage(format!("{address:?} is not an address of the Kubernetes API")).hint(
                "Begin with https:// or http://, as in http://127.0.0.1:8001 of `kubectl proxy`.",
            )
        })?;
        let token_file = (url.scheme() == "https").then(|| self.account.join("token"));
        let mut roots = RootCertStore::empty();
        if token_file.is_some() {
            let ca = read_trimmed(&self.account.join("ca.crt"))?;
            for certificate in CertificateDer::pem_slice_iter(ca.as_bytes()) {
                roots.add(certificate?)?;
            }
        }
        let client = http::builder(http::trusting(roots)).timeout(REQUEST_TIMEOUT).build()?;
        let own_namespace = || read_trimmed(&self.account.join("namespace"));
        let namespace = self.namespace.clone().map_or_else(own_namespace, Ok)?;
        Ok(ApiClient { client, url, token_file, namespace })
    }
}

impl ApiClient {
    /// The files of a Secret; `None` if there is no Secret of that name.
    pub(super) async fn secret(&self, name: &str) -> Result<Option<SecretFiles>, CommandError> {
        let Some(secret) = self.get(ObjectKind::Secret, name).await? else { return Ok(None) };
        let data = secret["data"].as_object().into_iter().flatten();
        let decode = |(file, text): (&String, &Value)| {
            let bytes = text.as_str().and_then(|text| STANDARD.decode(text).ok());
            let invalid = || CommandError::new(format!("{file} of Secret {name} is not in Base64"));
            Ok((file.clone(), bytes.ok_or_else(invalid)?))
        };
        data.map(decode).collect::<Result<_, _>>().map(Some)
    }

    /// Creates a Secret. It never replaces one.
    pub(super) async fn create_secret(
        &self,
        name: &str,
        files: &SecretFiles,
    ) -> Result<(), CommandError> {
        let data: BTreeMap<_, _> =
            files.iter().map(|(file, bytes)| (file, STANDARD.encode(bytes))).collect();
        self.create(ObjectKind::Secret, name, &json!(data)).await
    }

    /// Replaces one file of a Secret.
    pub(super) async fn set_file(
        &self,
        name: &str,
        file: &str,
        bytes: &[u8],
    ) -> Result<(), CommandError> {
        let patch = json!({ "data": { file: STANDARD.encode(bytes) } });
        self.patch(ObjectKind::Secret, name, &patch).await
    }

    /// An object; `None` if there is none of that name.
    pub(super) async fn get(
        &self,
        kind: ObjectKind,
        name: &str,
    ) -> Result<Option<Value>, CommandError> {
        match self.request(Method::GET, kind, Some(name), None).await? {
            (StatusCode::NOT_FOUND, _) => Ok(None),
            response => successful("read", kind, name, response).map(Some),
        }
    }

    /// Creates a Secret or a ConfigMap.
    pub(super) async fn create(
        &self,
        kind: ObjectKind,
        name: &str,
        data: &Value,
    ) -> Result<(), CommandError> {
        let object = json!({
            "apiVersion": "v1",
            "kind": format!("{kind:?}"),
            "metadata": { "name": name, "labels": { "app.kubernetes.io/name": "outrider" } },
            "data": data,
        });
        let response = self.request(Method::POST, kind, None, Some(&object)).await?;
        successful("create", kind, name, response).map(drop)
    }

    /// Applies a JSON merge patch. With `metadata.resourceVersion` in it, the patch is refused if
    /// the object has changed since that version.
    pub(super) async fn patch(
        &self,
        kind: ObjectKind,
        name: &str,
        patch: &Value,
    ) -> Result<(), CommandError> {
        let response = self.request(Method::PATCH, kind, Some(name), Some(patch)).await?;
        successful("change", kind, name, response).map(drop)
    }

    async fn request(
        &self,
        method: Method,
        kind: ObjectKind,
        name: Option<&str>,
        body: Option<&Value>,
    ) -> Result<(StatusCode, Value), CommandError> {
        let group = if matches!(kind, ObjectKind::StatefulSet) { "apis/apps/v1" } else { "api/v1" };
        let resource = format!("{kind:?}s").to_lowercase();
        let mut url = self.url.clone();
        url.set_path(group);
        let mut path = url.path_segments_mut().expect("HTTP URLs have a path");
        path.extend(["namespaces", &self.namespace, &resource]).extend(name);
        drop(path);
        let is_patch = method == Method::PATCH;
        if is_patch {
            url.query_pairs_mut().append_pair("fieldManager", FIELD_MANAGER);
        }
        let mut request = self.client.request(method, url);
        if let Some(body) = body {
            let format = if is_patch { "application/merge-patch+json" } else { "application/json" };
            request = request.header(header::CONTENT_TYPE, format).body(body.to_string());
        }
        if let Some(path) = &self.token_file {
            request = request.bearer_auth(read_trimmed(path)?);
        }
        let exchange = async {
            let response = request.send().await?;
            let status = response.status();
            let body = http::read_body(response, MAX_RESPONSE_BYTES).await?;
            Ok((status, serde_json::from_slice(&body).unwrap_or_default()))
        };
        exchange.await.map_err(|error: HttpError| {
            CommandError::new(format!("the Kubernetes API at {} is unreachable", self.url))
                .because(error.to_string())
        })
    }
}

fn successful(
    verb: &str,
    kind: ObjectKind,
    name: &str,
    (status, body): (StatusCode, Value),
) -> Result<Value, CommandError> {
    if status.is_success() {
        return Ok(body);
    }
    let reason = body["message"].as_str().unwrap_or("without a reason");
    Err(CommandError::refused(format!("cannot {verb} {kind:?} {name}"))
        .because(format!("the Kubernetes API answered {status}: {reason}")))
}

/// The API server's address, as each container finds it in its environment.
fn address_in_pod() -> Result<String, CommandError> {
    let variable = |name: &str| {
        std::env::var(name).map_err(|_| {
            CommandError::usage(format!("{name} is not set: this is not a pod of Kubernetes")).hint(
                "Name the API with --api, for example http://127.0.0.1:8001 of `kubectl proxy`.",
            )
        })
    };
    let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    Ok(format!("https://{host}:{port}"))
}

fn read_trimmed(path: &Path) -> Result<String, CommandError> {
    std::fs::read_to_string(path).map(|text| text.trim().to_owned()).map_err(|error| {
        CommandError::new(format!("cannot read {}", path.display())).because(error.to_string())
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_token_is_sent_only_to_the_server_that_the_account_trusts() {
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
            let account = account.path().to_owned();
            let options = ApiOptions { api: Some(url.clone()), namespace: None, account };
            options.connect().expect("the account")
        };
        open(&other.cert.pem()).secret("keys").await.expect_err("another server");
        let files = open(&own.cert.pem()).secret("keys").await.expect("read").expect("there");
        assert_eq!(files, SecretFiles::from([("kek".to_owned(), vec![0, 1, 2])]));
        let request = serving.await.expect("served");
        assert!(request.starts_with("GET /api/v1/namespaces/backup/secrets/keys "), "{request}");
        assert!(request.contains("authorization: Bearer t0ken\r\n"), "{request}");
    }
}
