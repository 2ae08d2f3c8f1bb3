//! How a command finds the fabric: through options, environment variables, or a file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use outrider_api::ReadPurpose;
use outrider_client::Operator;
use outrider_process::config;
use outrider_process::identity::Identity;
use outrider_terminal::CommandError;
use serde::Deserialize;

use crate::wait::announce_outage;

/// Where the coordinators are and who we are.
#[derive(Debug, Clone, Args)]
pub struct Connection {
    /// Addresses of the coordinators, ip:port
    #[arg(
        long,
        env = "OUTRIDER_COORDINATORS",
        value_delimiter = ',',
        global = true,
        value_name = "A,B,C"
    )]
    coordinators: Vec<String>,
    /// Folder of an operator's identity (ca.pem, cert.pem, key.pem, sign.pk8)
    #[arg(long, env = "OUTRIDER_IDENTITY", global = true, value_name = "DIR")]
    identity: Option<PathBuf>,
    /// A file with `coordinators` and `identity`
    #[arg(long, env = "OUTRIDER_CONFIG", global = true, value_name = "FILE")]
    operator_config: Option<PathBuf>,
    /// Timeout for reaching the leading coordinator
    #[arg(
        long,
        default_value = "15s",
        value_parser = outrider_terminal::duration,
        global = true,
        value_name = "TIME"
    )]
    connect_timeout: Duration,
    #[arg(skip)]
    read_purpose: Option<ReadPurpose>,
}

/// Reads the operator's file. Its relative paths begin in its folder, or where the command runs.
fn read(path: &Path) -> Result<OperatorFile, CommandError> {
    let mut file: OperatorFile = config::load(path)?;
    let beside = file.identity.as_ref().map(|identity| config::folder_of(path).join(identity));
    if beside.as_ref().is_some_and(|beside| beside.is_dir()) {
        file.identity = beside;
    }
    Ok(file)
}

/// The operator's file; its default path is `~/.config/outrider/operator.toml`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct OperatorFile {
    #[serde(default)]
    coordinators: Vec<String>,
    identity: Option<PathBuf>,
}

/// Options of [`Connection`].
const SHARED: [&str; 4] =
    ["--coordinators", "--identity", "--operator-config", "--connect-timeout"];

/// Moves the shared options behind the command, so that they may also come before it, as `--identity`
/// does in `--identity DIR vm list`.
pub fn shared_last(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments = arguments.into_iter().peekable();
    let mut line: Vec<OsString> = arguments.next().into_iter().collect();
    let mut shared = Vec::new();
    let is_option = |argument: &OsString| argument.to_string_lossy().starts_with("--");
    while let Some(argument) = arguments.next_if(is_option) {
        let text = argument.to_string_lossy().into_owned();
        let (name, has_value) =
            text.split_once('=').map_or((&*text, false), |(name, _)| (name, true));
        if !SHARED.contains(&name) {
            line.push(argument);
            continue;
        }
        shared.push(argument);
        if !has_value {
            shared.extend(arguments.next());
        }
    }
    let (command, literal) = {
        let mut rest: Vec<OsString> = arguments.collect();
        let end = rest.iter().position(|argument| argument == "--").unwrap_or(rest.len());
        let literal = rest.split_off(end);
        (rest, literal)
    };
    line.extend(command.into_iter().chain(shared).chain(literal));
    line
}

impl Connection {
    /// By an operator's file alone, whatever the environment names.
    pub fn of_file(file: PathBuf, connect_timeout: Duration) -> Self {
        Self {
            coordinators: Vec::new(),
            identity: None,
            operator_config: Some(file),
            connect_timeout,
            read_purpose: None,
        }
    }

    /// For a command that reads recovery points. The audit log gets one entry for all of them.
    #[must_use]
    pub fn reading(&self, purpose: ReadPurpose) -> Self {
        Self { read_purpose: Some(purpose.once()), ..self.clone() }
    }

    /// Loads the identity and creates the client. Nothing is sent yet.
    pub fn open(&self) -> Result<Operator, CommandError> {
        let file = self.file()?;
        let members = if self.coordinators.is_empty() {
            file.coordinators
        } else {
            self.coordinators.clone()
        };
        let identity = self.identity.clone().or(file.identity);
        let (false, Some(identity)) = (members.is_empty(), identity) else {
            return Err(CommandError::usage("no fabric to talk to").hint(
                "Set OUTRIDER_CONFIG to your operator.toml, or copy that file to \
                 ~/.config/outrider/operator.toml. Without the file, give --coordinators A,B,C \
                 and --identity DIR, or set OUTRIDER_COORDINATORS and OUTRIDER_IDENTITY. \
                 `outrider demo --keep` makes a fabric to try.",
            ));
        };
        let identity = Identity::load(&identity)?;
        let mut operator = Operator::new(members, Arc::new(identity), self.connect_timeout);
        if let Some(purpose) = &self.read_purpose {
            operator = operator.reading(purpose.clone());
        }
        Ok(operator.remembering().reporting_outages(announce_outage))
    }

    fn file(&self) -> Result<OperatorFile, CommandError> {
        if let Some(path) = &self.operator_config {
            return read(path);
        }
        let default = std::env::var_os("XDG_CONFIG_HOME")
            .map(PathBuf::from)
            .or_else(|| std::env::var_os("HOME").map(|home| Path::new(&home).join(".config")))
            .map(|folder| folder.join("outrider").join("operator.toml"));
        match default {
            Some(path) if path.is_file() => read(&path),
            _ => Ok(OperatorFile::default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_options_may_precede_the_command() {
        let moved = |line: &str| {
            let line = shared_last(line.split(' ').map(OsString::from));
            line.iter()
                .map(|part| part.to_string_lossy().into_owned())
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            moved("outrider --json --identity me --coordinators=a:1 vm list --name x -- --y"),
            "outrider --json vm list --name x --identity me --coordinators=a:1 -- --y"
        );
        assert_eq!(
            moved("outrider --connect-timeout 3s vm list"),
            "outrider vm list --connect-timeout 3s"
        );
        for same in ["outrider vm list --identity me", "outrider --version", "outrider"] {
            assert_eq!(moved(same), same);
        }
    }

    #[test]
    fn a_relative_identity_begins_in_the_folder_of_its_file() {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(dir.path().join("me")).expect("made");
        let file = dir.path().join("operator.toml");
        std::fs::write(&file, "identity = \"me\"").expect("written");
        let read = read(&file).expect("read");
        assert_eq!(read.identity, Some(dir.path().join("me")));
        std::fs::write(&file, "identity = \"other\"").expect("written");
        assert_eq!(super::read(&file).expect("read").identity, Some("other".into()));
    }
}
