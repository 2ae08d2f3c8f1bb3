//! The definition of a VM: the command line of its QEMU. Recovery points store it as `vm.json`, and
//! a restore converts it to a new command line. Pure.

pub(crate) mod generation_id;
pub(crate) mod images;
pub(crate) mod isolation;
pub(crate) mod network;
pub(crate) mod options;
pub(crate) mod requirements;

use std::path::{Path, PathBuf};

use outrider_hypervisor::NewVm;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::definition::images::{ImagePlacement, RestoredImage};
use crate::definition::options::escaped;

/// Name of the file in recovery points.
pub(crate) const FILE: &str = outrider_hypervisor::QEMU_DEFINITION;
/// Format of the file.
pub(crate) const FORMAT: &str = "outrider-qemu-vm/1";

/// A VM as its QEMU process was started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmDefinition {
    pub(crate) format: String,
    pub(crate) name: String,
    pub(crate) uuid: Uuid,
    /// The command line, program first.
    pub(crate) argv: Vec<String>,
    /// Working directory, for relative paths.
    pub(crate) cwd: PathBuf,
    pub(crate) qmp: PathBuf,
    pub(crate) qga: PathBuf,
    pub(crate) disks: Vec<DefinedDisk>,
    /// Set on the definition of a VM that is about to be replaced: the VM is then recovered without
    /// changes. Never set in a recovery point.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) aside: bool,
}

/// A disk that was captured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DefinedDisk {
    pub(crate) slot: String,
    /// Path of the image in the command line.
    pub(crate) path: String,
    pub(crate) format: String,
    pub(crate) size: u64,
}

/// The properties of the restored VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RewriteRequest<'a> {
    pub(crate) name: &'a str,
    pub(crate) uuid: Uuid,
    /// Folder of the host's sockets.
    pub(crate) sockets: &'a Path,
    /// New files by slot.
    pub(crate) disks: &'a [(String, PathBuf)],
    /// Whether to disconnect its network adapters.
    pub(crate) disconnect: bool,
    /// Whether its adapters keep their addresses under a new UUID.
    pub(crate) keeps_addresses: bool,
    /// Folder of the restored VM.
    pub(crate) folder: &'a Path,
    /// Whether it replaces the original.
    pub(crate) in_place: bool,
}

impl<'a> RewriteRequest<'a> {
    pub(crate) fn new(new: &'a NewVm, original: &VmDefinition, sockets: &'a Path) -> Self {
        Self {
            name: &new.name,
            uuid: if new.keep_guid { original.uuid } else { Uuid::new_v4() },
            sockets,
            disks: &new.disks,
            disconnect: new.networks.disconnect,
            keeps_addresses: new.keeps_addresses(),
            folder: &new.folder,
            in_place: new.keep_guid && new.replaces.is_some_and(|old| old.0 == original.uuid),
        }
    }
}

/// The new definition of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RewriteResult {
    pub(crate) definition: VmDefinition,
    /// Files to copy for it, as (from, to).
    pub(crate) copies: Vec<(PathBuf, PathBuf)>,
    /// Differences from the original, one sentence each.
    pub(crate) notes: Vec<String>,
}

/// Converts a name so that it can be part of a socket's name.
pub(crate) fn safe(name: &str) -> String {
    let plain = |c: char| if c.is_alphanumeric() || "._-".contains(c) { c } else { '_' };
    let name: String = name.chars().map(plain).take(60).collect();
    let name = name.trim_start_matches('.').to_owned();
    if name.is_empty() { "vm".into() } else { name }
}

impl VmDefinition {
    /// Reads a definition.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, String> {
        let read: Self = serde_json::from_slice(text).map_err(|e| e.to_string())?;
        if read.format != FORMAT {
            return Err(format!("its format is {:?}; this agent knows {FORMAT:?}", read.format));
        }
        if read.argv.is_empty() {
            return Err(UNREADABLE.into());
        }
        Ok(read)
    }

    /// The same VM with other disks, sockets, name and UUID.
    ///
    /// # Errors
    /// A sentence that explains why only its disks can be restored, but not the VM.
    pub(crate) fn rewritten(&self, wanted: &RewriteRequest<'_>) -> Result<RewriteResult, String> {
        let original = match wanted.disconnect {
            true => network::disconnected(&self.argv),
            false => self.argv.clone(),
        };
        passable(&original)?;
        let mut disks = Vec::with_capacity(self.disks.len());
        for disk in &self.disks {
            let Some(new) = path_for(wanted.disks, &disk.slot) else { continue };
            let to = new.to_str().ok_or("a disk's new path is not UTF-8")?;
            let to_qcow2 = is_qcow2(new) && disk.format != "qcow2";
            disks.push(RestoredImage { slot: &disk.slot, from: &disk.path, to, to_qcow2 });
        }
        let (folder, in_place) = (wanted.folder, wanted.in_place);
        let place = ImagePlacement { cwd: &self.cwd, folder, in_place };
        let images = images::moved(&original, &disks, place)?;
        let mut argv = Vec::with_capacity(images.argv.len());
        let mut option = String::new();
        for argument in at_rest(&images.argv) {
            let new = match option.as_str() {
                "-uuid" => wanted.uuid.to_string(),
                option => self.argument(option, &argument, wanted),
            };
            argv.push(new);
            option = bare(&argument).to_owned();
        }
        if !argv.iter().any(|a| bare(a) == "-uuid") {
            argv.extend(["-uuid".to_owned(), wanted.uuid.to_string()]);
        }
        let file = safe(wanted.name);
        let definition = Self {
            format: FORMAT.into(),
            name: wanted.name.to_owned(),
            uuid: wanted.uuid,
            argv,
            cwd: self.cwd.clone(),
            qmp: wanted.sockets.join(format!("{file}.qmp")),
            qga: wanted.sockets.join(format!("{file}.qga")),
            disks: self
                .disks
                .iter()
                .map(|d| match path_for(wanted.disks, &d.slot) {
                    Some(path) => DefinedDisk {
                        path: path.to_string_lossy().into_owned(),
                        format: if is_qcow2(path) { "qcow2".into() } else { d.format.clone() },
                        ..d.clone()
                    },
                    None => d.clone(),
                })
                .collect(),
            aside: false,
        };
        Ok(RewriteResult { definition, copies: images.copies, notes: images.notes })
    }

    /// Why no VM can be defined from it, with any options.
    pub(crate) fn obstacle(&self) -> Option<String> {
        if self.argv.is_empty() {
            return Some(UNREADABLE.into());
        }
        let restored = |(at, disk): (usize, &DefinedDisk)| {
            (disk.slot.clone(), PathBuf::from(format!("/outrider/{at}")))
        };
        let disks: Vec<_> = self.disks.iter().enumerate().map(restored).collect();
        let wanted = RewriteRequest {
            name: &self.name,
            uuid: self.uuid,
            sockets: Path::new("/"),
            disks: &disks,
            disconnect: true,
            folder: Path::new("/"),
            in_place: false,
            keeps_addresses: false,
        };
        self.rewritten(&wanted).err()
    }

    /// Marks the definition so that this VM can be started again without changes.
    ///
    /// # Errors
    /// A sentence that explains why only the program that started the VM can start it again.
    pub(crate) fn for_recovery(self) -> Result<Self, String> {
        if self.argv.is_empty() {
            return Err(UNREADABLE.into());
        }
        passable(&self.argv)?;
        Ok(Self { argv: at_rest(&self.argv), aside: true, ..self })
    }

    /// Rewrites one argument; `option` is the option that precedes it.
    fn argument(&self, option: &str, argument: &str, wanted: &RewriteRequest<'_>) -> String {
        if option == "-name" {
            return renamed(argument, &escaped(wanted.name));
        }
        let mut out = argument.to_owned();
        let file = safe(wanted.name);
        for (old, new) in [(&self.qmp, "qmp"), (&self.qga, "qga")] {
            let new = wanted.sockets.join(format!("{file}.{new}"));
            out = replace_path(&out, &old.to_string_lossy(), &new.to_string_lossy());
        }
        if wanted.name != self.name && opens_output(option) {
            out = rename_files(&out, &safe(&self.name), &file);
        }
        if wanted.uuid != self.uuid {
            out = out.replace(&self.uuid.to_string(), &wanted.uuid.to_string());
            if !wanted.keeps_addresses && matches!(option, "-device" | "-nic" | "-net") {
                out = network::with_own_mac(&out, wanted.uuid);
            }
        }
        out
    }
}

/// Whether an option opens sockets and logs, and never images.
pub(crate) fn opens_output(option: &str) -> bool {
    matches!(
        option,
        "-chardev"
            | "-serial"
            | "-parallel"
            | "-monitor"
            | "-qmp"
            | "-vnc"
            | "-spice"
            | "-debugcon"
            | "-D"
    )
}

const UNREADABLE: &str = "it holds no command line: the agent could not read /proc/PID/cmdline of the VM's process. Run the \
                          agent as root or as the user of QEMU";

/// Fails if the command line uses file descriptors that only the program that started the VM could
/// pass.
pub(crate) fn passable(argv: &[String]) -> Result<(), String> {
    let inherited = |a: &&String| {
        a.contains("/dev/fdset/")
            || a.split([',', ' ']).any(|p| {
                let value = p.rsplit_once("fd=").map(|(_, v)| v);
                value.is_some_and(|v| !v.is_empty() && v.bytes().all(|b| b.is_ascii_digit()))
            })
    };
    match argv.iter().find(inherited) {
        Some(argument) => Err(format!(
            "another program, such as libvirt, started the VM and passed it open files ({argument}): export the disks with \
             `outrider export`, and define the VM in that program"
        )),
        None => Ok(()),
    }
}

/// Removes arguments that applied to one start only.
fn at_rest(argv: &[String]) -> Vec<String> {
    let mut kept = Vec::with_capacity(argv.len());
    let mut arguments = argv.iter();
    while let Some(argument) = arguments.next() {
        match bare(argument) {
            "-incoming" | "-pidfile" | "-loadvm" => drop(arguments.next()),
            "-daemonize" => {}
            _ => kept.push(argument.clone()),
        }
    }
    kept
}

/// The option with a single dash, as QEMU's documentation writes it.
pub(crate) fn bare(argument: &str) -> &str {
    if argument.starts_with("--") { &argument[1..] } else { argument }
}

fn is_qcow2(image: &Path) -> bool {
    image.extension().is_some_and(|extension| extension == "qcow2")
}

fn path_for<'a>(disks: &'a [(String, PathBuf)], slot: &str) -> Option<&'a PathBuf> {
    disks.iter().find(|(s, _)| s == slot).map(|(_, p)| p)
}

fn renamed(argument: &str, name: &str) -> String {
    let mut parts: Vec<String> = argument.split(',').map(str::to_owned).collect();
    match parts.iter().position(|p| p.starts_with("guest=")) {
        Some(at) => parts[at] = format!("guest={name}"),
        None => parts[0] = name.to_owned(),
    }
    parts.join(",")
}

/// Replaces a complete path in `key=value,...` or in JSON.
fn replace_path(text: &str, old: &str, new: &str) -> String {
    if old.is_empty() {
        return text.to_owned();
    }
    let json = text.trim_start().starts_with('{');
    let (old, new) = if json {
        let inner = |s: &str| {
            let quoted = crate::monitor::wire::to_json(s);
            quoted[1..quoted.len() - 1].to_owned()
        };
        (inner(old), inner(new))
    } else {
        (escaped(old), escaped(new))
    };
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(&old) {
        let before = rest[..at].chars().next_back().or_else(|| out.chars().next_back());
        let after = rest[at + old.len()..].chars().next();
        let begins = before.is_none_or(|c| "=\":,".contains(c));
        let ends = after.is_none_or(|c| "\",".contains(c));
        out.push_str(&rest[..at]);
        out.push_str(if begins && ends { &new } else { &old });
        rest = &rest[at + old.len()..];
    }
    out.push_str(rest);
    out
}

/// Renames files from `OLD.something` to `NEW.something`.
fn rename_files(text: &str, old: &str, new: &str) -> String {
    text.replace(&format!("/{old}."), &format!("/{new}."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definition(extra: &[&str]) -> VmDefinition {
        let mut argv: Vec<String> = [
            "/usr/bin/qemu-system-x86_64", "-name", "guest=web,debug-threads=on", "-uuid",
            "11111111-2222-3333-4444-555555555555",
            "-blockdev", "driver=file,node-name=f0,filename=/srv/web.qcow2",
            "-blockdev", r#"{"driver":"qcow2","node-name":"d0","backing":"base","file":{"driver":"file","filename":"/srv/web.qcow2"}}"#,
            "-device", "virtio-blk-pci,id=disk0,drive=d0",
            "-device", "virtio-net-pci,netdev=n0,mac=52:54:00:aa:bb:cc",
            "-chardev", "socket,id=q,path=/run/a/web.qmp,server=on,wait=off",
            "-chardev", "socket,id=s,path=/run/c/web.steer,server=on",
            "-incoming", "defer", "-daemonize", "-S",
        ]
        .map(str::to_owned)
        .to_vec();
        argv.extend(extra.iter().map(|s| (*s).to_owned()));
        VmDefinition {
            format: FORMAT.into(),
            name: "web".into(),
            uuid: Uuid::parse_str("11111111-2222-3333-4444-555555555555").expect("a uuid"),
            argv,
            cwd: "/".into(),
            qmp: "/run/a/web.qmp".into(),
            qga: "/run/a/web.qga".into(),
            disks: vec![DefinedDisk {
                slot: "disk0".into(),
                path: "/srv/web.qcow2".into(),
                format: "qcow2".into(),
                size: 1,
            }],
            aside: false,
        }
    }

    #[test]
    fn a_clone_has_its_own_disks_sockets_name_uuid_and_addresses_and_does_not_wait_for_a_migration()
    {
        let disks = [("disk0".to_owned(), PathBuf::from("/new/a,b.qcow2"))];
        let uuid = Uuid::from_u128(7);
        let wanted = RewriteRequest {
            name: "web copy",
            uuid,
            sockets: Path::new("/run/b"),
            disks: &disks,
            disconnect: false,
            folder: Path::new("/new"),
            in_place: false,
            keeps_addresses: false,
        };
        let made = definition(&[]).rewritten(&wanted).expect("rewritten").definition;
        let line = made.argv.join(" ");
        assert!(line.contains("guest=web copy,debug-threads=on"), "{line}");
        assert!(line.contains(r#""filename":"/new/a,b.qcow2""#), "{line}");
        assert!(!line.contains("/srv/web.qcow2"), "{line}");
        assert!(!line.contains("backing"), "{line}");
        assert!(
            line.contains("path=/run/b/web_copy.qmp") && line.contains("/run/c/web_copy.steer"),
            "{line}"
        );
        assert!(
            !line.contains("-incoming") && !line.contains("defer") && !line.contains("-daemonize"),
            "{line}"
        );
        assert!(line.contains(&uuid.to_string()) && !line.contains("11111111"), "{line}");
        assert!(!line.contains("aa:bb:cc") && line.contains("mac=52:54:00:"), "{line}");
        assert_eq!(made.disks[0].path, "/new/a,b.qcow2");
        let text = serde_json::to_vec(&made).expect("written");
        assert_eq!(VmDefinition::parse(&text), Ok(made));
    }

    #[test]
    fn a_successor_keeps_its_addresses_under_a_new_uuid() {
        let adapter = "virtio-net-pci,mac=52:54:00:aa:bb:cc";
        let original = definition(&["-device", adapter]);

        for is_successor in [false, true] {
            let new = NewVm { name: "web".into(), is_successor, ..NewVm::default() };
            let wanted = RewriteRequest::new(&new, &original, Path::new("/"));
            let made = original.rewritten(&wanted).expect("made").definition;

            assert_ne!(made.uuid, original.uuid);
            assert_eq!(made.argv.contains(&adapter.to_owned()), is_successor);
        }
    }

    #[test]
    fn files_passed_by_a_starter_cannot_be_passed_again() {
        let wanted = RewriteRequest {
            name: "web",
            uuid: Uuid::nil(),
            sockets: Path::new("/"),
            disks: &[],
            disconnect: false,
            folder: Path::new("/new"),
            in_place: false,
            keeps_addresses: false,
        };
        for argument in ["tap,fd=27,id=n0", "tap,fd=27", "driver=file,filename=/dev/fdset/3"] {
            let refused =
                definition(&["-netdev", argument]).rewritten(&wanted).expect_err("refused");
            assert!(refused.contains("libvirt"), "{refused}");
        }
        // A connection of an adapter that cannot be recreated does not matter if adapters are
        // disconnected.
        let alone = RewriteRequest { disconnect: true, ..wanted };
        let made = definition(&["-netdev", "tap,fd=27,id=n0"]).rewritten(&alone).expect("made");
        let made = made.definition;
        assert!(made.argv.contains(&"hubport,hubid=1000,id=n0".to_owned()), "{:?}", made.argv);
        assert!(VmDefinition::parse(b"{}").is_err());
    }

    #[test]
    fn what_no_vm_can_be_made_of_is_known_when_it_is_backed_up() {
        assert_eq!(definition(&[]).obstacle(), None);
        let of_libvirt = definition(&["-chardev", "socket,fd=3"]).obstacle();
        assert!(of_libvirt.is_some_and(|why| why.contains("libvirt")));
        let unread = VmDefinition { argv: Vec::new(), ..definition(&[]) };
        let why = unread.obstacle().expect("nothing to start");
        assert!(why.contains("/proc/PID/cmdline"), "{why}");
        let mut moved = definition(&[]);
        moved.disks[0].path = "/srv/snapshot.qcow2".into();
        let why = moved.obstacle().expect("it has another image");
        assert!(why.contains("disk0") && why.contains("/srv/snapshot.qcow2"), "{why}");
    }

    #[test]
    fn a_vm_that_is_set_aside_is_itself_and_waits_for_no_migration() {
        let aside = definition(&[]).for_recovery().expect("readable");
        let line = aside.argv.join(" ");
        assert!(line.contains("/srv/web.qcow2") && line.contains("11111111"), "{line}");
        assert!(!line.contains("-incoming") && !line.contains("-daemonize"), "{line}");
        let text = serde_json::to_vec(&aside).expect("written");
        assert_eq!(VmDefinition::parse(&text), Ok(aside));
        assert!(definition(&["-netdev", "tap,fd=27"]).for_recovery().is_err());
    }
}
