//! The store of guardian certificates of a host. An export names its guardian and holds no keys.

use outrider_wmi::files::CertificateAction;
use outrider_wmi::lab::wire::{Answer, Refusal};

use crate::model::State;
use crate::vm::hardware::Guardian;
use crate::wmi::methods::invalid;

pub(crate) fn answer(
    s: &mut State,
    host: &str,
    thumbprints: &[String],
    action: &CertificateAction,
) -> Result<Answer, Refusal> {
    let refused = |why: &dyn std::fmt::Display| invalid("certificates", &why.to_string());
    let store = &mut s.host_mut(host).map_err(|e| refused(&e))?.resources;
    if let CertificateAction::Import(pfx) = action {
        store.imported.push(serde_json::from_slice(pfx).map_err(|e| refused(&e))?);
    }
    let is_wanted = |guardian: &&Guardian| {
        let thumbprint = |kind| {
            let digest = ring::digest::digest(
                &ring::digest::SHA1_FOR_LEGACY_USE_ONLY,
                &guardian.certificate(kind),
            );
            hex::encode_upper(digest)
        };
        ["signing", "encryption"].map(thumbprint) == thumbprints
    };
    let bytes = match (store.private_keys().find(is_wanted), action) {
        (None, _) => None,
        (Some(_), CertificateAction::Export) if !store.exportable => {
            return Err(refused(&"Key not valid for use in specified state"));
        }
        (Some(guardian), CertificateAction::Export) => {
            Some(serde_json::to_vec(guardian).map_err(|e| refused(&e))?)
        }
        (Some(_), _) => Some(Vec::new()),
    };
    Ok(Answer::Value(bytes.into()))
}
