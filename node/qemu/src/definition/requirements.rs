//! The files and bridges of its host that a command line needs. Pure.

use std::path::PathBuf;

use outrider_hypervisor::requirements::BootFile;

use super::options::{Options, last};
use super::{VmDefinition, bare, images, replace_path};

/// The role of the firmware's variables.
pub(crate) const NVRAM: &str = "nvram";
/// Options whose value is a boot file, with its role.
const BOOT_OPTIONS: [(&str, &str); 4] =
    [("-kernel", "kernel"), ("-initrd", "initrd"), ("-dtb", "dtb"), ("-bios", "firmware")];

/// A path that must exist for QEMU to start.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequiredPath {
    pub(crate) kind: &'static str,
    pub(crate) path: PathBuf,
}

impl VmDefinition {
    /// The files that the VM boots from, each with its spelling on the command line.
    pub(crate) fn boot_files(&self) -> Vec<(BootFile, String)> {
        let of_option = |(option, role): (&str, &'static str)| {
            let (_, value) = self.options().rfind(|(found, _)| *found == option)?;
            // QEMU looks for a plain name in its own folders.
            (option != "-bios" || value.contains('/')).then(|| (role, value.to_owned()))
        };
        let variables = images::firmware_variables(&self.argv).map(|file| (NVRAM, file));
        let all = BOOT_OPTIONS.into_iter().filter_map(of_option).chain(variables);
        all.map(|(role, name)| (BootFile { role, path: self.cwd.join(&name) }, name)).collect()
    }

    /// What the VM needs besides its boot files and the disks that are backed up.
    pub(crate) fn required_paths(&self) -> Vec<RequiredPath> {
        let program = self.argv.first().filter(|program| program.starts_with('/'));
        let mut found: Vec<_> =
            program.map(|program| ("emulator", program.clone())).into_iter().collect();
        for (option, value) in self.options() {
            let options = Options::parse(value);
            let kind = options.get("qom-type").or(value.split(',').next()).unwrap_or_default();
            let mut add =
                |kind, path: Option<&str>| found.extend(path.map(|path| (kind, path.to_owned())));
            match option {
                "-cdrom" => add("medium", Some(value)),
                "-drive" if options.get("media") == Some("cdrom") => {
                    add("medium", options.get("file"));
                }
                "-drive" | "-blockdev" => {
                    for (key, path) in &options.pairs {
                        add(
                            "image",
                            path.as_str().filter(|_| {
                                last(key) == "filename" || key == "file" && option == "-drive"
                            }),
                        );
                    }
                }
                "-object" if kind == "secret" => add("secret", options.get("file")),
                "-fsdev" | "-virtfs" => add("shared folder", options.get("path")),
                "-netdev" | "-nic" => add(
                    "bridge",
                    options.get("br").map(|name| format!("/sys/class/net/{name}")).as_deref(),
                ),
                _ => {}
            }
        }
        let mut own: Vec<PathBuf> =
            self.boot_files().into_iter().map(|(file, _)| file.path).collect();
        own.extend(self.disks.iter().map(|disk| self.cwd.join(&disk.path)));
        // A colon before any slash names a protocol.
        found.retain(|(_, path)| {
            !path.is_empty() && !path.split('/').next().is_some_and(|first| first.contains(':'))
        });
        let found =
            found.into_iter().map(|(kind, path)| RequiredPath { kind, path: self.cwd.join(path) });
        found.filter(|required| !own.contains(&required.path)).collect()
    }

    /// Whether a separate process holds the state of a TPM.
    pub(crate) fn has_emulated_tpm(&self) -> bool {
        self.options().any(|(option, value)| option == "-tpmdev" && value.contains("emulator"))
    }

    pub(crate) fn replace_boot_file(&mut self, old: &str, new: &str) {
        for at in 1..self.argv.len() {
            let (option, value) = (bare(&self.argv[at - 1]), &self.argv[at]);
            let is_path =
                option == "-pflash" || BOOT_OPTIONS.iter().any(|(boot, _)| *boot == option);
            self.argv[at] = match option {
                "-drive" | "-blockdev" => replace_path(value, old, new),
                _ if is_path && value == old => new.to_owned(),
                _ => continue,
            };
        }
    }

    /// Empties the drives that hold this medium.
    pub(crate) fn eject(&mut self, medium: &RequiredPath) {
        for at in 1..self.argv.len() {
            let mut options = Options::parse(&self.argv[at]);
            let is_it = |file: &str| self.cwd.join(file) == medium.path;
            self.argv[at] = match bare(&self.argv[at - 1]) {
                "-cdrom" if is_it(&self.argv[at]) => "index=2,media=cdrom".into(),
                "-drive" if options.get("file").is_some_and(is_it) => {
                    options.pairs.retain(|(key, _)| {
                        matches!(key.as_str(), "id" | "if" | "bus" | "unit" | "index" | "media")
                    });
                    options.text()
                }
                _ => continue,
            };
            self.argv[at - 1] = "-drive".into();
        }
    }

    fn options(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> {
        self.argv.windows(2).map(|pair| (bare(&pair[0]), pair[1].as_str()))
    }
}
