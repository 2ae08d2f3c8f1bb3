//! The steps of an installation, as data. Each step can be repeated and undone.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::places::Places;

/// One change to a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// A folder. A private one is accessible only to the system and its administrators.
    Folder { path: PathBuf, private: bool },
    /// A copy of the program.
    Program { from: PathBuf, to: PathBuf },
    /// The configuration file; an existing one is kept.
    Config { path: PathBuf, content: String },
    /// The source that gives the Windows event log the texts of Outrider's events.
    EventSource,
    /// A port that the firewall opens for the program.
    Firewall { port: u16, program: PathBuf },
    /// The service. It starts with the machine, and restarts after a failure.
    Service { program: PathBuf, config: PathBuf },
}

impl Step {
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
            Self::Firewall { port, .. } => format!("firewall rule for TCP port {port}"),
            Self::Service { program, config } => {
                format!("service: {} node --config {}", program.display(), config.display())
            }
        }
    }
}

/// What to install.
#[derive(Debug, Clone)]
pub(crate) struct Wanted {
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
pub(crate) fn folders(places: &Places) -> Vec<Step> {
    let private = |path: &PathBuf| Step::Folder { path: path.clone(), private: true };
    vec![
        Step::Folder { path: places.program_dir.clone(), private: false },
        private(&places.config_dir),
        private(&places.state),
        private(&places.identity),
        private(&places.scratch),
    ]
}

/// The remaining steps, for a machine that has an identity.
pub(crate) fn steps(places: &Places, wanted: &Wanted) -> Vec<Step> {
    let mut steps = vec![
        Step::Program { from: wanted.program.clone(), to: places.program.clone() },
        Step::Config { path: places.config.clone(), content: wanted.config.clone() },
    ];
    if wanted.windows {
        steps.push(Step::EventSource);
        let reachable = wanted.metrics.filter(|at| !at.ip().is_loopback() && at.port() != 0);
        if let Some(at) = reachable {
            steps.push(Step::Firewall { port: at.port(), program: places.program.clone() });
        }
    }
    steps.push(Step::Service { program: places.program.clone(), config: places.config.clone() });
    steps
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn wanted(metrics: Option<&str>, windows: bool) -> Wanted {
        Wanted {
            program: "/tmp/outrider".into(),
            config: String::new(),
            metrics: metrics.map(|m| m.parse().expect("an address")),
            windows,
        }
    }

    #[test]
    fn nothing_secret_is_written_before_its_folder_is_closed() {
        let places = Places::windows(Path::new("P"), Path::new("D"));
        let folders = folders(&places);
        for path in [&places.identity, &places.state, &places.scratch] {
            let private = Step::Folder { path: path.clone(), private: true };
            assert!(folders.contains(&private), "{}", path.display());
        }
        // Outer folders first: an inner folder inherits their permissions.
        for pair in folders.windows(2) {
            if let [Step::Folder { path: a, .. }, Step::Folder { path: b, .. }] = pair {
                assert!(!a.starts_with(b), "{} comes after {}", a.display(), b.display());
            }
        }
    }

    #[test]
    fn the_firewall_is_opened_only_for_what_others_can_reach() {
        let places = Places::windows(Path::new("P"), Path::new("D"));
        let opens = |metrics| {
            let steps = steps(&places, &wanted(metrics, true));
            steps.iter().any(|s| matches!(s, Step::Firewall { .. }))
        };
        assert!(!opens(None));
        assert!(!opens(Some("127.0.0.1:9803")));
        assert!(!opens(Some("[::1]:9803")));
        assert!(opens(Some("0.0.0.0:9803")));
    }

    #[test]
    fn the_service_comes_last_and_only_windows_has_an_event_source() {
        for windows in [true, false] {
            let places = Places::linux(Path::new("/"));
            let steps = steps(&places, &wanted(None, windows));
            assert!(matches!(steps.last(), Some(Step::Service { .. })));
            assert_eq!(steps.contains(&Step::EventSource), windows);
        }
    }
}
