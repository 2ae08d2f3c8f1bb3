//! Configuration files. One description of every key serves the examples, the checks, the
//! documentation, and the files that `outrider fabric init` writes.
//!
//! | file | idea |
//! | --- | --- |
//! | `config/reference/*.toml` | the description: each key with its meaning, and its default or an example |
//! | `reference` | reads the description, and fills in values |
//! | `faults` | finds all faults of a file in one pass |
//! | `page` | `docs/configuration.md`, and the test that every key has a description |
//!
//! To add a key, add it to the configuration struct and to the description, then run `OUTRIDER_DOCS=write cargo test -p outrider config`.

mod faults;
#[cfg(test)]
mod page;
mod reference;

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use outrider_process::config::{self, ConfigError};
use outrider_process::text;
use serde::de::DeserializeOwned;

use crate::report::Failure;

pub(crate) use faults::{Fault, examine};
pub(crate) use reference::{Fallback, quoted, sections};

/// A role that has a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Role {
    Coordinator,
    Storage,
    Node,
}

impl Role {
    pub(crate) const ALL: [Self; 3] = [Self::Coordinator, Self::Storage, Self::Node];

    /// The role's name on the command line.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Coordinator => "coordinator",
            Self::Storage => "storage",
            Self::Node => "node",
        }
    }

    /// Usual name of the file.
    pub(crate) fn file_name(self) -> String {
        format!("{}.toml", self.as_str())
    }

    /// The file that the packages' systemd unit uses.
    pub(crate) fn packaged(self) -> PathBuf {
        Path::new("/etc/outrider").join(self.as_str()).join(self.file_name())
    }

    /// The description of the role's keys.
    fn reference(self) -> &'static str {
        macro_rules! of {
            ($role:literal) => {
                concat!(
                    include_str!(concat!("config/reference/", $role, ".toml")),
                    "\n",
                    include_str!("config/reference/process.toml")
                )
            };
        }
        match self {
            Self::Coordinator => of!("coordinator"),
            Self::Storage => of!("storage"),
            Self::Node => of!("node"),
        }
    }

    /// A file with all keys. `values` replaces the values of the description; keys are written as
    /// `listen` or `limits.jobs`, values as in TOML.
    pub(crate) fn file(self, head: &str, values: &[(&str, String)]) -> String {
        format!("{head}\n{}", reference::fill(self.reference(), values))
    }

    /// Checks that a process of this role can read the text. Variables must have been replaced.
    fn parse(self, path: &Path, text: &str) -> Result<(), ConfigError> {
        let none = |_: &str| None;
        match self {
            Self::Coordinator => {
                config::parse::<outrider_coordinator::Config>(path, text, none).map(drop)
            }
            Self::Storage => config::parse::<outrider_storage::Config>(path, text, none).map(drop),
            Self::Node => config::parse::<outrider_node::Config>(path, text, none).map(drop),
        }
    }

    /// The role that a file belongs to, judged by its name or else by its keys.
    pub(crate) fn of_file(path: &Path, text: &str) -> Self {
        let name = path.file_stem().map(|stem| stem.to_string_lossy().to_lowercase());
        let named = |role: &Self| name.as_deref().is_some_and(|name| name.contains(role.as_str()));
        let has = |key: &str| text.lines().any(|line| line.trim_start().starts_with(key));
        if let Some(role) = Self::ALL.into_iter().find(named) {
            role
        } else if has("kek_file") || has("members") {
            Self::Coordinator
        } else if has("scratch_dir") || has("realm") {
            Self::Node
        } else {
            Self::Storage
        }
    }
}

/// Data folder of the packages' services.
const SERVICE_DATA: &str = "/var/lib/outrider";

/// Loads the configuration as the installed service does. The service's systemd unit sets its data
/// folder, which a command that an administrator runs would otherwise look for beside the file.
pub(crate) fn load_as_service<T: DeserializeOwned>(role: Role, path: &Path) -> Result<T, Failure> {
    let folder = config::folder_of(path);
    let variable = |name: &str| {
        let of_unit = || set_by_unit(role, path, name);
        std::env::var(name).ok().or_else(of_unit).or_else(|| config::variable(&folder, name))
    };
    let parsed = text::read(path).ok().and_then(|text| config::parse(path, &text, variable).ok());
    // If the file cannot be read, `load` reports all its faults.
    parsed.map_or_else(|| load(role, path), Ok)
}

/// The value that the packages' systemd unit gives to a variable of its configuration file.
fn set_by_unit(role: Role, path: &Path, name: &str) -> Option<String> {
    let is_packaged = std::path::absolute(path).ok()? == role.packaged();
    (is_packaged && name == "OUTRIDER_DATA_DIR")
        .then(|| format!("{SERVICE_DATA}/{}", role.as_str()))
}

/// Loads the configuration of a process. If it cannot be used, the failure lists all faults of the file.
pub(crate) fn load<T: DeserializeOwned>(role: Role, path: &Path) -> Result<T, Failure> {
    match config::load(path) {
        Ok(config) => Ok(config),
        Err(error @ ConfigError::Read { .. }) => Err(Failure::from(error).hint(format!(
            "`outrider config example {}` prints a file to start from.",
            role.as_str()
        ))),
        Err(first) => {
            let text = text::read(path)?;
            let faults = examine(role, path, &text);
            Err(failure(role, path, &faults).unwrap_or_else(|| first.into()))
        }
    }
}

/// All faults as one failure.
fn failure(role: Role, path: &Path, faults: &[Fault]) -> Option<Failure> {
    let (first, more) = faults.split_first()?;
    let mut lines = vec![first.located(path)];
    lines.extend(more.iter().map(|fault| fault.located(path)));
    Some(Failure::new(lines.join("\nerror: ")).hint(format!(
        "`outrider config show {}` explains each key; `outrider config check FILE` checks a file without starting anything.",
        role.as_str()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_services_of_a_package_use_the_same_data_folder() {
        for role in Role::ALL {
            let unit = format!("packaging/systemd/outrider-{}.service", role.as_str());
            let unit = Path::new(env!("CARGO_MANIFEST_DIR")).join(unit);
            let unit = std::fs::read_to_string(unit).expect("the unit");
            let file = role.packaged();
            let data = set_by_unit(role, &file, "OUTRIDER_DATA_DIR").expect("a folder");
            assert!(unit.contains(&format!("\nEnvironment=OUTRIDER_DATA_DIR={data}\n")), "{unit}");
            assert!(unit.contains(&format!("--config {}", file.display())), "{unit}");
            let elsewhere = Path::new("/srv").join(role.file_name());
            assert_eq!(set_by_unit(role, &elsewhere, "OUTRIDER_DATA_DIR"), None);
        }
    }
}
