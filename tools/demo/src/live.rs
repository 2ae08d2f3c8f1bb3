//! `outrider demo --live`: a small cluster to look at in the console. One VM after the other writes,
//! is backed up, and migrates in the middle of its backup.

#[cfg(unix)]
mod database;
#[cfg(unix)]
mod guests;
mod history;
mod volumes;

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_api as api;
use outrider_client::Follow;
use outrider_harness::fabric::CSV;
use outrider_lab::{CreateVm, GuestWrite, MigrationKind, VmShape};
use outrider_terminal::CommandError;

use crate::configs::HOSTS;
use crate::disks::DiskRecipe;
use crate::fabric::LabDemo;
use crate::processes::Processes;
use crate::progress::Progress;
use crate::setup::{self, VmRecipe};
use crate::{Options, console_login, write_environment};

const MIB: u64 = 1 << 20;
/// The VMs that hold files of this machine.
const FILE_VMS: [VmRecipe; 3] = [
    (
        "files-01",
        &[("files-01", DiskRecipe { shared: 4 * MIB, own: 4 * MIB, part: 0, has_registry: true })],
    ),
    (
        "web-01",
        &[("web-01", DiskRecipe { shared: 4 * MIB, own: 2 * MIB, part: 1, has_registry: false })],
    ),
    (
        "sql-01",
        &[("sql-01", DiskRecipe { shared: 4 * MIB, own: 2 * MIB, part: 2, has_registry: true })],
    ),
];
/// The fourth VM. On Unix it has a pass-through disk, which a guest in it backs up.
const LINKED_VM: &str = "crm-01";
/// The further VMs are named after these in turn.
const SERVICES: [&str; 6] = ["web", "sql", "app", "mail", "build", "test"];
/// With these, a backup lasts long enough to be watched. Bytes, and bytes a second.
const WRITTEN_BYTES: u64 = 6 * MIB;
const HOST_BANDWIDTH: u64 = 256 << 10;
/// How long a backup runs before its VM migrates, and the pause before the next one.
const MIGRATION_DELAY: Duration = Duration::from_secs(8);
const PAUSE: Duration = Duration::from_secs(5);
/// After this many backups the guests repeat what they wrote, so that storage stops growing.
const MAX_DISTINCT_WRITES: u64 = 60;

/// Runs until it is dropped.
pub(super) async fn run(
    options: &Options,
    dir: &Path,
    progress: Progress,
    processes: &Arc<Processes>,
) -> Result<Infallible, CommandError> {
    let plans = setup::own_plan(dir, &FILE_VMS, progress).await?;
    let history = history::History::begin(options.days, processes)?;
    let demo = setup::start_fabric(dir, options, progress, plans, processes).await?;
    let names = create_vms(&demo, usize::from(options.vms) - FILE_VMS.len()).await?;
    demo.configs.discovered(&demo.operator, options.vms.into()).await?;
    #[cfg(unix)]
    guests::start_machines(&demo, &names).await?;
    history.play(&demo, &names).await?;
    #[cfg(unix)]
    let _database = database::start(&demo).await?;
    for host in HOSTS {
        let limit =
            api::LimitHostRequest { backup_limit: Some(HOST_BANDWIDTH), ..Default::default() };
        demo.operator.call(api::host_calls::limit().of(host), &limit).await?;
    }
    progress.line(format!("\nOpen {}.", console_login(&demo).await?));
    progress.line(format!("For commands: . {}", write_environment(&demo)?.display()));
    progress.line("Ctrl-C stops the demo, and removes everything.\n");
    let mut round = 0_u64;
    loop {
        // Those with standbys stay where they are, so that a failover can be tried.
        for name in names
            .iter()
            .filter(|it| !["sql", "mail", LINKED_VM].iter().any(|fixed| it.starts_with(fixed)))
        {
            round += 1;
            let seed = options.seed.wrapping_add(round % MAX_DISTINCT_WRITES);
            // The user may have paused, drained or replaced anything meanwhile.
            if let Err(error) = back_up_and_migrate(&demo, name, seed).await {
                progress.note(format!("{name}: {}", error.sentence()));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Returns the names of all VMs.
async fn create_vms(demo: &LabDemo, count: usize) -> Result<Vec<String>, CommandError> {
    let mut names: Vec<String> = demo.vms.iter().map(|vm| vm.name.clone()).collect();
    let folder = demo.dir.join("volumes");
    std::fs::create_dir_all(&folder)?;
    for index in 0..count {
        let name = match index.checked_sub(1) {
            Some(n) => format!("{}-{:02}", SERVICES[n % SERVICES.len()], n / SERVICES.len() + 2),
            None => LINKED_VM.to_owned(),
        };
        let host = HOSTS[(index + index / SERVICES.len()) % HOSTS.len()];
        let disks = vec![volumes::system_disk(&folder, &name).await?];
        demo.lab.create_vm(CreateVm::new(&name, host, CSV, disks)).await?;
        write(demo, &name, MIB / 2, !(index as u64)).await?;
        names.push(name);
    }

    for name in &names {
        if volumes::runs_windows(name) {
            demo.lab.add_disk(name, volumes::data_disk(&folder, name).await?).await?;
        }
        // Enabled and operational, so that files can be restored into the guest.
        let shape = VmShape { guest_service: Some((2, [2, 2])), ..VmShape::default() };
        demo.lab.shape_vm(name, shape).await?;
    }
    Ok(names)
}

async fn back_up_and_migrate(demo: &LabDemo, name: &str, seed: u64) -> Result<(), CommandError> {
    write(demo, name, WRITTEN_BYTES, seed).await?;
    let jobs = start_backup(demo, name).await?;
    tokio::time::sleep(MIGRATION_DELAY).await;
    let from = demo.lab.vm(name).await?.host;
    let to =
        HOSTS[HOSTS.iter().position(|host| *host == from).map_or(0, |at| at + 1) % HOSTS.len()];
    demo.lab.migrate(name, to, MigrationKind::Live).await?;
    for job in demo.operator.watch(&jobs, |_| Follow::On).await? {
        demo.progress
            .note(format!("{name} migrated from {from} to {to}; its backup: {}", job.state));
    }
    Ok(())
}

/// Writes at the end of the disk, behind any file system.
async fn write(demo: &LabDemo, name: &str, bytes: u64, seed: u64) -> Result<(), CommandError> {
    let size = demo
        .vms
        .iter()
        .find(|vm| vm.name == name)
        .map_or(volumes::DISK_BYTES, |vm| vm.disks[0].size);
    demo.lab.guest_write(GuestWrite::at(name, 0, size - WRITTEN_BYTES, bytes, seed)).await?;
    Ok(())
}

/// Returns the ids of its jobs.
async fn start_backup(demo: &LabDemo, name: &str) -> Result<Vec<String>, CommandError> {
    let request = api::BackupRequest { vm: name.to_owned(), ..Default::default() };
    Ok(demo.operator.run_backup(request).await?.into_iter().map(|job| job.job_id).collect())
}
