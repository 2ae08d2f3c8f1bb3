//! `outrider fabric renew`: issues new certificates for the existing keys and names, even if the
//! old ones have expired.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use outrider_process::identity::ca::FabricCa;
use outrider_process::identity::enrolment::SealedEnrolment;
use outrider_process::identity::{Role, keep_certificate, unix_now};
use outrider_process::kit::RecoveryKit;
use outrider_process::secret::kek::{KeyEncryptionKey, load_kek};
use serde_json::json;

use super::{ENROLMENT, FOLDERS, Fabric};
use crate::cli::{Done, duration};
use crate::output;
use crate::report::Failure;

/// An authority that expires sooner than this is replaced.
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(Debug, Args)]
pub(crate) struct Renew {
    /// The fabric's folder, which `outrider fabric init` made: all identities in it are renewed
    #[arg(long, required_unless_present = "kit")]
    dir: Option<PathBuf>,
    /// The recovery kit, where that folder is lost; name the identities to renew with --identity
    #[arg(long, value_name = "FILE", conflicts_with = "dir")]
    kit: Option<PathBuf>,
    /// One more identity folder, or a folder with a copy of its cert.pem: for machines that joined by a token
    #[arg(long = "identity", value_name = "DIR")]
    identities: Vec<PathBuf>,
    /// How long the new certificates are valid
    #[arg(long, default_value = "365d", value_parser = duration, value_name = "TIME")]
    valid: Duration,
}

pub(super) fn run(options: &Renew, json: bool) -> Done {
    let (ca, kek) = match (&options.dir, &options.kit) {
        (None, Some(kit)) => {
            let kit = RecoveryKit::load(kit)?;
            (kit.authority, kit.kek)
        }
        (dir, _) => {
            let fabric = Fabric::open(dir.as_deref().unwrap_or(Path::new(".")))?;
            let kek = load_kek(&fabric.kek_file())?;
            (fabric.ca, kek)
        }
    };
    let mut folders = options.dir.as_deref().map(identities).unwrap_or_default();
    folders.extend(options.identities.iter().cloned());
    if folders.is_empty() {
        return Err(Failure::refused("there are no identities to renew; nothing was written").hint(
            "Name folders with a cert.pem by --identity DIR, or issue identities with `outrider fabric issue`.",
        ));
    }
    let kept = options.dir.as_ref().map(|dir| dir.join(ENROLMENT));
    let authorities = Authorities::load_or_make(&ca, &kek, kept.as_deref())?;
    let mut renewed = Vec::new();
    for folder in folders {
        let (peer, pem) = ca.reissue(&folder.join("cert.pem"), options.valid)?;
        keep_certificate(&folder, None, &pem)?;
        if peer.role == Role::Coordinator {
            authorities.save(&folder)?;
        }
        renewed.push((peer, folder));
    }
    if json {
        let renewed: Vec<_> = renewed
            .iter()
            .map(|(peer, dir)| json!({ "role": peer.role.as_str(), "name": peer.name, "identity_dir": dir }))
            .collect();
        output::json(&json!({ "ok": true, "fabric": ca.fabric(), "renewed": renewed }));
        return Ok(ExitCode::SUCCESS);
    }
    let rows = renewed
        .into_iter()
        .map(|(peer, dir)| [peer.role.as_str().to_owned(), peer.name, dir.display().to_string()]);
    println!("{}", output::table(["role", "name", "identity"], rows.collect()));
    eprintln!(
        "names and keys are the same. Where a process uses a copy of one of these folders, copy cert.pem there, for \
         coordinators renew.pem and renew.key, too; then start the processes that had ended"
    );
    Ok(ExitCode::SUCCESS)
}

/// The authorities with which coordinators sign certificates.
struct Authorities {
    enrolment: SealedEnrolment,
    renewal: SealedEnrolment,
}

impl Authorities {
    /// Loads the authorities of a folder. Creates those that an older release did not create, and
    /// replaces those that expire soon.
    fn load_or_make(
        ca: &FabricCa,
        kek: &KeyEncryptionKey,
        folder: Option<&Path>,
    ) -> Result<Self, Failure> {
        let lasting = |sealed: &SealedEnrolment| {
            sealed.life().is_some_and(|life| life.left(unix_now()) > YEAR)
        };
        let kept = match folder {
            Some(dir) => (SealedEnrolment::load(dir)?, SealedEnrolment::load_renewal(dir)?),
            None => (None, None),
        };
        let authorities = Self {
            enrolment: kept.0.filter(lasting).map_or_else(|| ca.enrolment(kek), Ok)?,
            renewal: kept.1.filter(lasting).map_or_else(|| ca.renewal(kek), Ok)?,
        };
        if let Some(dir) = folder {
            authorities.save(dir)?;
        }
        Ok(authorities)
    }

    fn save(&self, dir: &Path) -> Result<(), Failure> {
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
    fn identities_whose_time_is_over_work_again_with_the_same_keys() {
        let dir = tempfile::tempdir().expect("a folder");
        let home = dir.path().join("f");
        let fabric = Fabric::create(&home).expect("made");
        let ended = std::time::SystemTime::now() - Duration::from_secs(7200);
        let place = |role: Role, folder: &str| {
            let place = dir.path().join("f").join(folder).join("one");
            let issued = fabric.ca.issue_between(role, "one", ended - YEAR, ended).expect("issued");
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
        let folders = places.iter().map(|(_, place)| place.clone()).collect();
        let by_folder = Renew { dir: Some(home), kit: None, identities: vec![], valid: YEAR };
        let by_kit = Renew { dir: None, kit: Some(kit), identities: folders, valid: YEAR * 2 };
        for (options, (key, place)) in
            [by_folder, by_kit].iter().flat_map(|options| places.iter().map(move |p| (options, p)))
        {
            run(options, true).expect("renewed");
            let identity = Identity::load(place).expect("it works again");
            assert_eq!(identity.peer().name, "one");
            assert_eq!(identity.life().length().as_secs() / 60, options.valid.as_secs() / 60);
            assert_eq!(&std::fs::read(place.join("key.pem")).expect("a key"), key);
        }
        assert!(SealedEnrolment::load_renewal(&places[0].1).expect("readable").is_some());
        assert!(SealedEnrolment::load_renewal(&places[1].1).expect("readable").is_none());
    }
}
