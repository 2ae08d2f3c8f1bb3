//! A new fabric on disk: its id, its CA, its key-encryption key, and identities for its members.
//!
//! ```text
//! DIR/fabric-id                 the id, as the configuration files want it
//! DIR/ca/ca.pem, ca.key         the CA; its key goes to a safe place
//! DIR/enrolment/enrol.pem, enrol.key   lets coordinators sign hosts and storage nodes that join by a token
//! DIR/enrolment/renew.pem, renew.key   lets coordinators renew themselves and operators
//! DIR/kek                       wraps all other keys; only coordinators need it
//! DIR/recovery-kit.txt          all of this on one sheet, to print and to put away
//! DIR/coordinators/NAME/...     an identity and a configuration each
//! DIR/storage/NAME/... DIR/nodes/NAME/... DIR/operators/NAME/...
//! ```

mod init;
mod member_config;
mod recover;
mod renew;

use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_process::identity::ca::FabricCa;
use outrider_process::identity::enrolment::SealedEnrolment;
use outrider_process::io::fs;
use outrider_process::secret::kek::{KeyEncryptionKey, load_kek};
use outrider_process::secret::kit::{RecoveryKit, today};
use outrider_proto::ids::FabricId;
use outrider_proto::role::Role;

pub use self::init::{FabricSpec, IssuedIdentity, NewFabric, init};
pub(crate) use self::member_config::{CONFIG_HEAD, STORAGE_PORT};
pub use self::member_config::{MemberAddresses, MemberSettings, PresentMembers, usual_port};
pub use self::recover::{
    LostAgent, LostServer, LostStorage, RecoveredFolder, RecoverySpec, recover,
};
pub use self::renew::{CaSource, RenewedIdentities, renew};
use crate::SetupError;
use crate::rollback::is_vacant;

/// File name of the recovery kit.
pub const KIT_FILE: &str = "recovery-kit.txt";

/// Folder of the intermediate CAs for enrolment and renewal.
pub const ENROLMENT: &str = "enrolment";

/// A file that is in a fabric's folder until `fabric init` has written everything else.
const UNFINISHED: &str = "unfinished";

/// Folders of identities.
const FOLDERS: [(Role, &str); 5] = [
    (Role::Coordinator, "coordinators"),
    (Role::Storage, "storage"),
    (Role::Node, "nodes"),
    (Role::Operator, "operators"),
    (Role::Reader, "readers"),
];

/// A fabric's folder.
#[derive(Debug)]
pub struct FabricDir {
    dir: PathBuf,
    ca: FabricCa,
}

impl FabricDir {
    /// Creates the keys of a fabric in a folder that is empty or missing.
    pub fn create(dir: &Path) -> Result<Self, SetupError> {
        Self::check_vacant(dir)?;
        Self::generate(dir)
    }

    /// Refuses a folder that has any content.
    pub fn check_vacant(dir: &Path) -> Result<(), SetupError> {
        if is_vacant(dir) {
            return Ok(());
        }
        Self::check_finished(dir)?;
        // This is a complete fabric whose recovery kit and identities have been moved to where they
        // belong, or an unfinished one that lacks the mark.
        let members = FOLDERS.iter().any(|(_, folder)| dir.join(folder).exists());
        if dir.join("kek").exists() && !dir.join(KIT_FILE).exists() && !members {
            return Err(SetupError::KeysOnly(dir.to_owned()));
        }
        Err(SetupError::NotEmpty(dir.to_owned()))
    }

    fn check_finished(dir: &Path) -> Result<(), SetupError> {
        if !dir.join(UNFINISHED).exists() {
            return Ok(());
        }
        Err(SetupError::Unfinished(dir.to_owned()))
    }

    fn generate(dir: &Path) -> Result<Self, SetupError> {
        let id = FabricId::random();
        let ca = FabricCa::create(&id.to_string())?;
        fs::create_dir_durable(dir)?;
        // The CA is written last: a folder with `ca/ca.pem` is complete.
        let kek = KeyEncryptionKey::generate();
        fs::write_private(&dir.join("kek"), kek.to_text().expose())?;
        ca.enrolment(&kek)?.save(&dir.join(ENROLMENT))?;
        ca.renewal(&kek)?.save_renewal(&dir.join(ENROLMENT))?;
        fs::write_atomic(&dir.join("fabric-id"), format!("{id}\n").as_bytes())?;
        ca.save(&dir.join("ca"))?;
        Ok(Self { dir: dir.to_owned(), ca })
    }

    /// Opens the folder of an existing fabric.
    pub fn open(dir: &Path) -> Result<Self, SetupError> {
        Self::check_finished(dir)?;
        Ok(Self { dir: dir.to_owned(), ca: FabricCa::load(&dir.join("ca"))? })
    }

    /// The fabric's id.
    pub fn id(&self) -> &str {
        self.ca.fabric()
    }

    /// The configuration files of the operators whose identities are in the folder.
    pub fn operator_files(&self) -> Vec<PathBuf> {
        let operators = std::fs::read_dir(self.dir.join("operators")).into_iter().flatten();
        let files = operators.flatten().map(|operator| operator.path().join("operator.toml"));
        files.filter(|file| file.exists()).collect()
    }

    /// The file of the key-encryption key.
    pub fn kek_file(&self) -> PathBuf {
        self.dir.join("kek")
    }

    /// The file of the CA's private key.
    pub fn ca_key_file(&self) -> PathBuf {
        self.dir.join("ca").join("ca.key")
    }

    /// Writes the recovery kit to a file that only its owner can read, and returns its path.
    pub fn write_kit(
        &self,
        storage: Vec<String>,
        to: Option<&Path>,
    ) -> Result<PathBuf, SetupError> {
        let fabric = self.id().parse();
        let kit = RecoveryKit {
            fabric: fabric.map_err(|_| SetupError::InvalidFabricId(self.id().to_owned()))?,
            kek: load_kek(&self.kek_file())?,
            ca: FabricCa::load(&self.dir.join("ca"))?,
            storage,
            made: today(),
        };
        let path = to.map_or_else(|| self.dir.join(KIT_FILE), Path::to_owned);
        if !may_replace(&path, &kit) {
            return Err(SetupError::KitExists(path));
        }

        fs::write_private(&path, kit.to_text()?.expose())?;
        Ok(path)
    }

    /// Issues an identity and returns its folder.
    pub fn issue(&self, role: Role, name: &str, valid: Duration) -> Result<PathBuf, SetupError> {
        if name.is_empty() || name.starts_with('.') || name.contains(['/', '\\', '\0']) {
            return Err(SetupError::InvalidName(name.to_owned()));
        }
        let folder = FOLDERS.iter().find(|(of, _)| *of == role).map_or("", |(_, folder)| folder);
        let path = self.dir.join(folder).join(name);
        if path.exists() {
            return Err(SetupError::IdentityExists(path));
        }
        self.ca.issue(role, name, valid)?.save(&path)?;
        if role == Role::Coordinator {
            let authorities = self.dir.join(ENROLMENT);
            if let Some(enrolment) = SealedEnrolment::load(&authorities)? {
                enrolment.save(&path)?;
            }
            if let Some(renewal) = SealedEnrolment::load_renewal(&authorities)? {
                renewal.save_renewal(&path)?;
            }
        }
        Ok(path)
    }
}

/// Whether the file at `path` is absent or empty, or a kit that opens nothing that `new` does not.
fn may_replace(path: &Path, new: &RecoveryKit) -> bool {
    let has_content = std::fs::metadata(path).is_ok_and(|file| file.len() > 0);
    let keys = new.kek.ids();
    let is_covered = |old: RecoveryKit| {
        old.fabric == new.fabric && old.kek.ids().iter().all(|key| keys.contains(key))
    };

    !has_content || RecoveryKit::load(path).is_ok_and(is_covered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrider_process::identity::Identity;
    use outrider_proto::time::DAY;

    #[test]
    fn a_kit_replaces_only_one_whose_keys_it_has() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = |name: &str| dir.path().join(name);
        let fabric = FabricDir::create(&path("f")).expect("made");
        let other = FabricDir::create(&path("g")).expect("made");

        let own = fabric.write_kit(vec![], Some(&path("own"))).expect("a new file");
        fabric.write_kit(vec![], Some(&own)).expect("the same keys");

        other.write_kit(vec![], Some(&path("foreign"))).expect("a new file");
        let kit = RecoveryKit::load(&own).expect("a kit");
        crate::keys::write_next_kit(kit, &path("rotated")).expect("a new file");
        std::fs::write(path("letter"), "no kit").expect("written");

        for file in ["foreign", "rotated", "letter"].map(path) {
            let content = std::fs::read(&file).expect("readable");
            let refusal = fabric.write_kit(vec![], Some(&file));

            assert!(matches!(refusal, Err(SetupError::KitExists(_))), "{refusal:?}");
            assert_eq!(std::fs::read(&file).expect("readable"), content);
        }
    }

    #[test]
    fn an_issued_identity_loads_and_its_keys_are_private() {
        let dir = tempfile::tempdir().expect("a folder");
        let fabric = FabricDir::create(&dir.path().join("f")).expect("made");
        let path = fabric.issue(Role::Node, "호스트-1", DAY).expect("issued");
        let identity = Identity::load(&path).expect("loads");
        assert_eq!(identity.peer().name, "호스트-1");
        assert_eq!(identity.peer().fabric, fabric.id());
        load_kek(&fabric.kek_file()).expect("a key");
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            for file in [fabric.kek_file(), path.join("key.pem"), dir.path().join("f/ca/ca.key")] {
                let mode = std::fs::metadata(&file).expect("is there").permissions().mode();
                assert_eq!(mode & 0o077, 0, "{}", file.display());
            }
        }
    }

    #[test]
    fn the_recovery_kit_holds_what_the_folder_holds() {
        let dir = tempfile::tempdir().expect("a folder");
        let fabric = FabricDir::create(dir.path()).expect("made");
        let path = fabric.write_kit(vec!["s1:9801".to_owned()], None).expect("written");
        let kit = RecoveryKit::load(&path).expect("reads");
        let kek = load_kek(&fabric.kek_file()).expect("a key");
        assert_eq!((kit.fabric.to_string().as_str(), kit.kek.id()), (fabric.id(), kek.id()));
        assert_eq!(kit.storage, ["s1:9801"]);
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            let mode = std::fs::metadata(&path).expect("is there").permissions().mode();
            assert_eq!(mode & 0o077, 0, "only its owner reads it");
        }
    }

    #[test]
    fn a_half_made_folder_is_named_as_such_and_left_as_it_is() {
        let dir = tempfile::tempdir().expect("a folder");
        FabricDir::create(dir.path()).expect("keys, and no recovery kit");
        assert!(matches!(FabricDir::create(dir.path()), Err(SetupError::KeysOnly(_))));
        std::fs::write(dir.path().join(UNFINISHED), "").expect("written");
        assert!(matches!(FabricDir::create(dir.path()), Err(SetupError::Unfinished(_))));
        assert!(matches!(FabricDir::open(dir.path()), Err(SetupError::Unfinished(_))));
        assert!(dir.path().join("kek").exists());
    }

    #[test]
    fn nothing_is_overwritten() {
        let dir = tempfile::tempdir().expect("a folder");
        let fabric = FabricDir::create(dir.path()).expect("an empty folder is fine");
        let before = std::fs::read(fabric.kek_file()).expect("a key");
        assert!(FabricDir::create(dir.path()).expect_err("occupied").is_refusal());
        assert_eq!(std::fs::read(fabric.kek_file()).expect("a key"), before);
        fabric.issue(Role::Storage, "s1", DAY).expect("issued");
        assert!(fabric.issue(Role::Storage, "s1", DAY).expect_err("twice").is_refusal());
        assert!(
            fabric.issue(Role::Storage, "../x", DAY).expect_err("a path").is_invalid_argument()
        );
    }
}
