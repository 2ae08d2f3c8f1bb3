//! The files of a key rotation. Neither step changes what the fabric uses, and neither drops a key.

use std::path::Path;

use outrider_process::io::fs::{self, FsError};
use outrider_process::secret::kek::{KeyEncryptionKey, load_kek};
use outrider_process::secret::kit::{RecoveryKit, today};

use crate::SetupError;

/// Writes a kit with the keys of `old` and a new one. Returns it as it was read back.
pub fn write_next_kit(old: RecoveryKit, to: &Path) -> Result<RecoveryKit, SetupError> {
    if to.try_exists().map_err(FsError::io("look for", to))? {
        return Err(SetupError::KitExists(to.to_owned()));
    }
    let new = RecoveryKit { kek: old.kek.with_new_key(), made: today(), ..old };
    fs::write_private(to, new.to_text()?.expose())?;
    Ok(RecoveryKit::load(to)?)
}

/// Adds keys to a key file, or creates the file. Returns whether it lacked any.
pub fn install(new: &KeyEncryptionKey, key_file: &Path) -> Result<bool, SetupError> {
    if !key_file.try_exists().map_err(FsError::io("look for", key_file))? {
        fs::write_private(key_file, new.to_text().expose())?;
        return Ok(true);
    }
    let keys = load_kek(key_file)?;
    let before = keys.ids();
    keys.add_keys_of(new)?;
    let is_extended = keys.ids() != before;
    if is_extended {
        fs::update_private(key_file, keys.to_text().expose())?;
    }
    Ok(is_extended)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fabric::FabricDir;

    #[test]
    fn no_kit_is_replaced_and_no_key_leaves_a_key_file() {
        let dir = tempfile::tempdir().expect("a folder");
        let [fabric, other] =
            ["f", "g"].map(|name| FabricDir::create(&dir.path().join(name)).expect("made"));
        let first = |fabric: &FabricDir| {
            RecoveryKit::load(&fabric.write_kit(vec![], None).expect("written")).expect("a kit")
        };
        let next = |old, name| write_next_kit(old, &dir.path().join(name));
        let old = first(&fabric);
        let [abandoned, new] = ["a", "b"].map(|name| next(first(&fabric), name).expect("written"));
        assert!(matches!(next(first(&fabric), "a"), Err(SetupError::KitExists(_))));

        let file = fabric.kek_file();
        let added =
            [&abandoned, &new, &new, &old].map(|kit| install(&kit.kek, &file).expect("added"));
        assert_eq!(added, [true, true, false, false]);
        install(&first(&other).kek, &file).expect_err("another fabric");
        let all = [&old, &abandoned, &new].map(|kit| kit.kek.id().to_string());
        assert_eq!(first(&fabric).kek.ids(), all);
    }

    #[cfg(unix)]
    #[test]
    fn a_key_file_keeps_its_permissions_and_its_link() {
        use std::os::unix::fs::{PermissionsExt, symlink};

        let dir = tempfile::tempdir().expect("a folder");
        let fabric = FabricDir::create(&dir.path().join("f")).expect("made");
        let old = RecoveryKit::load(&fabric.write_kit(vec![], None).expect("written"));
        let new = write_next_kit(old.expect("a kit"), &dir.path().join("new")).expect("written");
        let (file, link) = (fabric.kek_file(), dir.path().join("link"));
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o640)).expect("changed");
        symlink(&file, &link).expect("linked");
        install(&new.kek, &link).expect("added");
        assert_eq!(load_kek(&file).expect("keys").ids(), new.kek.ids());
        assert_eq!(file.metadata().expect("there").permissions().mode() & 0o777, 0o640);
    }
}
