//! Reads the configuration of a data folder, to find the files without which its server does not
//! start. A base backup lacks those that are symbolic links, or are outside the data folder. An
//! absolute path may also lead into the data folder of the original server.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::folder::AUTO_CONF;

const DEFAULTS: [(&str, &str); 2] =
    [("ssl_cert_file", "server.crt"), ("ssl_key_file", "server.key")];
const TLS_SETTINGS: [&str; 4] = ["ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file"];
/// The settings that name the files with access rules, each with its default in the data folder.
pub(super) const ACCESS_FILES: [(&str, &str); 2] =
    [("hba_file", "pg_hba.conf"), ("ident_file", "pg_ident.conf")];
/// PostgreSQL also takes the beginning of each.
const TRUE_VALUES: [&str; 4] = ["on", "true", "yes", "1"];

/// A file that the configuration names, and that this machine does not have.
#[derive(Debug, thiserror::Error)]
#[error(
    "the server does not start without {} (`{setting}`), which the base backup lacks",
    path.display()
)]
pub struct MissingFile {
    setting: String,
    path: PathBuf,
}

/// A file that the configuration names in the data folder of another server.
#[derive(Debug, thiserror::Error)]
#[error("the server reads {} (`{setting}`) from the data folder of another server", path.display())]
pub struct ForeignFile {
    setting: String,
    path: PathBuf,
}

#[derive(Default)]
pub(super) struct Configuration {
    folder: PathBuf,
    /// The last value of each setting.
    values: BTreeMap<String, String>,
    visited_files: BTreeSet<PathBuf>,
    pub(super) missing_files: Vec<MissingFile>,
    pub(super) foreign_files: Vec<ForeignFile>,
}

impl Configuration {
    pub(super) fn read(folder: &Path) -> Self {
        let values = DEFAULTS.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let mut configuration = Self { folder: folder.to_owned(), values, ..Self::default() };
        configuration.include(&folder.join("postgresql.conf"));
        configuration.include(&folder.join(AUTO_CONF));

        let mut file_settings = ACCESS_FILES.map(|(setting, _)| setting).to_vec();
        if configuration.is_on("ssl") {
            file_settings.extend(TLS_SETTINGS);
        }
        for setting in file_settings {
            let Some(file) = configuration.value(setting) else { continue };
            let path = folder.join(file);
            configuration.require(setting, &path);
        }
        configuration
    }

    /// `None` also for an empty one.
    pub(super) fn value(&self, setting: &str) -> Option<&str> {
        self.values.get(setting).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn is_on(&self, setting: &str) -> bool {
        let value = self.value(setting).unwrap_or("off").to_ascii_lowercase();
        TRUE_VALUES.iter().any(|word| word.starts_with(value.as_str()))
    }

    fn require(&mut self, setting: &str, path: &Path) {
        let setting = setting.to_owned();
        let path = path.to_owned();

        if matches!(path.try_exists(), Ok(false)) {
            self.missing_files.push(MissingFile { setting, path });
        } else if !path.starts_with(&self.folder) && path.ancestors().any(is_data_folder) {
            self.foreign_files.push(ForeignFile { setting, path });
        }
    }

    fn include(&mut self, file: &Path) {
        let Ok(real_path) = file.canonicalize() else { return };
        let has_content = file.metadata().is_ok_and(|metadata| metadata.len() > 0);
        if !has_content || !self.visited_files.insert(real_path) {
            return;
        }

        let content = std::fs::read(file).unwrap_or_default();
        for (setting, value) in String::from_utf8_lossy(&content).lines().filter_map(parse_line) {
            let path = file.parent().unwrap_or(file).join(value);
            match setting.as_str() {
                "include_if_exists" => self.include(&path),
                "include" => {
                    self.require(&setting, &path);
                    self.include(&path);
                }
                "include_dir" => {
                    self.require(&setting, &path);
                    self.include_folder(&path);
                }
                _ => _ = self.values.insert(setting, value.to_owned()),
            }
        }
    }

    fn include_folder(&mut self, folder: &Path) {
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        for name in BTreeSet::from_iter(names) {
            if name.ends_with(".conf") && !name.starts_with('.') {
                self.include(&folder.join(name));
            }
        }
    }
}

pub(super) fn is_data_folder(path: &Path) -> bool {
    path.join("PG_VERSION").exists()
}

/// The name in lower case, and the value. The equals sign and the quotes are optional.
fn parse_line(line: &str) -> Option<(String, &str)> {
    const SEPARATORS: [char; 3] = [' ', '\t', '='];

    let (name, rest) = line.trim_start().split_once(SEPARATORS)?;
    let rest = rest.trim_start_matches(SEPARATORS);
    let value = match rest.strip_prefix('\'') {
        Some(quoted) => quoted.split('\'').next()?,
        None => rest.split([' ', '\t', '#']).next()?,
    };
    (!name.starts_with('#')).then(|| (name.to_ascii_lowercase(), value))
}
