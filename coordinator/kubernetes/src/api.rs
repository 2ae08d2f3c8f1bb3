//! A client of the Kubernetes API, for single objects of one namespace.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use outrider_process::net::http::{self, HttpError};
use reqwest::{Client, Method, StatusCode, Url, header};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Serialize;

use crate::KubernetesError;
use crate::object::{NewMetadata, NewObject, Object, ObjectKind, Patch, TextMap};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A Secret has at most one mebibyte.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// The name under which Kubernetes records who set a field.
pub(crate) const FIELD_MANAGER: &str = "outrider";

/// The files of a Secret, by name.
pub(crate) type SecretFiles = BTreeMap<String, Vec<u8>>;

/// How to reach the API server.
#[derive(Debug, Clone, Args)]
pub(crate) struct ApiOptions {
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

/// A client of the API server.
pub(crate) struct ApiClient {
    client: Client,
    url: Url,
    /// Read for each request, because Kubernetes rotates it. `None` without TLS, as `kubectl proxy`
    /// serves.
    token_file: Option<PathBuf>,
    namespace: String,
}

impl ApiOptions {
    /// Creates the client. Nothing is sent yet.
    pub(crate) fn connect(&self) -> Result<ApiClient, KubernetesError> {
        let address = self.api.clone().map_or_else(address_in_pod, Ok)?;
        let url = Url::parse(&address).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
        let url = url.ok_or(KubernetesError::InvalidApiAddress(address))?;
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
    pub(crate) async fn secret(&self, name: &str) -> Result<Option<SecretFiles>, KubernetesError> {
        let Some(secret) = self.get(ObjectKind::Secret, name).await? else { return Ok(None) };
        let decode = |(file, text): (String, Option<String>)| match text
            .and_then(|text| STANDARD.decode(text).ok())
        {
            Some(bytes) => Ok((file, bytes)),
            None => Err(KubernetesError::NotBase64 { file, name: name.to_owned() }),
        };
        secret.data.into_iter().map(decode).collect::<Result<_, _>>().map(Some)
    }

    /// Creates a Secret. It never replaces one.
    pub(crate) async fn create_secret(
        &self,
        name: &str,
        files: &SecretFiles,
    ) -> Result<(), KubernetesError> {
        let data = files
            .iter()
            .map(|(file, bytes)| (file.clone(), Some(STANDARD.encode(bytes))))
            .collect();
        self.create(ObjectKind::Secret, name, data).await
    }

    /// Replaces one file of a Secret.
    pub(crate) async fn set_file(
        &self,
        name: &str,
        file: &str,
        bytes: &[u8],
    ) -> Result<(), KubernetesError> {
        let patch = Patch::Data { data: [(file.to_owned(), Some(STANDARD.encode(bytes)))].into() };
        self.patch(ObjectKind::Secret, name, &patch).await
    }

    /// An object; `None` if there is none of that name.
    pub(crate) async fn get(
        &self,
        kind: ObjectKind,
        name: &str,
    ) -> Result<Option<Object>, KubernetesError> {
        match self.request(Method::GET, kind, Some(name), None::<&()>).await? {
            (StatusCode::NOT_FOUND, _) => Ok(None),
            response => successful("read", kind, name, response).map(Some),
        }
    }

    /// Creates a Secret or a ConfigMap.
    pub(crate) async fn create(
        &self,
        kind: ObjectKind,
        name: &str,
        data: TextMap,
    ) -> Result<(), KubernetesError> {
        let metadata =
            NewMetadata { labels: [("app.kubernetes.io/name", "outrider")].into(), name };
        let object = NewObject { api_version: "v1", data, kind, metadata };
        let response = self.request(Method::POST, kind, None, Some(&object)).await?;
        successful("create", kind, name, response).map(drop)
    }

    /// Applies a JSON merge patch. With `metadata.resourceVersion` in it, the patch is refused if
    /// the object has changed since that version.
    pub(crate) async fn patch(
        &self,
        kind: ObjectKind,
        name: &str,
        patch: &Patch<'_>,
    ) -> Result<(), KubernetesError> {
        let response = self.request(Method::PATCH, kind, Some(name), Some(patch)).await?;
        successful("change", kind, name, response).map(drop)
    }

    async fn request(
        &self,
        method: Method,
        kind: ObjectKind,
        name: Option<&str>,
        body: Option<&impl Serialize>,
    ) -> Result<(StatusCode, Object), KubernetesError> {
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
            request = request.header(header::CONTENT_TYPE, format).json(body);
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
        exchange.await.map_err(|source: HttpError| KubernetesError::Unreachable {
            url: self.url.to_string(),
            source,
        })
    }
}

fn successful(
    verb: &'static str,
    kind: ObjectKind,
    name: &str,
    (status, body): (StatusCode, Object),
) -> Result<Object, KubernetesError> {
    if status.is_success() {
        return Ok(body);
    }
    let reason = body.message.unwrap_or_else(|| "without a reason".to_owned());
    Err(KubernetesError::Rejected { verb, object: format!("{kind:?} {name}"), status, reason })
}

/// The API server's address, as each container finds it in its environment.
fn address_in_pod() -> Result<String, KubernetesError> {
    let variable = |name| std::env::var(name).map_err(|_| KubernetesError::NotInPod(name));
    let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    Ok(format!("https://{host}:{port}"))
}

fn read_trimmed(path: &Path) -> Result<String, KubernetesError> {
    std::fs::read_to_string(path)
        .map(|text| text.trim().to_owned())
        .map_err(|source| KubernetesError::Read { path: path.to_owned(), source })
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
