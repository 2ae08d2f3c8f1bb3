//! Accesses the console's port as scripts do: with curl, which trusts only the fabric's certificate
//! authority.

use std::io::{Seek, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::Value;

/// The name in every coordinator's certificate.
const SERVER_NAME: &str = "coordinator.outrider.internal";

/// An HTTPS client for one address.
#[derive(Debug, Clone)]
pub struct Client {
    address: SocketAddr,
    authority: PathBuf,
    /// Headers that are sent with each request.
    pub headers: Vec<String>,
}

/// An HTTP response.
#[derive(Debug, Clone, PartialEq)]
pub struct Answer {
    /// HTTP status; 0 if there was no response.
    pub status: u16,
    /// Headers and body as received.
    pub text: String,
}

impl Answer {
    /// The response body, parsed as JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        let (_, body) = self.text.split_once("\r\n\r\n").unwrap_or_default();
        serde_json::from_str(body).unwrap_or_else(|error| panic!("no JSON ({error}): {self:?}"))
    }

    /// The value of a header.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        let (head, _) = self.text.split_once("\r\n\r\n")?;
        let pairs = head.lines().filter_map(|line| line.split_once(": "));
        pairs.into_iter().find(|(n, _)| n.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }
}

impl Client {
    /// A client for this address. `identity` is any folder that contains the fabric's `ca.pem`.
    #[must_use]
    pub fn new(address: SocketAddr, identity: &Path) -> Self {
        Self { address, authority: identity.join("ca.pem"), headers: Vec::new() }
    }

    /// The same client with an additional header.
    #[must_use]
    pub fn with(&self, header: impl Into<String>) -> Self {
        let mut client = self.clone();
        client.headers.push(header.into());
        client
    }

    fn curl(&self, method: &str, path: &str) -> Command {
        let port = self.address.port();
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--show-error",
            "--include",
            "--http1.1",
            "--path-as-is",
            "--max-time",
            "30",
        ]);
        curl.arg("--cacert").arg(&self.authority);
        curl.args(["--resolve", &format!("{SERVER_NAME}:{port}:{}", self.address.ip())]);
        curl.args(["--request", method]);
        for header in &self.headers {
            curl.args(["--header", header]);
        }
        curl.arg(format!("https://{SERVER_NAME}:{port}{path}"));
        curl
    }

    /// Starts a request whose answer is read from the process as it arrives. `more` are options of curl.
    #[must_use]
    pub fn start(&self, method: &str, path: &str, more: &[&str]) -> Child {
        let mut curl = self.curl(method, path);
        curl.args(["--no-buffer", "--max-time", "90"]).args(more);
        curl.stdout(Stdio::piped()).spawn().expect("curl runs")
    }

    /// Sends one request; `body` is sent unchanged.
    #[must_use]
    pub fn ask(&self, method: &str, path: &str, body: Option<&str>) -> Answer {
        let mut curl = self.curl(method, path);
        if let Some(body) = body {
            // An argument may not be as long as the largest body.
            let mut file = tempfile::tempfile().expect("a file");
            file.write_all(body.as_bytes()).and_then(|()| file.rewind()).expect("written");
            curl.args(["--header", "expect:", "--data-binary", "@-"]).stdin(file);
        }
        let output = curl.output().expect("curl runs");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let status = text.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)?.parse().ok());
        match status {
            Some(status) => Answer { status, text },
            None => {
                Answer { status: 0, text: String::from_utf8_lossy(&output.stderr).into_owned() }
            }
        }
    }

    /// Sends a JSON request that must succeed, and returns the JSON of the response.
    pub fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        let client = self.with("content-type: application/json");
        let text = body.to_string();
        let answer = client.ask(method, path, (method != "GET").then_some(text.as_str()));
        assert_eq!(answer.status, 200, "{method} {path}: {answer:?}");
        answer.json()
    }
}
