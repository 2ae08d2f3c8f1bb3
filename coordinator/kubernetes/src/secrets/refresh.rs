//! Keeps the fabric's Secrets usable over the years: the addresses and keys in them, and their certificates.
//!
//! A pod renews its own certificate, but keeps the new one on its volume. When that volume is lost,
//! the pod starts with the certificate in its Secret again.

use std::path::Path;

use outrider_api::StorageNodeStatus;
use outrider_process::identity::ca::FabricCa;
use outrider_process::identity::{Validity, unix_now};
use outrider_process::secret::kek::load_kek;
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::role::Role;
use outrider_setup::fabric::{FabricDir, KIT_FILE};
use outrider_setup::keys;
use outrider_setup::member::MemberSpec;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::{CERTIFICATE_VALIDITY, FabricSecrets, KEK, SecretContent};
use crate::KubernetesError;
use crate::api::ApiClient;

const CERTIFICATE: &str = "cert.pem";
const OPERATOR_CONFIG: &str = "operator.toml";

impl FabricSecrets {
    /// Updates what is out of date. `dir` is the fabric's folder. `registered` has the addresses of
    /// storage pods that are known only at run time. Without the CA's key, nothing is changed.
    pub(crate) async fn refresh(
        &self,
        api: &ApiClient,
        dir: &Path,
        registered: &[StorageNodeStatus],
        log: fn(&str),
    ) -> Result<(), KubernetesError> {
        if !dir.join("ca").join("ca.key").exists() {
            return Ok(());
        }
        let (fabric, ca) = (FabricDir::open(dir)?, FabricCa::load(&dir.join("ca"))?);
        let update = async |secret: &str, file: &str, bytes: &[u8]| {
            api.set_file(secret, file, bytes).await?;
            log(&format!("updated {file} in Secret {secret}"));
            Ok::<_, KubernetesError>(())
        };
        let address = |pod: &MemberSpec| match (&pod.host, pod.port) {
            (Some(_), Some(port)) => Some(pod.address(port)),
            _ => registered.iter().find(|node| node.name == pod.name)?.addresses.first().cloned(),
        };
        // A key rotation begins in the coordinators' Secret. A kit without its key would be useless.
        let installed =
            api.secret(&self.kek.0).await?.and_then(|mut files| files.remove(&self.kek.1));
        if let Some(installed) = installed.filter(|_| fabric.kek_file().exists()) {
            let path = dir.join("installed-kek");
            std::fs::write(&path, installed)?;
            if keys::install(&load_kek(&path)?, &fabric.kek_file())? {
                update(&self.secret, KEK, &std::fs::read(fabric.kek_file())?).await?;
            }
        }
        let kit = dir.join(KIT_FILE);
        let is_outdated = |storage: &[String]| {
            let kit = RecoveryKit::load(&kit)?;
            let lacks_key =
                load_kek(&fabric.kek_file()).is_ok_and(|kek| kek.ids() != kit.kek.ids());
            Ok::<_, KubernetesError>(kit.storage != storage || lacks_key)
        };
        if let Some(storage) = self.storage.iter().map(address).collect::<Option<Vec<_>>>()
            && kit.exists()
            && is_outdated(&storage)?
        {
            update(&self.secret, KIT_FILE, &std::fs::read(fabric.write_kit(storage, None)?)?)
                .await?;
        }
        for (name, content) in self.derived_secrets() {
            let SecretContent::Identity(role, _) = content else { continue };
            let Some(files) = api.secret(name).await? else { continue };
            if role == Role::Operator {
                let config = std::fs::read(self.write_operator_config(&fabric, dir)?)?;
                if files.get(OPERATOR_CONFIG) != Some(&config) {
                    update(name, OPERATOR_CONFIG, &config).await?;
                }
            }
            if let Some(pem) = files.get(CERTIFICATE).filter(|pem| is_due(pem)) {
                let path = dir.join(CERTIFICATE);
                std::fs::write(&path, pem)?;
                let (_, renewed) = ca.reissue(&path, CERTIFICATE_VALIDITY)?;
                update(name, CERTIFICATE, renewed.as_bytes()).await?;
            }
        }
        Ok(())
    }
}

fn is_due(pem: &[u8]) -> bool {
    let life = CertificateDer::from_pem_slice(pem).ok().and_then(|der| Validity::of(&der));
    life.is_some_and(|life| life.due() <= unix_now())
}
