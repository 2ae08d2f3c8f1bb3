//! Issues new certificates for the existing keys and names, even if the
//! old ones have expired.

use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_process::identity::ca::FabricCa;
use outrider_process::identity::enrolment::SealedEnrolment;
use outrider_process::identity::{PeerName, keep_certificate, unix_now};
use outrider_process::secret::kek::{KeyEncryptionKey, load_kek};
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::role::Role;

use super::{ENROLMENT, FOLDERS, FabricDir};
use crate::SetupError;

/// An intermediate CA that expires sooner than this is replaced.
const MIN_CA_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// Where the CA's key comes from.
#[derive(Debug, Clone, Copy)]
pub enum CaSource<'a> {
    /// A fabric's folder. All identities in it are renewed.
    FabricDir(&'a Path),
    /// The file of a recovery kit.
    RecoveryKit(&'a Path),
}

/// What [`renew`] has written.
#[derive(Debug)]
pub struct RenewedIdentities {
    /// The fabric's id.
    pub fabric: String,
    /// Each member with its identity folder.
    pub members: Vec<(PeerName, PathBuf)>,
}

/// Renews the identities of `source`, and those in the folders `more`.
pub fn renew(
    source: CaSource<'_>,
    more: &[PathBuf],
    valid: Duration,
) -> Result<RenewedIdentities, SetupError> {
    let (ca, kek, dir) = match source {
        CaSource::RecoveryKit(kit) => {
            let kit = RecoveryKit::load(kit)?;
            (kit.ca, kit.kek, None)
        }
        CaSource::FabricDir(dir) => {
            let fabric = FabricDir::open(dir)?;
            let kek = load_kek(&fabric.kek_file())?;
            (fabric.ca, kek, Some(dir))
        }
    };
    let mut folders = dir.map(identities).unwrap_or_default();
    folders.extend_from_slice(more);
    if folders.is_empty() {
        return Err(SetupError::NothingToRenew);
    }
    let kept = dir.map(|dir| dir.join(ENROLMENT));
    let intermediates = IntermediateCas::load_or_make(&ca, &kek, kept.as_deref())?;
    let mut renewed = Vec::new();
    for folder in folders {
        let (peer, pem) = ca.reissue(&folder.join("cert.pem"), valid)?;
        keep_certificate(&folder, None, &pem)?;
        if peer.role == Role::Coordinator {
            intermediates.save(&folder)?;
        }
        renewed.push((peer, folder));
    }
    Ok(RenewedIdentities { fabric: ca.fabric().to_owned(), members: renewed })
}

/// The intermediate CAs with which coordinators sign certificates.
struct IntermediateCas {
    enrolment: SealedEnrolment,
    renewal: SealedEnrolment,
}

impl IntermediateCas {
    /// Loads the CAs of a folder. Creates those that are missing, and
    /// replaces those that expire soon.
    fn load_or_make(
        ca: &FabricCa,
        kek: &KeyEncryptionKey,
        folder: Option<&Path>,
    ) -> Result<Self, SetupError> {
        let lasting = |sealed: &SealedEnrolment| {
            sealed.validity().is_some_and(|life| life.left(unix_now()) > MIN_CA_LIFETIME)
        };
        let kept = match folder {
            Some(dir) => (SealedEnrolment::load(dir)?, SealedEnrolment::load_renewal(dir)?),
            None => (None, None),
        };
        let intermediates = Self {
            enrolment: kept.0.filter(lasting).map_or_else(|| ca.enrolment(kek), Ok)?,
            renewal: kept.1.filter(lasting).map_or_else(|| ca.renewal(kek), Ok)?,
        };
        if let Some(dir) = folder {
            intermediates.save(dir)?;
        }
        Ok(intermediates)
    }

    fn save(&self, dir: &Path) -> Result<(), SetupError> {
        self.enrolment.save(dir)?;
        Ok(self.renewal.save_renewal(dir)?)
    }
}

/// Folders in the fabric's folder that hold a certificate.
fn identities(dir: &Path) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = FOLDERS
        .iter()
        .filter_map(|(_, folder)| std::fs::read_dir(dir.join(folder)).ok())
        .flatten()
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.join("cert.pem").is_file())
        .collect();
    found.sort();
    found
}

#[cfg(test)]
mod tests {
    use outrider_process::identity::{Identity, IdentityError};

    use super::*;

    #[test]
    fn expired_identities_work_again_with_the_same_keys() {
        let dir = tempfile::tempdir().expect("a folder");
        let home = dir.path().join("f");
        let fabric = FabricDir::create(&home).expect("made");
        let ended = std::time::SystemTime::now() - Duration::from_secs(7200);
        let place = |role: Role, folder: &str| {
            let place = dir.path().join("f").join(folder).join("one");
            let issued = fabric
                .ca
                .issue_between(role, "one", ended - MIN_CA_LIFETIME, ended)
                .expect("issued");
            issued.save(&place).expect("saved");
            let error = Identity::load(&place).expect_err("it has ended");
            assert!(matches!(error, IdentityError::Expired { .. }), "{error}");
            assert!(error.to_string().contains("outrider fabric renew"), "{error}");
            (std::fs::read(place.join("key.pem")).expect("a key"), place)
        };
        let places = [
            place(Role::Coordinator, "coordinators"),
            place(Role::Storage, "storage"),
            place(Role::Node, "nodes"),
            place(Role::Operator, "operators"),
        ];
        let kit = fabric.write_kit(vec!["s1:9801".to_owned()], None).expect("a kit");
        let folders: Vec<_> = places.iter().map(|(_, place)| place.clone()).collect();
        let by_folder = (CaSource::FabricDir(&home), &[][..], MIN_CA_LIFETIME);
        let by_kit = (CaSource::RecoveryKit(&kit), &folders[..], MIN_CA_LIFETIME * 2);
        for ((source, more, valid), (key, place)) in
            [by_folder, by_kit].into_iter().flat_map(|run| places.iter().map(move |p| (run, p)))
        {
            renew(source, more, valid).expect("renewed");
            let identity = Identity::load(place).expect("it works again");
            assert_eq!(identity.peer().name, "one");
            assert_eq!(identity.validity().length().as_secs() / 60, valid.as_secs() / 60);
            assert_eq!(&std::fs::read(place.join("key.pem")).expect("a key"), key);
        }
        assert!(SealedEnrolment::load_renewal(&places[0].1).expect("readable").is_some());
        assert!(SealedEnrolment::load_renewal(&places[1].1).expect("readable").is_none());
    }
}
