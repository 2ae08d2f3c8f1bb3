//! A simulated API server of Kubernetes, which keeps the objects of one namespace in memory.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde_json::{Value, json};

const NAMESPACE: &str = "/api/v1/namespaces/backup/";

/// Objects by `kind/name`.
type Objects = Arc<Mutex<BTreeMap<String, Value>>>;

pub(super) struct ApiServer {
    address: SocketAddr,
    objects: Objects,
}

impl ApiServer {
    /// Serves until the test's process ends.
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let objects = Objects::default();
        let shared = Arc::clone(&objects);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A client that breaks off needs no answer.
                let _ = answer(&stream, &shared);
            }
        });
        Self { address, objects }
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(super) fn add(&self, kind: &str, name: &str) {
        self.objects.lock().insert(format!("{kind}/{name}"), json!({}));
    }

    pub(super) fn remove(&self, secret: &str) -> Value {
        let removed = self.objects.lock().remove(&format!("secrets/{secret}"));
        removed.expect("it exists")["data"].take()
    }

    pub(super) fn secrets(&self) -> BTreeMap<String, Value> {
        self.objects.lock().clone()
    }

    /// Content of a file of a Secret.
    pub(super) fn file(&self, secret: &str, file: &str) -> Vec<u8> {
        let objects = self.objects.lock();
        let data = &objects[&format!("secrets/{secret}")]["data"][file];
        STANDARD.decode(data.as_str().expect("a file")).expect("Base64")
    }

    /// Replaces a file of a Secret, as an administrator does.
    pub(super) fn set_file(&self, secret: &str, file: &str, content: &[u8]) {
        let mut objects = self.objects.lock();
        let secret = objects.get_mut(&format!("secrets/{secret}")).expect("it exists");
        secret["data"][file] = STANDARD.encode(content).into();
    }

    /// Writes the files of a Secret into a folder, as Kubernetes mounts them.
    pub(super) fn mount(&self, secret: &str, folder: &Path) {
        let data = self.secrets()[&format!("secrets/{secret}")]["data"].clone();
        std::fs::create_dir_all(folder).expect("made");
        for name in data.as_object().expect("files").keys() {
            outrider_process::io::fs::write_private(&folder.join(name), &self.file(secret, name))
                .expect("written");
        }
    }
}

fn answer(stream: &TcpStream, objects: &Objects) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream);
    let (mut request, mut length) = (String::new(), 0);
    reader.read_line(&mut request)?;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let line = line.trim().to_ascii_lowercase();
        if line.is_empty() {
            break;
        }
        if let Some(value) = line.strip_prefix("content-length:") {
            length = value.trim().parse().unwrap_or(0);
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    let mut words = request.split(' ');
    let (method, path) = (words.next().unwrap_or(""), words.next().unwrap_or(""));
    let path = path.strip_prefix(NAMESPACE).unwrap_or_default();
    let mut objects = objects.lock();
    let problem = |why: &str| json!({ "kind": "Status", "message": why });
    let (status, content) = match method {
        "GET" => match objects.get(path) {
            Some(object) => ("200 OK", object.clone()),
            None => ("404 Not Found", problem("not found")),
        },
        "POST" => {
            let object: Value = serde_json::from_slice(&body).unwrap_or_default();
            let name = object["metadata"]["name"].as_str().unwrap_or_default();
            let key = format!("{path}/{name}");
            match objects.entry(key) {
                Entry::Occupied(_) => ("409 Conflict", problem("already exists")),
                Entry::Vacant(place) => ("201 Created", place.insert(object).clone()),
            }
        }
        _ => ("403 Forbidden", problem("this account may only read and create")),
    };
    let content = content.to_string();
    let head = format!(
        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        content.len()
    );
    (&mut &*stream).write_all(format!("{head}{content}").as_bytes())
}
