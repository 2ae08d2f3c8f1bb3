//! Paths of an installed agent.

use std::path::{Path, PathBuf};

use outrider_node::stream::DEFAULT_SOCKET;

use crate::ServerRole;

/// Paths of an installed agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InstallPaths {
    /// Folder of the program; only Outrider uses it.
    pub(crate) program_dir: PathBuf,
    /// The program.
    pub(crate) program: PathBuf,
    /// Folder of the configuration; may also hold files of other roles.
    pub(crate) config_dir: PathBuf,
    /// The agent's configuration.
    pub(crate) config: PathBuf,
    /// Folder of the agent's state; only Outrider uses it.
    pub(crate) state: PathBuf,
    /// Certificate and keys.
    pub(crate) identity: PathBuf,
    /// `state_dir`. It stays with the identity.
    pub(crate) records: PathBuf,
    /// Temporary files of restores.
    pub(crate) scratch: PathBuf,
    /// File in which the agent reports its status.
    pub(crate) status: PathBuf,
    /// Where local programs reach the agent.
    pub(crate) socket: PathBuf,
    /// The log file. `None` means standard error, which systemd records.
    pub(crate) log: Option<PathBuf>,
}

impl InstallPaths {
    /// Paths below `root` according to the Linux file system hierarchy.
    #[cfg_attr(windows, allow(dead_code))]
    pub(crate) fn linux(root: &Path) -> Self {
        let program_dir = root.join("usr/local/lib/outrider-node");
        let config_dir = root.join("etc/outrider");
        let state = root.join("var/lib/outrider-node");
        Self {
            program: program_dir.join("outrider"),
            program_dir,
            config: config_dir.join("node.toml"),
            config_dir,
            identity: state.join("identity"),
            records: state.join("state"),
            scratch: state.join("scratch"),
            status: state.join("status.json"),
            socket: root.join(DEFAULT_SOCKET.trim_start_matches('/')),
            log: None,
            state,
        }
    }

    /// Paths below `%ProgramFiles%` and `%ProgramData%`, as is usual on Windows.
    #[cfg_attr(not(windows), allow(dead_code))]
    pub(crate) fn windows(program_files: &Path, program_data: &Path) -> Self {
        let program_dir = program_files.join("Outrider");
        let config_dir = program_data.join("Outrider");
        let state = config_dir.join("Node");
        Self {
            program: program_dir.join("outrider.exe"),
            program_dir,
            config: config_dir.join("node.toml"),
            config_dir,
            identity: state.join("identity"),
            records: state.join("state"),
            scratch: state.join("scratch"),
            status: state.join("status.json"),
            socket: DEFAULT_SOCKET.into(),
            log: Some(state.join("node.log")),
            state,
        }
    }

    /// The paths of another role, beside those of the agent on Windows.
    #[cfg_attr(not(windows), allow(dead_code))]
    pub(crate) fn of_server(self, role: ServerRole) -> Self {
        let name = role.as_str();
        let (program_dir, state) = (self.program_dir.join(name), self.config_dir.join(name));
        Self {
            program: program_dir.join("outrider.exe"),
            program_dir,
            config: match role {
                ServerRole::Coordinator | ServerRole::Storage => state.join(format!("{name}.toml")),
                ServerRole::Up => state.clone(),
            },
            log: Some(state.join(format!("{name}.log"))),
            status: state.join("status.json"),
            state,
            ..self
        }
    }
}
