//! `outrider fabric kubernetes`: makes a fabric whose keys are Secrets. The Helm chart runs it before
//! it creates the pods.
//!
//! One Secret holds the fabric: all that `outrider fabric init` writes into a folder. It is created
//! first, and the others follow from it. So a run that was interrupted is completed by the next one,
//! and a later run adds the identities of new pods. No run replaces a Secret.

mod api;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use outrider_process::io::fs;
use outrider_proto::role::Role;
use outrider_setup::fabric::{ENROLMENT, FabricDir, KIT_FILE, MemberAddresses, MemberSettings};
use outrider_setup::member::{MemberSpec, member};
use serde_json::json;

use self::api::{Api, Files};
use crate::cli::Done;
use crate::output;
use crate::report::Failure;

/// Validity of the identities. Members renew them.
const VALID: Duration = Duration::from_secs(365 * 24 * 3600);
/// Name in the operator's certificate.
const OPERATOR: &str = "admin";
const KEK: &str = "kek";
/// Name of the pods' volume in the chart. A claim is called VOLUME-POD.
const VOLUME: &str = "data";

/// Secrets that exist already, by name.
type Held<'a> = BTreeMap<&'a str, Files>;

#[derive(Debug, Args)]
pub(crate) struct Kubernetes {
    /// The Secret that holds the fabric. Without it, a new fabric is made
    #[arg(long, value_name = "NAME")]
    secret: String,
    /// The Secret with the key-encryption key for the coordinators, and the name of the key in it
    #[arg(long, value_name = "NAME/KEY", value_parser = kek_place)]
    kek: (String, String),
    /// The Secret with the identity of an operator
    #[arg(long, value_name = "NAME")]
    operator: String,
    /// A coordinator's pod, with the address that others reach it under. Its identity is the Secret of that name. May be given
    /// several times
    #[arg(long = "coordinator", value_name = "NAME=ADDRESS", value_parser = member, required = true)]
    coordinators: Vec<MemberSpec>,
    /// A storage node's pod, in the same way; the address may be left out
    #[arg(long = "storage", value_name = "NAME[=ADDRESS]", value_parser = member)]
    storage: Vec<MemberSpec>,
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

fn kek_place(text: &str) -> Result<(String, String), String> {
    let place = text.split_once('/').filter(|(name, key)| !name.is_empty() && !key.is_empty());
    let (name, key) = place.ok_or("expected NAME/KEY, for example outrider-kek/kek")?;
    Ok((name.to_owned(), key.to_owned()))
}

/// Files of the fabric's Secret, and their places in a fabric's folder.
fn places_of_files() -> [(&'static str, PathBuf); 9] {
    let (ca, enrolment) = (Path::new("ca"), Path::new(ENROLMENT));
    [
        ("fabric-id", "fabric-id".into()),
        (KEK, KEK.into()),
        (KIT_FILE, KIT_FILE.into()),
        ("ca.pem", ca.join("ca.pem")),
        ("ca.key", ca.join("ca.key")),
        ("enrol.pem", enrolment.join("enrol.pem")),
        ("enrol.key", enrolment.join("enrol.key")),
        ("renew.pem", enrolment.join("renew.pem")),
        ("renew.key", enrolment.join("renew.key")),
    ]
}

/// What a Secret is for.
#[derive(Debug, Clone, Copy)]
enum Content<'a> {
    Kek(&'a str),
    Identity(Role, &'a str),
}

impl Content<'_> {
    fn is_operator(self) -> bool {
        matches!(self, Self::Identity(Role::Operator, _))
    }
}

impl Kubernetes {
    /// The Secrets that follow from the fabric's, by name.
    fn parts(&self) -> Vec<(&str, Content<'_>)> {
        let coordinators = self.coordinators.iter().map(|pod| (Role::Coordinator, &pod.name));
        let storage = self.storage.iter().map(|pod| (Role::Storage, &pod.name));
        let pods = coordinators
            .chain(storage)
            .map(|(role, name)| (name.as_str(), Content::Identity(role, name)));
        let kek = (self.kek.0.as_str(), Content::Kek(&self.kek.1));
        let operator = (self.operator.as_str(), Content::Identity(Role::Operator, OPERATOR));
        [kek, operator].into_iter().chain(pods).collect()
    }

    /// Refuses to make new keys beside what may belong to an earlier fabric.
    async fn refuse_leftovers(&self, api: &Api, held: &Held<'_>) -> Result<(), Failure> {
        if let Some(name) = held.keys().next() {
            return Err(Failure::refused(format!(
                "Secret {name} exists, but Secret {} with the keys of its fabric does not; nothing was made",
                self.secret
            ))
            .hint("If these Secrets are your own, set the chart's value `fabric` to the id of their fabric. If they belong to another release, give this one its own name and its own `coordinator.kekSecret.name`."));
        }
        for pod in self.coordinators.iter().chain(&self.storage) {
            let claim = format!("{VOLUME}-{}", pod.name);
            if api.has_claim(&claim).await? {
                return Err(Failure::refused(format!(
                    "volume claim {claim} may hold a fabric, and Secret {} with its keys does not exist; nothing was made",
                    self.secret
                ))
                .hint("Create the Secrets of that fabric again from your copy. If its backups are not needed any more, delete the volume claims."));
            }
        }
        Ok(())
    }

    /// Makes a fabric in a folder.
    fn create(&self, dir: &Path) -> Result<(), Failure> {
        let addressed = self.storage.iter().filter(|pod| pod.host.is_some());
        let mut places = MemberAddresses::default();
        for pod in addressed {
            places.add(Role::Storage, pod);
        }
        FabricDir::create(dir)?.write_kit(places.storage(), None)?;
        Ok(())
    }

    /// Makes the files of a Secret that follows from the fabric in a folder.
    fn make(&self, dir: &Path, name: &str, content: Content<'_>) -> Result<Files, Failure> {
        let (role, member) = match content {
            Content::Kek(key) => {
                return Ok(Files::from([(key.to_owned(), std::fs::read(dir.join(KEK))?)]));
            }
            Content::Identity(role, member) => (role, member),
        };
        if !dir.join("ca").join("ca.key").exists() {
            return Err(Failure::refused(format!(
                "Secret {name} is missing, and Secret {} has no ca.key to issue its identity with",
                self.secret
            ))
            .hint(format!("Run `outrider fabric issue` where you keep the fabric's folder, and make Secret {name} of the new identity.")));
        }
        let fabric = FabricDir::open(dir)?;
        let identity = fabric.issue(role, member, VALID)?;
        if role == Role::Operator {
            let mut places = MemberAddresses::default();
            for pod in &self.coordinators {
                places.add(Role::Coordinator, pod);
            }
            let own =
                MemberSettings { role, name: member, id: 0, listen: "", realm: None, more: &[] };
            fabric.write_config(&places, &own, &identity)?;
        }
        let mut files = Files::new();
        for entry in std::fs::read_dir(&identity)? {
            let entry = entry?;
            files.insert(
                entry.file_name().to_string_lossy().into_owned(),
                std::fs::read(entry.path())?,
            );
        }
        Ok(files)
    }
}

/// Whether an existing Secret belongs to the fabric in `dir`.
fn belongs(dir: &Path, content: Content<'_>, files: &Files) -> bool {
    let (file, path) = match content {
        Content::Kek(key) => (key, dir.join(KEK)),
        Content::Identity(..) => ("ca.pem", dir.join("ca").join("ca.pem")),
    };
    // An operator may have taken the key-encryption key out of the fabric's Secret.
    let Ok(ours) = std::fs::read(path) else { return true };
    files.get(file).is_some_and(|theirs| theirs.trim_ascii() == ours.trim_ascii())
}

/// Reads the files of a fabric's folder that belong into its Secret.
fn pack(dir: &Path) -> Result<Files, Failure> {
    let read =
        |(name, place): (&str, PathBuf)| Ok((name.to_owned(), std::fs::read(dir.join(place))?));
    places_of_files().into_iter().map(read).collect()
}

/// Writes the files of a fabric's Secret into a folder. Those that were taken out of it are missing
/// there, too.
fn unpack(files: &Files, dir: &Path) -> Result<(), Failure> {
    for (name, place) in places_of_files() {
        let path = dir.join(place);
        fs::create_dir_durable(path.parent().unwrap_or(dir))?;
        if let Some(bytes) = files.get(name) {
            fs::write_private(&path, bytes)?;
        }
    }
    Ok(())
}

/// The API server's address, as each container finds it in its environment.
fn api_of_pod() -> Result<String, Failure> {
    let variable = |name: &str| {
        std::env::var(name).map_err(|_| {
            Failure::usage(format!("{name} is not set: this is not a pod of Kubernetes")).hint(
                "Name the API with --api, for example http://127.0.0.1:8001 of `kubectl proxy`.",
            )
        })
    };
    let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    Ok(format!("https://{host}:{port}"))
}

pub(super) async fn run(options: Kubernetes, json: bool) -> Done {
    if let Some(pod) = options.coordinators.iter().find(|pod| pod.host.is_none()) {
        return Err(Failure::usage(format!("coordinator {} has no address", pod.name))
            .hint("Add the address that other members reach it under: NAME=HOST:PORT."));
    }
    let url = options.api.clone().map_or_else(api_of_pod, Ok)?;
    let api = Api::new(&url, &options.account, options.namespace.clone())?;
    let folder = tempfile::tempdir()?;
    let dir = folder.path().join("fabric");

    let mut held = Held::new();
    for (name, _) in options.parts() {
        if let Some(files) = api.secret(name).await? {
            held.insert(name, files);
        }
    }
    let mut made = Vec::new();
    match api.secret(&options.secret).await? {
        Some(files) => unpack(&files, &dir)?,
        None => {
            options.refuse_leftovers(&api, &held).await?;
            options.create(&dir)?;
            api.create_secret(&options.secret, &pack(&dir)?).await?;
            made.push(options.secret.as_str());
        }
    }
    for (name, content) in options.parts() {
        match held.get(name) {
            Some(files) if belongs(&dir, content, files) => {}
            Some(_) => {
                return Err(Failure::refused(format!(
                    "Secret {name} belongs to another fabric than Secret {}; it was not replaced",
                    options.secret
                ))
                .hint("Install under another name, or set coordinator.kekSecret.name if it is that one."));
            }
            // An operator who took the authority's key out of the cluster has an operator's identity, too.
            None if content.is_operator() && !dir.join("ca").join("ca.key").exists() => {}
            None => {
                api.create_secret(name, &options.make(&dir, name, content)?).await?;
                made.push(name);
            }
        }
    }
    let fabric = std::fs::read_to_string(dir.join("fabric-id"))?.trim().to_owned();
    if json {
        output::json(&json!({ "ok": true, "fabric": fabric, "made": made }));
        return Ok(ExitCode::SUCCESS);
    }
    println!("fabric  {fabric}");
    for name in &made {
        println!("made Secret {name}");
    }
    if made.is_empty() {
        println!("all Secrets exist; none was changed");
    }
    Ok(ExitCode::SUCCESS)
}
