//! VMs from recovery points: their definitions in the sockets folder, and their processes.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use outrider_hypervisor::facts::DiskFileFormat;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    DefinedVm, DiskToReplace, HypervisorError, InventoryEvent, NewVm, PowerState, VmDisk,
    VmSummary, VmToReplace,
};
use outrider_process::causes::with_causes;
use outrider_process::io::fs::write_atomic;
use outrider_proto::ids::VmGuid;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use crate::Qemu;
use crate::boot::console::{SerialConsole, consoles};
use crate::checkpoint::OpenCheckpoint;
use crate::definition::isolation;
use crate::definition::{self, DefinedDisk, FORMAT, RewriteRequest, RewriteResult, VmDefinition};
use crate::error::QemuError;
use crate::inventory::machine::Machine;
use crate::monitor::blocks::{self, BlockDisk};
use crate::monitor::commands;
use crate::restore::{process, requirements};

/// Timeout for a QEMU to appear after its start, and to end.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

static DEFINING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

impl Qemu {
    /// Writes the definition of a VM for its recovery point.
    pub(crate) fn write_definition(
        &self,
        machine: &Machine,
        open: &OpenCheckpoint,
    ) -> Result<PathBuf, QemuError> {
        let definition = self.definition_of(machine, open);
        self.save_definition(machine.vm, &definition)
    }

    /// The definition of a running VM, with the disks of a checkpoint.
    pub(crate) fn definition_of(&self, machine: &Machine, open: &OpenCheckpoint) -> VmDefinition {
        self.running(machine, open.disks.iter().map(|of| &of.disk))
    }

    /// The definition of a running VM.
    pub(crate) fn running<'a>(
        &self,
        machine: &Machine,
        disks: impl Iterator<Item = &'a BlockDisk>,
    ) -> VmDefinition {
        let (argv, cwd) = process::started_with(machine.qmp.peer());
        let disks = disks.map(|disk| DefinedDisk {
            slot: disk.slot.clone(),
            path: disk.image.to_string_lossy().into_owned(),
            format: disk.format.clone(),
            size: disk.size,
        });
        let qmp = machine.qmp.socket().to_owned();
        VmDefinition {
            format: FORMAT.into(),
            name: machine.name.clone(),
            uuid: machine.vm.0,
            argv,
            cwd,
            qga: qmp.with_extension("qga"),
            qmp,
            disks: disks.collect(),
            aside: false,
        }
    }

    fn save_definition(&self, vm: VmGuid, definition: &VmDefinition) -> Result<PathBuf, QemuError> {
        let folder = self.fleet.checkpoints().state_dir.join("definitions").join(vm.to_string());
        let path = folder.join(definition::FILE);
        std::fs::create_dir_all(&folder)
            .and_then(|()| std::fs::write(&path, as_text(definition)))
            .map_err(failed("write", &path))?;
        Ok(path)
    }

    /// The definitions in the sockets folder.
    fn definitions(&self) -> Vec<(PathBuf, VmDefinition)> {
        let files = std::fs::read_dir(self.fleet.folder()).into_iter().flatten().flatten();
        let files = files.map(|f| f.path()).filter(|p| p.extension().is_some_and(|e| e == "json"));
        files
            .filter_map(|path| match std::fs::read(&path).map(|text| VmDefinition::parse(&text)) {
                Ok(Ok(definition)) => Some((path, definition)),
                Ok(Err(reason)) => {
                    tracing::warn!(file = %path.display(), reason, "a VM definition cannot be read");
                    None
                }
                Err(_) => None,
            })
            .collect()
    }

    pub(crate) fn definition(&self, vm: VmGuid) -> Option<(PathBuf, VmDefinition)> {
        self.definitions().into_iter().find(|(_, d)| d.uuid == vm.0)
    }

    /// VMs that are defined on this host but not running. They do not count as being here, because
    /// their process may be on another host.
    pub(crate) fn defined_only(&self, running: &[VmSummary]) -> Vec<VmSummary> {
        let all = self.definitions().into_iter().map(|(_, d)| d);
        all.filter(|d| running.iter().all(|vm| vm.guid.0 != d.uuid))
            .map(|d| VmSummary {
                power: PowerState::Off,
                realized: false,
                disks: d
                    .disks
                    .into_iter()
                    .map(|disk| VmDisk {
                        disk_id: None,
                        size: disk.size,
                        slot: disk.slot,
                        path: disk.path,
                        format: DiskFileFormat::Image,
                        uncapturable: Some(
                            "the VM does not run: QEMU reads its disks only while it does",
                        ),
                    })
                    .collect(),
                ..VmSummary::running(VmGuid(d.uuid), d.name)
            })
            .collect()
    }

    /// Plans a VM's definition on this host; creates nothing.
    ///
    /// # Errors
    /// Every error that [`Self::define`] would return.
    pub(crate) fn plan(&self, new: &NewVm) -> Result<RewriteResult, QemuError> {
        let unusable =
            |reason: String| QemuError::Definition { path: new.definition.clone(), reason };
        let text = std::fs::read(&new.definition).map_err(failed("read", &new.definition))?;
        let mut original = VmDefinition::parse(&text).map_err(unusable)?;
        let planned = if original.aside {
            RewriteResult { definition: original, copies: Vec::new(), notes: Vec::new() }
        } else {
            requirements::adapt(&mut original, new);
            let wanted = RewriteRequest::new(new, &original, self.fleet.folder());
            let mut planned = original.rewritten(&wanted).map_err(unusable)?;
            // A VM of the same name is the only one here that has these sockets and files.
            let is_copy = !new.is_same_vm()
                && new.name != original.name
                && new.replaces != Some(VmGuid(original.uuid));
            if is_copy {
                let argv = &mut planned.definition.argv;
                let notes = isolation::separate(argv, &original, &new.folder, Path::is_dir);
                planned.notes.extend(notes.map_err(unusable)?);
            }
            planned
        };
        let made = &planned.definition;
        // The VM that is to be replaced does not block its own successor.
        let replaced = new.replaces.and_then(|old| self.fleet.find(old));
        let is_replaced = replaced.is_some_and(|old| old.qmp.socket() == made.qmp);
        if !is_replaced && std::os::unix::net::UnixStream::connect(&made.qmp).is_ok() {
            return Err(QemuError::NameTaken { path: made.qmp.clone() });
        }
        let path = file_of(made);
        let old = new.replaces.and_then(|old| self.definition(old));
        if path.exists() && old.is_none_or(|(file, _)| file != path) {
            return Err(QemuError::NameTaken { path });
        }
        for (from, _) in &planned.copies {
            if let Err(e) = std::fs::File::open(from) {
                return Err(unusable(format!(
                    "the firmware's variables {} cannot be copied ({e}): copy that file to this host, or a fresh one of the \
                     firmware's package",
                    from.display()
                )));
            }
        }
        Ok(planned)
    }

    /// Creates a VM's definition from that of a recovery point.
    pub(crate) fn define(&self, new: &NewVm) -> Result<DefinedVm, QemuError> {
        let RewriteResult { definition, copies, notes } = self.plan(new)?;
        for (from, to) in &copies {
            std::fs::copy(from, to)
                .and_then(|_| std::fs::File::open(to)?.sync_all())
                .map_err(failed("copy the firmware's variables to", to))?;
        }
        write_new(&definition)?;
        let vm = VmGuid(definition.uuid);
        if let Some(seen) = self.defined_only(&[]).into_iter().find(|seen| seen.guid == vm) {
            self.fleet.notify(InventoryEvent::VmChanged(Box::new(seen)));
        }
        Ok(DefinedVm { vm, adjustments: notes })
    }

    /// Stops a VM that is to be replaced. Writes its definition first, so that it can be started
    /// again.
    pub(crate) async fn stop_for_replacement(
        &self,
        lease: &Lease,
        vm: VmGuid,
    ) -> Result<VmToReplace, HypervisorError> {
        let known = self.definition(vm).map(|(_, definition)| definition);
        let Some(machine) = self.fleet.find(vm) else {
            let known = known.ok_or(HypervisorError::NoSuchVm { vm })?;
            let disks = known.disks.iter().map(|d| aside(vm, &d.slot, Path::new(&d.path)));
            let disks = disks.collect();
            let name = known.name.clone();
            let kept = VmDefinition { aside: true, ..known };
            let config = vec![self.save_definition(vm, &kept)?];
            return Ok(VmToReplace { config, disks, name, ..VmToReplace::default() });
        };
        let found = machine.disks().await.map_err(QemuError::from)?;
        let ran = machine.run_state().await.map_err(QemuError::from)? == "running";
        let name = machine.name.clone();
        let unusable = |reason| QemuError::NotReplaced { vm: name.clone(), reason };
        let kept = self.running(&machine, found.iter()).for_recovery().map_err(unusable)?;
        let config = vec![self.save_definition(vm, &kept)?];
        if known.is_none() {
            write_new(&kept)?;
        }
        // Check again, because reading took time.
        lease.may_mutate()?;
        if let Err(e) = self.power_off(vm).await {
            // The VM still runs and had no definition before, so remove the new one.
            if known.is_none() && self.fleet.find(vm).is_some() {
                self.forget(vm)?;
            }
            return Err(e.into());
        }
        let disks = found.iter().map(|d| aside(vm, &d.slot, &d.image)).collect();
        Ok(VmToReplace { config, disks, name, was_running: ran, ..VmToReplace::default() })
    }

    /// Starts a defined VM and waits until it runs.
    pub(crate) async fn power_on(&self, vm: VmGuid) -> Result<(), QemuError> {
        if self.fleet.find(vm).is_none() {
            let Some((_, definition)) = self.definition(vm) else {
                return Err(QemuError::NotRunning { vm });
            };
            // An agent that died may have started it. A second QEMU would take its monitor's socket.
            let is_starting = tokio::net::UnixStream::connect(&definition.qmp)
                .await
                .map_or_else(|error| error.kind() == std::io::ErrorKind::WouldBlock, |_| true);
            let ended = if is_starting {
                std::sync::Arc::default()
            } else {
                process::start(&definition, self.fleet.tasks()).await?
            };
            // The VM may end before the agent has connected to its monitor.
            let started = || match self.fleet.find(vm) {
                Some(_) => Some(true),
                None => ended.load(Ordering::Acquire).then_some(false),
            };
            if !self.wait_for("see a started VM", started).await? {
                let log = definition.qmp.with_extension("log");
                let said = process::last_line(&log);
                return Err(QemuError::ExitedEarly { vm: definition.name, said, log });
            }
        }
        let machine = self.fleet.find(vm).ok_or(QemuError::NotRunning { vm })?;
        // The command line may contain -S, which starts the VM paused.
        let state = machine.run_state().await?;
        if matches!(state.as_str(), "prelaunch" | "paused") {
            machine.qmp.execute(commands::cont()).await?;
        }
        Ok(())
    }

    /// Whether a start has failed because its QEMU has ended.
    pub(crate) async fn has_crashed(&self, vm: VmGuid, error: &QemuError) -> bool {
        match error {
            QemuError::ExitedEarly { .. } | QemuError::NotRunning { .. } => true,
            QemuError::Qmp(error) if error.is_gone() => self.wait_for_exit(vm).await.is_ok(),
            _ => false,
        }
    }

    /// Ends a VM's QEMU at once.
    pub(crate) async fn power_off(&self, vm: VmGuid) -> Result<(), QemuError> {
        let Some(machine) = self.fleet.find(vm) else { return Ok(()) };
        match machine.qmp.execute(commands::quit()).await {
            Ok(_) => {}
            Err(e) if e.is_gone() => {}
            Err(e) => return Err(e.into()),
        }
        self.wait_for_exit(vm).await
    }

    /// Kills the QEMU of a VM whose disks are about to be removed. While one of them waits for data, QEMU
    /// does not end by itself.
    pub(crate) async fn kill(&self, vm: VmGuid) -> Result<(), QemuError> {
        let Some(machine) = self.fleet.find(vm) else { return Ok(()) };
        let Some(process) = machine.qmp.peer().and_then(Pid::from_raw) else {
            return self.power_off(vm).await;
        };
        match kill_process(process, Signal::KILL) {
            Err(e) if e != Errno::SRCH => {
                return Err(failed("kill the VM behind", machine.qmp.socket())(e.into()));
            }
            _ => {}
        }
        self.wait_for_exit(vm).await
    }

    /// Removes the definition of a VM that a restore created.
    pub(crate) fn forget(&self, vm: VmGuid) -> Result<(), QemuError> {
        match self.definition(vm) {
            Some((path, _)) => std::fs::remove_file(&path).map_err(failed("remove", &path)),
            None => Ok(()),
        }
    }

    /// Removes the files of a VM outside its folder, except for its definition: the sockets, logs and
    /// consoles under its name that the agent or its QEMU made. Other files may begin with that name.
    pub(crate) fn forget_files(&self, vm: VmGuid) -> Result<(), QemuError> {
        let Some((path, definition)) = self.definition(vm) else { return Ok(()) };
        let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let name =
            |file: &Path| file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let beside = std::fs::read_dir(self.fleet.folder()).into_iter().flatten().flatten();
        let beside = beside.map(|entry| entry.path());
        let outputs = definition
            .argv
            .windows(2)
            .filter(|pair| definition::opens_output(definition::bare(&pair[0])));
        let outputs: Vec<&str> = outputs.flat_map(|pair| pair[1].split([',', '=', ':'])).collect();
        let beside = beside.filter(|file| match name(file).strip_prefix(&stem) {
            Some(".qmp" | ".qga" | ".log" | ".screen.png" | ".screen.ppm") => true,
            Some(rest) => {
                rest.starts_with('.') && outputs.iter().any(|output| Path::new(output) == file)
            }
            None => false,
        });
        let recorded = consoles(&definition.argv, &definition.cwd).into_iter();
        let recorded = recorded.filter_map(|console| match console {
            SerialConsole::File { path, .. } => {
                Some(path).filter(|path| name(path).contains(&stem))
            }
            SerialConsole::Ring { .. } => None,
        });
        for file in beside.chain(recorded) {
            match std::fs::remove_file(&file) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    return Err(failed("remove", &file)(e));
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn wait_for_exit(&self, vm: VmGuid) -> Result<(), QemuError> {
        self.wait_for("see a VM end", || self.fleet.find(vm).is_none().then_some(())).await
    }

    async fn wait_for<T>(&self, doing: &str, look: impl Fn() -> Option<T>) -> Result<T, QemuError> {
        let seen = async {
            loop {
                if let Some(seen) = look() {
                    return seen;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let late = |_| QemuError::Timeout { doing: doing.to_owned(), waited: PROCESS_TIMEOUT };
        tokio::time::timeout(PROCESS_TIMEOUT, seen).await.map_err(late)
    }
}

fn aside(vm: VmGuid, slot: &str, file: &Path) -> DiskToReplace {
    DiskToReplace {
        slot: slot.to_owned(),
        file: file.to_owned(),
        id: Some(blocks::disk_id(vm, slot)),
    }
}

/// The file of a definition in the sockets folder.
fn file_of(definition: &VmDefinition) -> PathBuf {
    definition.qmp.with_extension("json")
}

/// Writes a definition durably into the sockets folder, where [`Qemu::power_on`] finds it.
pub(crate) fn write_new(definition: &VmDefinition) -> Result<(), QemuError> {
    let path = file_of(definition);
    // Two restores may want the same name.
    let _exclusive = DEFINING.lock();
    if path.symlink_metadata().is_ok() {
        return Err(QemuError::NameTaken { path });
    }
    write_over(path, definition)
}

/// Like [`write_new`], for a VM that may have a definition in this file.
pub(crate) fn write_over(path: PathBuf, definition: &VmDefinition) -> Result<(), QemuError> {
    write_atomic(&path, &as_text(definition)).map_err(|error| QemuError::File {
        doing: "write",
        path,
        reason: with_causes(&error),
    })
}

fn as_text(definition: &VmDefinition) -> Vec<u8> {
    // Serializing plain strings and numbers cannot fail.
    serde_json::to_vec_pretty(definition).unwrap_or_default()
}

fn failed(doing: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> QemuError {
    let path = path.to_owned();
    move |e| QemuError::File { doing, path, reason: e.to_string() }
}
