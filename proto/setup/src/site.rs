//! The fabric of one machine, for `outrider up`: created at the first start, and reused later.
//!
//! ```text
//! DIR/fabric               a fabric's folder, as `outrider fabric init` makes it; its members keep their data there, too
//! DIR/fabric/site.toml     which of its members run on this machine
//! DIR/vms                  monitor sockets of QEMU VMs
//! DIR/images               disks of restored VMs
//! ```

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use outrider_process::config;
use outrider_process::fs::{self, DirLock};
use outrider_process::identity::Role;
use serde::Deserialize;

use super::Fabric;
use super::files::{Own, Places};
use super::member::Member;
use super::rollback::Rollback;
use crate::config::quoted;
use crate::report::Failure;

/// Name of the operator that is created with the fabric.
const OPERATOR: &str = "admin";
/// Validity of the first certificates. Members renew them automatically.
const VALID: Duration = Duration::from_secs(365 * 24 * 3600);
const FILE: &str = "site.toml";
/// A first start that fails later than this keeps its fabric, which may be in use by then.
const ROLLBACK_PERIOD: Duration = Duration::from_secs(30);

/// Options for creating the fabric.
#[derive(Debug)]
pub(crate) struct Wanted<'a> {
    pub(crate) dir: &'a Path,
    /// Folders for backups. If empty, a folder below `dir` is used.
    pub(crate) storage: &'a [PathBuf],
    /// Name of this host, as its hypervisor uses it.
    pub(crate) host: &'a str,
    /// Address under which other machines reach this one.
    pub(crate) address: &'a Member,
}

/// Configuration files of the members that run on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Site {
    pub(crate) coordinator: Option<PathBuf>,
    #[serde(default)]
    pub(crate) storage: Vec<PathBuf>,
    pub(crate) node: Option<PathBuf>,
    pub(crate) operator: PathBuf,
}

/// A fabric that was just created. It is removed again if its members do not start, so that the
/// next try can have other options.
#[derive(Debug)]
pub(crate) struct FirstStart {
    rollback: Rollback,
    began: Instant,
    /// Keeps a second `outrider up` from using a fabric that may still be removed.
    lock: DirLock,
    locked: PathBuf,
}

impl FirstStart {
    /// Keeps the fabric.
    pub(crate) fn succeeded(self) {
        self.unlock();
    }

    /// Removes the fabric. Its members must have stopped.
    pub(crate) fn failed(self) {
        if self.began.elapsed() < ROLLBACK_PERIOD {
            self.rollback.empty_folders();
        }
        self.unlock().remove_empty_folders();
    }

    fn unlock(self) -> Rollback {
        drop(self.lock);
        // A folder that stays is harmless.
        let _ = std::fs::remove_dir_all(&self.locked);
        self.rollback
    }
}

/// Finds or creates the fabric of this machine.
pub(crate) fn prepare(wanted: &Wanted<'_>) -> Result<(Site, Option<FirstStart>), Failure> {
    let (folder, locked) = (wanted.dir.join("fabric"), wanted.dir.join("first-start"));
    if !folder.exists() || locked.exists() {
        let mut rollback = Rollback::default();
        rollback.creates(wanted.dir);
        fs::create_dir_durable(&locked)?;
        let lock = DirLock::acquire(&locked)?;
        let mut first = FirstStart { rollback, began: Instant::now(), lock, locked };
        if !folder.exists() {
            let made = create(wanted, &folder, &mut first.rollback).and_then(|()| load(&folder));
            return match made {
                Ok(site) => Ok((site, Some(first))),
                Err(failure) => {
                    first.failed();
                    Err(failure)
                }
            };
        }
        first.succeeded();
    }
    let site = load(&folder)?;
    has_folders(&site, wanted.storage)?;
    Ok((site, None))
}

fn create(wanted: &Wanted<'_>, folder: &Path, rollback: &mut Rollback) -> Result<(), Failure> {
    // The folder has another name until it is complete. So an interrupted start leaves no partial
    // fabric.
    let unfinished = wanted.dir.join("fabric.unfinished");
    if unfinished.exists() {
        std::fs::remove_dir_all(&unfinished)?;
    }
    for folder in wanted.storage.iter().map(PathBuf::as_path).chain([&*unfinished, folder]) {
        rollback.fills(folder);
    }
    for name in ["images", "vms"] {
        rollback.creates(&wanted.dir.join(name));
    }
    make(wanted, &unfinished)?;
    Ok(std::fs::rename(&unfinished, folder)?)
}

fn load(folder: &Path) -> Result<Site, Failure> {
    let file = folder.join(FILE);
    if !file.exists() {
        return Err(Failure::refused(format!("{} was not made by `outrider up`", folder.display()))
            .hint("Name another folder with --dir, or start its members one by one, as `outrider fabric init` showed."));
    }
    let mut site: Site = config::load(&file)?;
    let files = [&mut site.coordinator, &mut site.node].into_iter().flatten();
    for path in files.chain(&mut site.storage).chain([&mut site.operator]) {
        *path = folder.join(&*path);
    }
    Ok(site)
}

fn make(wanted: &Wanted<'_>, dir: &Path) -> Result<(), Failure> {
    let host = wanted.host;
    let at = |name: String| Member { name, ..wanted.address.clone() };
    let count = wanted.storage.len().max(1);
    let mut places = Places::default();
    let listen = places.add(Role::Coordinator, &at(host.to_owned()));
    let stores: Vec<_> = (1..=count)
        .map(|number| {
            let name = format!("{host}-{number}");
            // The port in `address` belongs to the coordinator.
            let listen = places.add(Role::Storage, &Member { port: None, ..at(name.clone()) });
            (name, listen)
        })
        .collect();
    let fabric = Fabric::create(dir)?;
    fabric.write_kit(places.storage(), None)?;
    let write = |role: Role, name: &str, listen: &str, more: &[(&str, String)]| {
        let identity = fabric.issue(role, name, VALID)?;
        let own = Own { role, name, id: 1, listen, realm: None, more };
        let file = fabric.write_config(&places, &own, &identity)?;
        let inside = file.strip_prefix(dir).unwrap_or(&file);
        Ok::<_, Failure>(quoted(inside.display()))
    };
    let coordinator = write(Role::Coordinator, host, &listen, &[])?;
    let mut storage = Vec::new();
    for (number, (name, listen)) in stores.iter().enumerate() {
        // One machine is one zone. When others join, copies go to them first.
        let mut more = vec![("zone", quoted(host))];
        if let Some(folder) = wanted.storage.get(number) {
            more.push(("data_dir", quoted(whole(folder).display())));
        }
        storage.push(write(Role::Storage, name, listen, &more)?);
    }
    let mut more = Vec::new();
    if cfg!(unix) {
        let base = whole(wanted.dir);
        // Restores use the folder only if it exists.
        fs::create_dir_durable(&base.join("images"))?;
        more.push(("qemu.sockets", quoted(base.join("vms").display())));
        more.push(("qemu.images", format!("[{}]", quoted(base.join("images").display()))));
    }
    let node = write(Role::Node, host, "", &more)?;
    let operator = write(Role::Operator, OPERATOR, "", &[])?;
    let text = format!(
        "# Members of the fabric that `outrider up` runs on this machine. To run one as a process of its own, or on another\n\
         # machine, stop `outrider up`, remove its line here, and start it from its own file, in this folder or in a copy.\n\
         coordinator = {coordinator}\nstorage = [{}]\nnode = {node}\noperator = {operator}\n",
        storage.join(", ")
    );
    Ok(fs::write_atomic(&dir.join(FILE), text.as_bytes())?)
}

fn whole(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Refuses folders for backups that the existing fabric does not use.
fn has_folders(site: &Site, wanted: &[PathBuf]) -> Result<(), Failure> {
    let mut used = Vec::new();
    for file in &site.storage {
        used.push(
            crate::config::load::<outrider_storage::Config>(crate::config::Role::Storage, file)?
                .data_dir,
        );
    }
    match wanted.iter().find(|folder| !used.contains(&whole(folder))) {
        None => Ok(()),
        Some(other) => Err(Failure::refused(format!(
            "this fabric does not keep backups in {}; nothing was started",
            other.display()
        ))
        .hint("Leave --storage-dir out. The folders for backups are chosen at the first start.")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_is_made_once_and_found_again() {
        let dir = tempfile::tempdir().expect("a folder");
        let (base, disk) = (dir.path().join("site"), dir.path().join("disk"));
        let address = super::super::member::member("x=127.0.0.9:7000").expect("an address");
        let storage = [disk.clone()];
        let wanted = Wanted { dir: &base, storage: &storage, host: "kvm 1", address: &address };
        std::fs::create_dir_all(base.join("fabric.unfinished/ca")).expect("an interrupted start");
        let (made, first) = prepare(&wanted).expect("made");
        let second = prepare(&wanted).expect_err("the first start may still be rolled back");
        assert!(second.sentence().contains("is in use"), "{second:?}");
        first.expect("it is new").succeeded();
        let (found, first) = prepare(&Wanted { storage: &[], ..wanted }).expect("found");
        assert_eq!((found, first.is_some()), (made.clone(), false));

        let load =
            |path: &Path| -> outrider_storage::Config { config::load(path).expect("a file") };
        let store = load(&made.storage[0]);
        assert_eq!((store.data_dir, store.listen.to_string()), (disk, "127.0.0.9:9811".to_owned()));
        let file = made.coordinator.expect("a coordinator");
        let coordinator: outrider_coordinator::Config = config::load(&file).expect("a file");
        coordinator.validate().expect("no contradiction");
        assert_eq!(coordinator.listen.to_string(), "127.0.0.9:7000");
        assert_eq!((coordinator.storage.nodes, coordinator.storage.min_durable), (1, 1));
        assert!(coordinator.data_dir.starts_with(base.join("fabric")), "not where it was made");

        let other = [dir.path().join("other")];
        let refused =
            prepare(&Wanted { dir: &base, storage: &other, host: "h", address: &address });
        assert_eq!(refused.expect_err("another folder").exit(), crate::report::Exit::Refused);
    }
}
