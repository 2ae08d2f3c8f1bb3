//! `outrider bench scale`: the same work in fabrics of 1, 10 and 100 times a size, once with many VMs
//! and once with a single large disk. The disks are sparse, so that their size is not bound by the
//! machine's.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bytesize::ByteSize;
use clap::value_parser;
use outrider_api as api;
use outrider_disk::{DiskFormat, DiskKind, DiskWriter, NewDisk};
use outrider_lab::GuestWrite;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use crate::cost::{ROLE_HEADINGS, WorkCost, time};
use crate::fabric::{BenchFabric, FabricSettings};
use crate::files;
use crate::sample::{CHUNK, fill};

const MIB: u64 = 1 << 20;
/// Size of the disk of each of the many VMs; 800 of them have 86 TB.
const VM_DISK_BYTES: u64 = 100 << 30;
/// The small change is this fraction of `--data` at every size.
const CHANGE_DIVISOR: u64 = 256;
const RESTORE: &str = "restore";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of VMs at the full size, each with a disk of 100 GiB; 0 skips this part
    #[arg(long, default_value_t = 800)]
    vms: u32,
    /// Number of hosts that they run on, at every size
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u8).range(1..))]
    hosts: u8,
    /// Size of the single large disk at the full size; 0 skips this part
    #[arg(long, default_value = "2 TiB")]
    disk_size: ByteSize,
    /// Data in each part at the full size, spread evenly over its disks; the run needs about three times as much free space
    #[arg(long, default_value = "2 GiB")]
    data: ByteSize,
    /// Number of replicas, storage nodes and coordinators
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u8).range(1..=5))]
    replicas: u8,
    /// Where disks and storage nodes are written
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// The VMs of one fabric.
#[derive(Clone, Copy, Serialize)]
struct FleetSize {
    vms: u64,
    hosts: u8,
    /// Of each VM.
    disk_bytes: u64,
    /// Of all VMs together.
    data_bytes: u64,
}

/// One piece of work in one fabric.
#[derive(Serialize)]
struct ScaleRow {
    #[serde(flatten)]
    fleet: FleetSize,
    work: &'static str,
    jobs: usize,
    /// From the VMs' disks; `None` for restores.
    read_bytes: Option<u64>,
    #[serde(flatten)]
    cost: WorkCost,
}

#[derive(Serialize)]
struct ScaleReport {
    rows: Vec<ScaleRow>,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let (vms, data) = (u64::from(args.vms), args.data.as_u64());
    if data > args.disk_size.as_u64() && args.disk_size.as_u64() > 0 {
        return Err(CommandError::usage("--data is larger than --disk-size"));
    }
    let scratch = files::scratch(args.dir.as_deref())?;
    let many = [100, 10, 1].map(|divisor| FleetSize {
        vms: vms.div_ceil(divisor),
        hosts: args.hosts,
        disk_bytes: VM_DISK_BYTES,
        data_bytes: data / divisor,
    });
    let large = many.iter().zip([100, 10, 1]).map(|(many, divisor)| FleetSize {
        vms: 1,
        hosts: 1,
        disk_bytes: args.disk_size.as_u64().div_ceil(divisor).next_multiple_of(MIB),
        ..*many
    });
    let mut rows = Vec::new();
    for fleet in many.into_iter().chain(large).filter(|f| f.vms > 0 && f.disk_bytes > 0) {
        let changed_vms = fleet.vms.min(vms.div_ceil(100).max(1));
        let dir = files::temporary_in(scratch.path())?;
        measure(dir.path(), fleet, args.replicas, changed_vms, data / CHANGE_DIVISOR, &mut rows)
            .await?;
    }
    ScaleReport { rows }.show(json);
    Ok(ExitCode::SUCCESS)
}

/// Backs all VMs up. Then writes `change` bytes, and later ten times as many, to the first
/// `changed_vms`, and backs up and restores these.
async fn measure(
    dir: &Path,
    fleet: FleetSize,
    replicas: u8,
    changed_vms: u64,
    change: u64,
    rows: &mut Vec<ScaleRow>,
) -> Result<(), CommandError> {
    let volume = dir.join("volume");
    std::fs::create_dir(&volume)?;
    let mut disks = Vec::new();
    for vm in 0..fleet.vms {
        disks.push(create_disk(&volume, fleet, vm).await?);
    }
    // The limit of jobs is the default.
    let settings = FabricSettings {
        replicas,
        hosts: fleet.hosts.into(),
        jobs_per_host: 4,
        ..FabricSettings::SMALLEST
    };
    let mut fabric = BenchFabric::start(dir, &volume, &disks, settings).await?;
    let mut record = |work, (cost, jobs): (WorkCost, Vec<api::BackupStats>)| {
        let read_bytes = (work != RESTORE).then(|| jobs.iter().map(|job| job.read_bytes).sum());
        rows.push(ScaleRow { fleet, work, jobs: jobs.len(), read_bytes, cost });
    };
    record("first backup", fabric.back_up(disks.len()).await?);
    record("no change", fabric.back_up(disks.len()).await?);
    let changed = &disks[..changed_vms as usize];
    for (work, times) in [("small change", 1), ("10 times the change", 10)] {
        for (number, vm) in (0..changed_vms).zip(&fabric.vms) {
            let bytes = (times * change).div_ceil(changed_vms);
            fabric.lab.guest_write(GuestWrite::scattered(vm, bytes, times << 32 | number)).await?;
        }
        files::sync(&volume)?;
        record(work, fabric.back_up(changed.len()).await?);
    }
    record(RESTORE, fabric.restore(dir, changed).await?);
    Ok(())
}

/// Creates a VHDX with its share of the data, in single chunks at even distances: so the data
/// reaches as many pages of the disk's tree as it can.
async fn create_disk(folder: &Path, fleet: FleetSize, vm: u64) -> Result<PathBuf, CommandError> {
    let path = folder.join(format!("vm-{vm}.vhdx"));
    // The smallest block, because backups read whole blocks.
    let new = NewDisk {
        block_size: Some(MIB as u32),
        ..NewDisk::of(DiskFormat::Vhdx, DiskKind::Dynamic, fleet.disk_bytes)
    };
    let (mut disk, mut chunk) = (DiskWriter::create(&path, &new)?, vec![0; CHUNK]);
    let places = fleet.disk_bytes / CHUNK as u64;
    let chunks = (fleet.data_bytes / fleet.vms / CHUNK as u64).clamp(1, places);
    for number in 0..chunks {
        fill(vm << 32 | number, &mut chunk);
        disk.write_at(number * (places / chunks) * CHUNK as u64, &chunk)?;
        tokio::task::yield_now().await;
    }
    disk.close()?;
    Ok(path)
}

impl ScaleReport {
    fn show(&self, json: bool) {
        if json {
            return output::result(true, self);
        }
        let rows = self.rows.iter().map(|ScaleRow { fleet, work, jobs, read_bytes, cost }| {
            let [agents, storage, coordinators, simulator] = cost.by_role();
            [
                format!("{} x {}", fleet.vms, bytes(fleet.disk_bytes)),
                bytes(fleet.data_bytes),
                (*work).to_owned(),
                jobs.to_string(),
                read_bytes.map(bytes).unwrap_or_default(),
                time(cost.seconds),
                agents,
                storage,
                coordinators,
                simulator,
            ]
        });
        let [agents, storage, coordinators, simulator] = ROLE_HEADINGS;
        let head = [
            "disks",
            "data",
            "work",
            "jobs",
            "read",
            "time",
            agents,
            storage,
            coordinators,
            simulator,
        ];
        output::table(head, rows.collect()).print();
        eprintln!("for each role: processor time of all its processes, peak memory of the largest");
    }
}
