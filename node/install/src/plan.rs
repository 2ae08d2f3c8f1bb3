//! The steps of an installation, as data. Each step can be repeated and undone.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::paths::InstallPaths;

/// One change to a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InstallStep {
    /// A folder. A private one is accessible only to the system and its administrators.
    Folder { path: PathBuf, private: bool },
    /// A copy of the program.
    Program { from: PathBuf, to: PathBuf },
    /// The configuration file; an existing one is kept.
    Config { path: PathBuf, content: String },
    /// The source that gives the Windows event log the texts of Outrider's events.
    EventSource,
    /// A TCP port that the firewall opens for the program; `None`: every port that it listens on.
    Firewall { port: Option<u16>, program: PathBuf },
    /// The service. It starts with the machine, and restarts after a failure.
    Service { program: PathBuf, config: PathBuf },
}

impl InstallStep {
    /// Describes the step for the operator, also for `--dry-run`.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Folder { path, private: true } => {
                format!("folder {}, for the system and administrators only", path.display())
            }
            Self::Folder { path, private: false } => format!("folder {}", path.display()),
            Self::Program { from, to } => {
                format!("program {} (from {})", to.display(), from.display())
            }
            Self::Config { path, .. } => format!("configuration {}", path.display()),
            Self::EventSource => "event log source Outrider".to_owned(),
            Self::Firewall { port: Some(port), .. } => format!("firewall rule for TCP port {port}"),
            Self::Firewall { port: None, program } => {
                format!("firewall rule for {}", program.display())
            }
            Self::Service { program, config } => {
                format!("service: {} with {}", program.display(), config.display())
            }
        }
    }
}

/// What to install.
#[derive(Debug, Clone)]
pub(crate) struct Installation {
    /// The program that is running now.
    pub(crate) program: PathBuf,
    /// Text of the configuration.
    pub(crate) config: String,
    /// Address of the metrics endpoint. If other machines may reach it, it needs a firewall rule.
    pub(crate) metrics: Option<SocketAddr>,
    pub(crate) windows: bool,
}

/// The folders. They come first, because access must be restricted before secrets are written into
/// them.
pub(crate) fn folders(paths: &InstallPaths) -> Vec<InstallStep> {
    let private = |path: &PathBuf| InstallStep::Folder { path: path.clone(), private: true };
    vec![
        InstallStep::Folder { path: paths.program_dir.clone(), private: false },
        private(&paths.config_dir),
        private(&paths.state),
        private(&paths.identity),
        private(&paths.records),
        private(&paths.scratch),
    ]
}

/// The remaining steps, for a machine that has an identity.
pub(crate) fn steps(paths: &InstallPaths, installation: &Installation) -> Vec<InstallStep> {
    let mut steps = vec![
        InstallStep::Program { from: installation.program.clone(), to: paths.program.clone() },
        InstallStep::Config { path: paths.config.clone(), content: installation.config.clone() },
    ];
    if installation.windows {
        steps.push(InstallStep::EventSource);
        let reachable = installation.metrics.filter(|at| !at.ip().is_loopback() && at.port() != 0);
        if let Some(at) = reachable {
            steps.push(InstallStep::Firewall {
                port: Some(at.port()),
                program: paths.program.clone(),
            });
        }
    }
    steps.push(InstallStep::Service {
        program: paths.program.clone(),
        config: paths.config.clone(),
    });
    steps
}

/// The folders of another role than the agent.
pub(crate) fn server_folders(paths: &InstallPaths) -> [InstallStep; 3] {
    [(&paths.program_dir, false), (&paths.config_dir, true), (&paths.state, true)]
        .map(|(path, private)| InstallStep::Folder { path: path.clone(), private })
}

/// The remaining steps of such a role. Its ports may change with its configuration, so the firewall
/// admits the program.
pub(crate) fn server_steps(paths: &InstallPaths, program: PathBuf) -> Vec<InstallStep> {
    vec![
        InstallStep::Program { from: program, to: paths.program.clone() },
        InstallStep::EventSource,
        InstallStep::Firewall { port: None, program: paths.program.clone() },
        InstallStep::Service { program: paths.program.clone(), config: paths.config.clone() },
    ]
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn installation(metrics: Option<&str>, windows: bool) -> Installation {
        Installation {
            program: "/tmp/outrider".into(),
            config: String::new(),
            metrics: metrics.map(|m| m.parse().expect("an address")),
            windows,
        }
    }

    #[test]
    fn nothing_secret_is_written_before_its_folder_is_closed() {
        let paths = InstallPaths::windows(Path::new("P"), Path::new("D"));
        let folders = folders(&paths);
        for path in [&paths.identity, &paths.state, &paths.records, &paths.scratch] {
            let private = InstallStep::Folder { path: path.clone(), private: true };
            assert!(folders.contains(&private), "{}", path.display());
        }
        // Outer folders first: an inner folder inherits their permissions.
        for pair in folders.windows(2) {
            if let [InstallStep::Folder { path: a, .. }, InstallStep::Folder { path: b, .. }] = pair
            {
                assert!(!a.starts_with(b), "{} comes after {}", a.display(), b.display());
            }
        }
    }

    #[test]
    fn the_firewall_is_opened_only_for_what_others_can_reach() {
        let paths = InstallPaths::windows(Path::new("P"), Path::new("D"));
        let opens = |metrics| {
            let steps = steps(&paths, &installation(metrics, true));
            steps.iter().any(|s| matches!(s, InstallStep::Firewall { .. }))
        };
        assert!(!opens(None));
        assert!(!opens(Some("127.0.0.1:9803")));
        assert!(!opens(Some("[::1]:9803")));
        assert!(opens(Some("0.0.0.0:9803")));
    }

    #[test]
    fn the_service_comes_last_and_only_windows_has_an_event_source() {
        for windows in [true, false] {
            let paths = InstallPaths::linux(Path::new("/"));
            let steps = steps(&paths, &installation(None, windows));
            assert!(matches!(steps.last(), Some(InstallStep::Service { .. })));
            assert_eq!(steps.contains(&InstallStep::EventSource), windows);
        }
    }
}
