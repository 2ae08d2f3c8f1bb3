//! The command line that installs an agent on a machine, as an operator types it.

use std::path::Path;

use crate::fabric::Fabric;

/// The command line for one host whose hypervisor is the fabric's simulated cluster.
pub struct InstallLine {
    name: String,
    token: String,
    settings: String,
    quiet: bool,
}

impl InstallLine {
    /// Creates a join token and a settings file.
    ///
    /// # Panics
    /// If no token can be created, or the file cannot be written.
    pub async fn of(fabric: &mut Fabric, name: &str) -> Self {
        let made = fabric.operator.cli(&["fabric", "token", "create", "--role", "node", "--json"]);
        let token = made.json()["join"].as_str().expect("a token").to_owned();
        let settings = fabric.dir().join("settings.toml");
        let lab = fabric.lab_process.ready().await.addresses["lab"];
        std::fs::write(&settings, format!("[lab]\naddress = \"{lab}\"\n")).expect("written");
        let settings = settings.to_str().expect("Unicode").to_owned();
        Self { name: name.to_owned(), token, settings, quiet: false }
    }

    /// Adds `--quiet`.
    #[must_use]
    pub fn quiet(mut self) -> Self {
        self.quiet = true;
        self
    }

    /// Changes the path of the settings file, for a machine that sees this machine's files under
    /// other paths.
    #[must_use]
    pub fn seen_as(mut self, path: impl FnOnce(&Path) -> String) -> Self {
        self.settings = path(Path::new(&self.settings));
        self
    }

    /// The arguments that follow `outrider node`.
    #[must_use]
    pub fn arguments(&self) -> Vec<&str> {
        let mut line = self.again();
        line.extend(["--join", &self.token, "--name", &self.name, "--realm", "cluster"]);
        line.extend(self.quiet.then_some("--quiet"));
        line
    }

    /// The same as properties of the MSI.
    #[must_use]
    pub fn msi_properties(&self) -> Vec<String> {
        let Self { name, token, settings, .. } = self;
        let properties = [
            ("JOIN_TOKEN", &**token),
            ("HOST_NAME", name),
            ("REALM", "cluster"),
            ("HYPERVISOR", "lab"),
            ("SETTINGS", settings),
        ];
        properties.map(|(name, value)| format!("{name}={value}")).into()
    }

    /// The arguments for a repeated installation, which needs no token and no name.
    #[must_use]
    pub fn again(&self) -> Vec<&str> {
        vec!["install", "--hypervisor", "lab", "--settings", &self.settings]
    }
}
