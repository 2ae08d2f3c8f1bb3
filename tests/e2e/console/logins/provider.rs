//! A small OpenID Connect provider on loopback: authorization code flow, with PKCE required.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::SystemTime;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as URL_SAFE;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};

pub(crate) const CLIENT: &str = "outrider-console";
pub(crate) const SECRET: &str = "a secret of the client";

/// What the next login says, and how it lies.
#[derive(Debug, Clone)]
pub(crate) struct Next {
    pub(crate) subject: &'static str,
    pub(crate) name: &'static str,
    pub(crate) groups: Value,
    /// Claims that replace the right ones.
    pub(crate) lies: Value,
    /// Sign with a key that the provider does not publish.
    pub(crate) forged: bool,
}

impl Next {
    pub(crate) fn of(subject: &'static str, name: &'static str, groups: Value) -> Self {
        Self { subject, name, groups, lies: json!({}), forged: false }
    }
}

struct Inner {
    address: SocketAddr,
    /// The signing key with its id.
    key: Mutex<(u32, EcdsaKeyPair)>,
    other_key: EcdsaKeyPair,
    next: Mutex<Next>,
    /// Parameters of the authorization request, by code. A code is good once.
    codes: Mutex<HashMap<String, HashMap<String, String>>>,
}

#[derive(Clone)]
pub(crate) struct Provider(Arc<Inner>);

fn new_key() -> EcdsaKeyPair {
    let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).expect("a key");
    EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).expect("a key")
}

/// Percent-decoded pairs of a query or a form.
fn pairs(text: &str) -> HashMap<String, String> {
    url::form_urlencoded::parse(text.as_bytes()).into_owned().collect()
}

impl Provider {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let provider = Self(Arc::new(Inner {
            address: listener.local_addr().expect("bound"),
            key: Mutex::new((1, new_key())),
            other_key: new_key(),
            next: Mutex::new(Next::of("1", "nobody", json!([]))),
            codes: Mutex::default(),
        }));
        let serving = provider.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A browser also opens connections that it does not use.
                let serving = serving.clone();
                std::thread::spawn(move || serving.answer(stream));
            }
        });
        provider
    }

    pub(crate) fn issuer(&self) -> String {
        format!("http://{}", self.0.address)
    }

    pub(crate) fn next(&self, next: Next) {
        *self.0.next.lock() = next;
    }

    /// Replaces the signing key by one with this id.
    pub(crate) fn rotate_key(&self, id: u32) {
        *self.0.key.lock() = (id, new_key());
    }

    fn answer(&self, mut stream: TcpStream) -> Option<()> {
        let mut lines = BufReader::new(stream.try_clone().ok()?);
        let (mut head, mut length) = (String::new(), 0);
        while !head.ends_with("\r\n\r\n") {
            let from = head.len();
            if lines.read_line(&mut head).ok()? == 0 {
                return None;
            }
            if let Some(value) = head[from..].to_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse().ok()?;
            }
        }
        let mut body = vec![0; length];
        lines.read_exact(&mut body).ok()?;
        let target = head.split(' ').nth(1)?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (status, location, answer) = match path {
            "/.well-known/openid-configuration" => ("200 OK", String::new(), self.description()),
            "/keys" => ("200 OK", String::new(), self.keys()),
            "/v1.0/me/getMemberObjects"
                if head.starts_with("POST") && head.contains("Bearer x") =>
            {
                let groups = self.0.next.lock().groups.clone();
                let status = if groups.is_null() { "403 Forbidden" } else { "200 OK" };
                (status, String::new(), json!({ "value": groups }))
            }
            "/authorize" => {
                let back = self.authorize(&pairs(query));
                ("302 Found", format!("Location: {back}\r\n"), json!({ "location": back }))
            }
            "/token" => match self.token(&head, &pairs(std::str::from_utf8(&body).ok()?)) {
                Ok(tokens) => ("200 OK", String::new(), tokens),
                Err(why) => {
                    let error = json!({ "error": "invalid_grant", "error_description": why });
                    ("400 Bad Request", String::new(), error)
                }
            },
            _ => ("404 Not Found", String::new(), json!({})),
        };
        let answer = answer.to_string();
        let length = answer.len();
        let text = format!(
            "HTTP/1.1 {status}\r\n{location}Content-Type: application/json\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{answer}"
        );
        stream.write_all(text.as_bytes()).ok()
    }

    fn description(&self) -> Value {
        let issuer = self.issuer();
        json!({
            "issuer": issuer,
            "authorization_endpoint": format!("{issuer}/authorize"),
            "token_endpoint": format!("{issuer}/token"),
            "jwks_uri": format!("{issuer}/keys"),
            "response_types_supported": ["code"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["ES256"],
        })
    }

    fn keys(&self) -> Value {
        // An uncompressed point: 4, x, y.
        let (id, key) = &*self.0.key.lock();
        let (x, y) = key.public_key().as_ref()[1..].split_at(32);
        let (x, y) = (URL_SAFE.encode(x), URL_SAFE.encode(y));
        json!({ "keys": [{ "kty": "EC", "crv": "P-256", "use": "sig", "kid": id.to_string(), "x": x, "y": y }] })
    }

    /// Sends the browser back with a code.
    fn authorize(&self, asked: &HashMap<String, String>) -> String {
        assert_eq!(asked["client_id"], CLIENT);
        assert_eq!(
            (asked["response_type"].as_str(), asked["scope"].as_str()),
            ("code", "openid profile")
        );
        assert_eq!(asked["code_challenge_method"], "S256", "PKCE is required");
        let mut codes = self.0.codes.lock();
        let code = format!("code-{}", codes.len());
        codes.insert(code.clone(), asked.clone());
        format!("{}?code={code}&state={}", asked["redirect_uri"], asked["state"])
    }

    fn token(&self, head: &str, sent: &HashMap<String, String>) -> Result<Value, &'static str> {
        let basic = base64::prelude::BASE64_STANDARD
            .encode(format!("{CLIENT}:{}", SECRET.replace(' ', "+")));
        if !head.contains(&format!("Basic {basic}")) {
            return Err("the client is unknown");
        }
        let asked = self.0.codes.lock().insert(sent["code"].clone(), HashMap::new());
        let asked = asked.filter(|asked| !asked.is_empty()).ok_or("the code is unknown or used")?;
        if sent["redirect_uri"] != asked["redirect_uri"] {
            return Err("the browser was sent elsewhere");
        }
        let verifier = digest(&SHA256, sent["code_verifier"].as_bytes());
        if URL_SAFE.encode(verifier) != asked["code_challenge"] {
            return Err("the verifier is wrong");
        }
        let token = self.id_token(&asked["nonce"]);
        Ok(json!({ "access_token": "x", "token_type": "Bearer", "id_token": token }))
    }

    pub(crate) fn id_token(&self, nonce: &str) -> String {
        let next = self.0.next.lock().clone();
        let now =
            SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("a time").as_secs();
        let mut claims = json!({
            "iss": self.issuer(), "sub": next.subject, "aud": CLIENT, "iat": now, "exp": now + 300,
            "nonce": nonce, "preferred_username": next.name, "groups": next.groups,
        });
        for (name, lie) in next.lies.as_object().expect("an object") {
            claims[name] = lie.clone();
        }
        let (id, key) = &*self.0.key.lock();
        let header = json!({ "alg": "ES256", "kid": id.to_string(), "typ": "JWT" });
        let text = [header, claims].map(|part| URL_SAFE.encode(part.to_string())).join(".");
        let key = if next.forged { &self.0.other_key } else { key };
        let signature = key.sign(&SystemRandom::new(), text.as_bytes()).expect("signed");
        format!("{text}.{}", URL_SAFE.encode(signature))
    }
}
