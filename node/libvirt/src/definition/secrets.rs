//! The secrets of a domain's TPM and encrypted disks. They go from libvirt into the sealed recovery
//! point and back, and never into a file of the agent.

use outrider_hypervisor::requirements::{
    PointConfig, SECRET_PREFIX, StartRequirements, adapted, required,
};
use outrider_proto::rpc::MissingResource;

use super::requirements::{Requirement, SecretId, SecretPurpose, requirements};
use crate::Host;
use crate::client::resources::NO_SECRET;
use crate::error::LibvirtError;
use crate::xml::escape;

impl Host {
    /// Adds a secret to a backup. Returns false if it only has to be named.
    pub(crate) async fn store_secret(
        &self,
        id: &SecretId,
        purpose: SecretPurpose,
        needs: &mut StartRequirements,
    ) -> Result<bool, LibvirtError> {
        let read = async {
            Ok([
                self.client.secret_xml(id).await?.into_bytes(),
                self.client.secret_value(id).await?,
            ])
        };
        match read.await.map_err(LibvirtError::host("read a secret")) {
            Ok(contents) => needs.secrets.extend(stored_names(id).into_iter().zip(contents)),
            Err(error) if error.code().is_none() => return Err(error),
            // A disk is stored decrypted, so a restore can do without its secret.
            Err(_) if purpose != SecretPurpose::Tpm => return Ok(false),
            Err(error) => {
                needs.lacks_tpm_keys = true;
                needs.warnings.push(format!(
                    "the recovery point lacks the secret {} that encrypts the VM's TPM ({error}); \
                     without it no other host can start the VM: define it anew with private='no', \
                     or keep its value yourself and set --skip-secrets for the VM's group",
                    name_of(id)
                ));
            }
        }
        Ok(true)
    }

    pub(crate) async fn check_secret(
        &self,
        id: &SecretId,
        config: &PointConfig,
    ) -> Result<Option<MissingResource>, LibvirtError> {
        let ([_, value], name) = (stored_names(id), name_of(id));
        let stored = config.content(&value);
        let remedy = match self.client.secret_value(id).await {
            Ok(present) if stored.is_some_and(|stored| stored != present) => {
                "the host's secret has another value, which a restore never overwrites; save that value and run `virsh secret-undefine`"
            }
            Ok(_) => return Ok(None),
            Err(error) => match error.code() {
                Some(NO_SECRET) if stored.is_some() => {
                    return Ok(Some(adapted(
                        "secret",
                        name,
                        "it is defined from the recovery point",
                    )));
                }
                Some(NO_SECRET) if config.0.contains_key(&value) => {
                    "the recovery point holds it, but a test restore leaves no secret on a host; test on a host that has it"
                }
                Some(NO_SECRET) => {
                    "the recovery point lacks it; run `virsh secret-define` and `virsh secret-set-value` there"
                }
                // It is private.
                Some(_) => return Ok(None),
                None => return Err(LibvirtError::host("read a secret")(error)),
            },
        };
        Ok(Some(required("secret", name, remedy)))
    }

    /// Defines the stored secrets that a domain needs and this host lacks.
    pub(crate) async fn install_secrets(
        &self,
        xml: &str,
        config: &PointConfig,
    ) -> Result<(), LibvirtError> {
        for requirement in requirements(xml, |_| true)? {
            let Requirement::Secret(id, _) = requirement else { continue };
            let [Some(xml), Some(value)] = stored_names(&id).map(|name| config.content(&name))
            else {
                continue;
            };
            if self.check_secret(&id, config).await?.is_some_and(|missing| !missing.prevents_start)
            {
                let defined = self.client.define_secret(&String::from_utf8_lossy(xml), value).await;
                defined.map_err(LibvirtError::host("define a secret"))?;
            }
        }
        Ok(())
    }
}

/// The `<secret>` by which an encrypted disk names its passphrase.
pub(crate) fn secret_reference(id: &SecretId) -> String {
    let attribute = if matches!(id, SecretId::Uuid(_)) { "uuid" } else { "usage" };
    format!("<secret type='passphrase' {attribute}='{}'/>", escape(name_of(id)))
}

pub(crate) fn name_of(id: &SecretId) -> String {
    match id {
        SecretId::Uuid(uuid) => uuid.to_string(),
        SecretId::Usage(_, name) => name.clone(),
    }
}

/// The names of a secret's XML and value in a recovery point.
pub(crate) fn stored_names(id: &SecretId) -> [String; 2] {
    let name = name_of(id).replace('%', "%25").replace('/', "%2F");
    ["xml", "value"].map(|part| format!("{SECRET_PREFIX}{name}.{part}"))
}
