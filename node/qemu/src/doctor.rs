//! Finds problems that would prevent backups of this host's QEMU VMs. Read-only. Monitors in use
//! are left alone: a QMP socket accepts one client at a time, and that is the agent if it runs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_hypervisor::config::QemuConfig;
use outrider_process::doctor::{Finding, Verdict, folder};
use outrider_process::runtime::tasks::TaskGroup;

use crate::checkpoint::reverts::{REVERT_WARNING, is_libvirt_domain};
use crate::definition::network;
use crate::definition::options::Options;
use crate::definition::passable;
use crate::error::QemuError;
use crate::inventory::machine::{Machine, stem};
use crate::monitor::blocks::BlockDisk;
use crate::monitor::qmp::QmpError;
use crate::restore::process::started_with;

const AREA: &str = "VMs";
/// Minimum free space in bytes for data that guests overwrite during a backup.
const MIN_SCRATCH_BYTES: u64 = 1 << 30;
/// The size of a VM's disks above which their dirty bitmaps can keep a migration from converging.
const MAX_PRECOPY_DISK_BYTES: u64 = 128 << 30;
/// Timeout for closing a monitor.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Programs that restores need.
const TOOLS: [&str; 2] = ["qemu-img", "qemu-nbd"];

/// Runs all checks. `agent` is the process id of the agent on this host, if it runs.
pub async fn examine(
    config: &QemuConfig,
    agent_scratch: &Path,
    agent: Option<u32>,
) -> Vec<Finding> {
    let scratch = config.scratch.as_deref().unwrap_or(agent_scratch);
    let mut out = vec![folder("scratch folder", scratch, MIN_SCRATCH_BYTES)];
    out.extend(config.images.iter().map(|images| folder("[qemu] images", images, 0)));
    out.extend(tools("backups work, restores of qcow2 disks do not"));
    let monitors = match monitors(&config.sockets) {
        Ok(monitors) => monitors,
        Err(finding) => {
            out.push(finding);
            return out;
        }
    };
    let processes = processes();
    out.extend(
        processes
            .iter()
            .filter_map(|p| p.without_monitor(&config.sockets).or_else(|| p.disks_only())),
    );
    if let Some(pid) = agent.filter(|_| !monitors.is_empty()) {
        let detail = format!(
            "{} VMs have a monitor for Outrider, which the running agent (process {pid}) uses; `outrider vm list` shows them",
            monitors.len()
        );
        out.push(Finding::new(AREA, "monitors", Verdict::Good, detail));
        return out;
    }
    for monitor in &monitors {
        out.push(examine_vm(monitor).await);
    }
    if monitors.is_empty() && processes.is_empty() {
        let detail = "no QEMU runs on this host, so there is nothing to back up yet";
        out.push(Finding::new(AREA, "processes", Verdict::Good, detail));
    }
    out
}

/// Checks that QEMU's image tools are installed. `consequence` says what happens without them.
pub fn tools(consequence: &str) -> [Finding; 2] {
    TOOLS.map(|tool| installed(tool, consequence))
}

fn installed(tool: &str, consequence: &str) -> Finding {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|folder| folder.join(tool)).find(|f| f.is_file());
    match found {
        Some(file) => Finding::new("tools", tool, Verdict::Good, file.display().to_string()),
        None => {
            let detail = format!("is missing: {consequence}; install qemu-utils (qemu-img)");
            Finding::new("tools", tool, Verdict::Differs, detail)
        }
    }
}

/// The sockets `NAME.qmp` of the folder.
fn monitors(sockets: &Path) -> Result<Vec<PathBuf>, Finding> {
    let what = format!("[qemu] sockets {}", sockets.display());
    let entries = match std::fs::read_dir(sockets) {
        Ok(entries) => entries,
        // The agent will create the folder.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => {
            let detail =
                format!("cannot be read ({error}), so no VM is found: run the agent as root");
            return Err(Finding::new("folders", what, Verdict::Stops, detail));
        }
    };
    let mut found: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    found.retain(|path| path.extension().is_some_and(|e| e == "qmp"));
    found.sort();
    Ok(found)
}

/// A QEMU process of this host.
#[derive(Debug)]
struct QemuProcess {
    pid: i32,
    arguments: Vec<String>,
}

fn processes() -> Vec<QemuProcess> {
    let ids = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = ids.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let all = ids.map(|pid| QemuProcess { pid, arguments: started_with(Some(pid)).0 });
    all.filter(QemuProcess::is_vm).collect()
}

impl QemuProcess {
    fn is_vm(&self) -> bool {
        let program = self.arguments.first().map(Path::new).and_then(Path::file_name);
        let program = program.map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        program.starts_with("qemu-system-") || matches!(program.as_str(), "qemu-kvm" | "kvm")
    }

    /// The VM's name, from `-name web` or `-name guest=web,...`.
    fn name(&self) -> Option<String> {
        let at = self.arguments.iter().position(|argument| argument == "-name")?;
        let options = Options::parse(self.arguments.get(at + 1)?);
        let first = options.pairs.first().map(|(key, _)| key.clone());
        options.get("guest").map(str::to_owned).or(first)
    }

    /// The remedy for a VM that cannot be backed up because it has no monitor for the agent.
    fn without_monitor(&self, sockets: &Path) -> Option<Finding> {
        let folder = sockets.to_string_lossy();
        let is_monitor = |text: &String| text.contains(&*folder) && text.contains(".qmp");
        if self.arguments.iter().any(is_monitor) {
            return None;
        }
        let name = self.name().unwrap_or_else(|| "VM".to_owned());
        let socket = sockets.join(format!("{name}.qmp"));
        let detail = format!(
            "is not backed up: it has no monitor for Outrider. Start it with -qmp unix:{},server=on,wait=off (docs/operations/qemu.md)",
            socket.display()
        );
        let what = format!("{name} (process {})", self.pid);
        Some(Finding::new(AREA, what, Verdict::Stops, detail))
    }

    /// Reports a VM that Outrider cannot create again from its recovery points.
    fn disks_only(&self) -> Option<Finding> {
        let why = passable(&network::disconnected(&self.arguments)).err()?;
        let what = format!("{} (process {})", self.name().as_deref().unwrap_or("VM"), self.pid);
        let mut detail = format!("can be restored as disks only: {why}");
        if is_libvirt_domain(&self.arguments) {
            detail = format!("{detail}. Also, {REVERT_WARNING}");
        }
        Some(Finding::new(AREA, what, Verdict::Differs, detail))
    }
}

/// Checks one VM through its monitor.
async fn examine_vm(monitor: &Path) -> Finding {
    let tasks = TaskGroup::new("doctor");
    let looked = async {
        let (machine, _events) = Machine::inspect(monitor, &tasks.spawner()).await?;
        verdict_of(&machine).await
    };
    let finding = match looked.await {
        Ok(finding) => finding,
        Err(QemuError::Qmp(QmpError::Connect { .. })) => {
            let detail = "is off; QEMU VMs are backed up while they run";
            Finding::new(AREA, stem(monitor), Verdict::Good, detail)
        }
        // The monitor may be in use by an agent whose configuration has no status file.
        Err(error @ QemuError::Qmp(QmpError::NoGreeting { .. })) => {
            let detail = format!("{error}. If an agent runs here, it is the agent that holds it");
            Finding::new(AREA, stem(monitor), Verdict::Differs, detail)
        }
        Err(error) => Finding::new(AREA, stem(monitor), Verdict::Stops, error.to_string()),
    };
    tasks.shutdown(CLOSE_TIMEOUT).await;
    finding
}

async fn verdict_of(machine: &Machine) -> Result<Finding, QemuError> {
    let mut disks = machine.disks().await?;
    disks.retain(BlockDisk::is_guest_disk);
    let found = |verdict, detail: String| Finding::new(AREA, machine.name.clone(), verdict, detail);
    let version = machine.qmp.version();
    if version < crate::MIN_VERSION {
        return Ok(found(Verdict::Stops, format!("{} (it is {version})", crate::TOO_OLD)));
    }
    let (left_out, kept): (Vec<_>, Vec<_>) = disks.iter().partition(|d| d.uncapturable.is_some());
    let mut remarks: Vec<String> = left_out
        .iter()
        .map(|disk| {
            format!(
                "disk {} cannot be backed up: {}",
                disk.slot,
                disk.uncapturable.unwrap_or_default()
            )
        })
        .collect();
    if kept.is_empty() {
        let why = if remarks.is_empty() { "it has no disk".to_owned() } else { remarks.join("; ") };
        return Ok(found(Verdict::Stops, why));
    }
    if machine.agent_socket().is_none() {
        remarks.push(
            "backups are crash-consistent, because there is no socket NAME.qga of a guest agent beside the monitor".to_owned(),
        );
    }

    let migrates_bitmaps = machine.migrates_bitmaps().await?;
    let disk_bytes: u64 = kept.iter().map(|disk| disk.size).sum();
    let are_persistent = kept.iter().all(|disk| disk.persistent);
    remarks.extend(migration_remarks(migrates_bitmaps, are_persistent, disk_bytes));

    let counted = format!("QEMU {version}, {} disks can be backed up", kept.len());
    if remarks.is_empty() {
        return Ok(found(Verdict::Good, counted));
    }
    Ok(found(Verdict::Differs, format!("{counted}; {}", remarks.join("; "))))
}

/// What a live migration does to a VM's change tracking, and its bitmaps to the migration.
fn migration_remarks(migrates_bitmaps: bool, are_persistent: bool, disk_bytes: u64) -> Vec<String> {
    let mut remarks = Vec::new();

    let needs_capability = !migrates_bitmaps && !are_persistent;
    if needs_capability {
        let remark = "after each migration it is read in full, because a disk keeps no bitmaps \
            and the migration capability dirty-bitmaps is off";
        remarks.push(remark.to_owned());
    }

    if (migrates_bitmaps || needs_capability) && disk_bytes > MAX_PRECOPY_DISK_BYTES {
        let remark = "with the capability dirty-bitmaps, the bitmaps of disks this large can \
            keep a live migration from ending; send migrate-start-postcopy after migrate";
        remarks.push(remark.to_owned());
    }
    remarks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_disks_get_the_advice_on_postcopy_if_their_bitmaps_migrate_or_should() {
        let advises_postcopy = |migrates_bitmaps, are_persistent, disk_bytes| {
            let remarks = migration_remarks(migrates_bitmaps, are_persistent, disk_bytes);
            remarks.iter().any(|remark| remark.contains("migrate-start-postcopy"))
        };

        assert!(advises_postcopy(true, true, 2 << 40));
        assert!(advises_postcopy(false, false, 2 << 40));
        assert!(!advises_postcopy(false, true, 2 << 40));
        assert!(!advises_postcopy(true, false, 64 << 30));
    }

    fn process(line: &str) -> QemuProcess {
        QemuProcess { pid: 7, arguments: line.split(' ').map(str::to_owned).collect() }
    }

    #[test]
    fn a_vm_without_a_monitor_is_named_with_the_argument_that_it_lacks() {
        let sockets = Path::new("/run/vms");
        let web = process(
            "/usr/bin/qemu-system-x86_64 -name guest=web,debug-threads=on -qmp unix:/run/vms/web.qmp,server=on",
        );
        assert!(web.is_vm());
        assert_eq!(web.name().as_deref(), Some("web"));
        assert_eq!(web.without_monitor(sockets), None);
        let db = process("qemu-kvm -name db -m 64");
        assert!(db.is_vm());
        let found = db.without_monitor(sockets).expect("nobody backs it up");
        assert!(found.what.starts_with("db (process 7"), "{found:?}");
        assert_eq!(found.verdict, Verdict::Stops);
        assert_eq!(web.disks_only(), None);
        let managed = process("qemu-kvm -name db -chardev socket,id=charmonitor,fd=30");
        assert!(
            managed.disks_only().is_some_and(|found| found.detail.contains("libvirt")
                && found.detail.contains("snapshot-revert"))
        );
        assert!(found.detail.contains("-qmp unix:/run/vms/db.qmp,server=on"), "{found:?}");
        assert!(!process("qemu-img create a.qcow2").is_vm());
    }
}
