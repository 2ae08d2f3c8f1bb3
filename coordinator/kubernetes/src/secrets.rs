//! Makes a fabric whose keys are Secrets.
//!
//! One Secret holds the fabric: all that `outrider fabric init` writes into a folder. It is created
//! first, and the others follow from it. So a run that was interrupted is completed by the next one,
//! and a later run adds the identities of new pods. No run replaces a Secret.

mod refresh;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use outrider_process::io::fs;
use outrider_proto::role::Role;
use outrider_setup::fabric::{ENROLMENT, FabricDir, KIT_FILE, MemberAddresses, MemberSettings};
use outrider_setup::member::{MemberSpec, member};

use crate::KubernetesError;
use crate::api::{ApiClient, ApiOptions, SecretFiles};
use crate::object::ObjectKind;

/// Validity of the identities. Members renew them.
const CERTIFICATE_VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);
/// Name in the operator's certificate.
const OPERATOR: &str = "admin";
const KEK: &str = "kek";
/// Length of one key in a key file.
const KEY_DIGITS: usize = 64;
/// Name of the pods' volume in the chart. A claim is called VOLUME-POD.
const VOLUME: &str = "data";

/// Secrets that exist already, by name.
type ExistingSecrets<'a> = BTreeMap<&'a str, SecretFiles>;

/// The Secrets of a fabric, and the pods that need one.
#[derive(Debug, Clone, Args)]
pub struct FabricSecrets {
    /// The Secret that holds the fabric. Without it, a new fabric is made
    #[arg(long, value_name = "NAME")]
    secret: String,
    /// The Secret with the key-encryption key for the coordinators, and the name of the key in it
    #[arg(long, value_name = "NAME/KEY", value_parser = parse_kek_location)]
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
    pub(crate) storage: Vec<MemberSpec>,
    #[command(flatten)]
    pub(crate) api: ApiOptions,
}

fn parse_kek_location(text: &str) -> Result<(String, String), String> {
    let location = text.split_once('/').filter(|(name, key)| !name.is_empty() && !key.is_empty());
    let (name, key) = location.ok_or("expected NAME/KEY, for example outrider-kek/kek")?;
    Ok((name.to_owned(), key.to_owned()))
}

/// Files of the fabric's Secret, and their paths in a fabric's folder.
fn secret_file_paths() -> [(&'static str, PathBuf); 9] {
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
enum SecretContent<'a> {
    Kek(&'a str),
    Identity(Role, &'a str),
}

impl SecretContent<'_> {
    fn is_operator(self) -> bool {
        matches!(self, Self::Identity(Role::Operator, _))
    }
}

impl FabricSecrets {
    /// Creates the Secrets that are missing. Returns the fabric's id and their names.
    pub async fn ensure(&self) -> Result<(String, Vec<&str>), KubernetesError> {
        if let Some(pod) = self.coordinators.iter().find(|pod| pod.host.is_none()) {
            return Err(KubernetesError::NoAddress(pod.name.clone()));
        }
        let api = self.api.connect()?;
        let folder = tempfile::tempdir()?;
        let dir = folder.path().join("fabric");
        let made = self.create_missing(&api, &dir, None).await?;
        Ok((std::fs::read_to_string(dir.join("fabric-id"))?.trim().to_owned(), made))
    }

    /// Creates the Secrets that are missing, returns their names, and leaves the fabric's folder in
    /// `dir`. Volume claims that were created since `new_since` are taken to be empty.
    pub(crate) async fn create_missing(
        &self,
        api: &ApiClient,
        dir: &Path,
        new_since: Option<Timestamp>,
    ) -> Result<Vec<&str>, KubernetesError> {
        let mut existing = ExistingSecrets::new();
        for (name, _) in self.derived_secrets() {
            if let Some(files) = api.secret(name).await? {
                existing.insert(name, files);
            }
        }
        let mut made = Vec::new();
        match api.secret(&self.secret).await? {
            Some(files) => unpack(&files, dir)?,
            None => {
                self.check_no_earlier_fabric(api, &existing, new_since).await?;
                self.create(dir)?;
                api.create_secret(&self.secret, &pack(dir)?).await?;
                made.push(self.secret.as_str());
            }
        }
        for (name, content) in self.derived_secrets() {
            match existing.get(name) {
                Some(files) if belongs(dir, content, files) => {}
                Some(_) => {
                    return Err(KubernetesError::ForeignSecret {
                        name: name.to_owned(),
                        fabric_secret: self.secret.clone(),
                    });
                }
                // An operator who took the CA's key out of the cluster has an operator's identity, too.
                None if content.is_operator() && !dir.join("ca").join("ca.key").exists() => {}
                None => {
                    api.create_secret(name, &self.make(dir, name, content)?).await?;
                    made.push(name);
                }
            }
        }
        Ok(made)
    }

    /// The Secrets that follow from the fabric's, by name.
    fn derived_secrets(&self) -> Vec<(&str, SecretContent<'_>)> {
        let coordinators = self.coordinators.iter().map(|pod| (Role::Coordinator, &pod.name));
        let storage = self.storage.iter().map(|pod| (Role::Storage, &pod.name));
        let pods = coordinators
            .chain(storage)
            .map(|(role, name)| (name.as_str(), SecretContent::Identity(role, name)));
        let kek = (self.kek.0.as_str(), SecretContent::Kek(&self.kek.1));
        let operator = (self.operator.as_str(), SecretContent::Identity(Role::Operator, OPERATOR));
        [kek, operator].into_iter().chain(pods).collect()
    }

    /// Refuses to make new keys beside what may belong to an earlier fabric.
    async fn check_no_earlier_fabric(
        &self,
        api: &ApiClient,
        existing: &ExistingSecrets<'_>,
        new_since: Option<Timestamp>,
    ) -> Result<(), KubernetesError> {
        if let Some(name) = existing.keys().next() {
            return Err(KubernetesError::EarlierSecret {
                name: name.to_string(),
                fabric_secret: self.secret.clone(),
            });
        }
        for pod in self.coordinators.iter().chain(&self.storage) {
            let claim = format!("{VOLUME}-{}", pod.name);
            let found = api.get(ObjectKind::PersistentVolumeClaim, &claim).await?;
            if found.is_some_and(|found| {
                new_since.is_none() || found.metadata.creation_timestamp < new_since
            }) {
                return Err(KubernetesError::EarlierClaim {
                    claim,
                    fabric_secret: self.secret.clone(),
                });
            }
        }
        Ok(())
    }

    /// Makes a fabric in a folder.
    fn create(&self, dir: &Path) -> Result<(), KubernetesError> {
        let addressed = self.storage.iter().filter(|pod| pod.host.is_some());
        let mut addresses = MemberAddresses::default();
        for pod in addressed {
            addresses.add(Role::Storage, pod);
        }
        FabricDir::create(dir)?.write_kit(addresses.storage(), None)?;
        Ok(())
    }

    /// Makes the files of a Secret that follows from the fabric in a folder.
    fn make(
        &self,
        dir: &Path,
        name: &str,
        content: SecretContent<'_>,
    ) -> Result<SecretFiles, KubernetesError> {
        let (role, member) = match content {
            SecretContent::Kek(key) => {
                return Ok(SecretFiles::from([(key.to_owned(), std::fs::read(dir.join(KEK))?)]));
            }
            SecretContent::Identity(role, member) => (role, member),
        };
        if !dir.join("ca").join("ca.key").exists() {
            return Err(KubernetesError::NoCaKey {
                name: name.to_owned(),
                fabric_secret: self.secret.clone(),
            });
        }
        let fabric = FabricDir::open(dir)?;
        let identity = fabric.issue(role, member, CERTIFICATE_VALIDITY)?;
        if role == Role::Operator {
            self.write_operator_config(&fabric, &identity)?;
        }
        let mut files = SecretFiles::new();
        for entry in std::fs::read_dir(&identity)? {
            let entry = entry?;
            files.insert(
                entry.file_name().to_string_lossy().into_owned(),
                std::fs::read(entry.path())?,
            );
        }
        Ok(files)
    }

    fn write_operator_config(
        &self,
        fabric: &FabricDir,
        dir: &Path,
    ) -> Result<PathBuf, KubernetesError> {
        let mut addresses = MemberAddresses::default();
        for pod in &self.coordinators {
            addresses.add(Role::Coordinator, pod);
        }
        let (role, name) = (Role::Operator, OPERATOR);
        let settings = MemberSettings { role, name, id: 0, listen: "", realm: None, more: &[] };
        Ok(fabric.write_config(&addresses, &settings, dir)?)
    }
}

/// Whether an existing Secret belongs to the fabric in `dir`.
fn belongs(dir: &Path, content: SecretContent<'_>, files: &SecretFiles) -> bool {
    let (file, path) = match content {
        SecretContent::Kek(key) => (key, dir.join(KEK)),
        SecretContent::Identity(..) => ("ca.pem", dir.join("ca").join("ca.pem")),
    };
    // An operator may have taken the key-encryption key out of the fabric's Secret.
    let Ok(expected) = std::fs::read(path) else { return true };
    // A key rotation adds lines, to one Secret after the other.
    let identity = |bytes: &[u8]| match content {
        SecretContent::Kek(_) => bytes.trim_ascii().iter().take(KEY_DIGITS).copied().collect(),
        SecretContent::Identity(..) => bytes.trim_ascii().to_vec(),
    };
    files.get(file).is_some_and(|found| identity(found) == identity(&expected))
}

/// Reads the files of a fabric's folder that belong into its Secret.
fn pack(dir: &Path) -> Result<SecretFiles, KubernetesError> {
    let read = |(name, relative): (&str, PathBuf)| {
        Ok((name.to_owned(), std::fs::read(dir.join(relative))?))
    };
    secret_file_paths().into_iter().map(read).collect()
}

/// Writes the files of a fabric's Secret into a folder. Those that were taken out of it are missing
/// there, too.
fn unpack(files: &SecretFiles, dir: &Path) -> Result<(), KubernetesError> {
    for (name, relative) in secret_file_paths() {
        let path = dir.join(relative);
        fs::create_dir_durable(path.parent().unwrap_or(dir))?;
        if let Some(bytes) = files.get(name) {
            fs::write_private(&path, bytes)?;
        }
    }
    Ok(())
}
