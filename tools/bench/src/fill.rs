//! `outrider bench fill`: what each byte costs in a fabric full of distinct data, and in one with a tenth of it.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bytesize::ByteSize;
use outrider_disk::{DiskFormat, DiskKind, DiskWriter, NewDisk};
use outrider_lab::GuestWrite;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use crate::cost::{ROLE_HEADINGS, WorkCost, time};
use crate::fabric::{BenchFabric, FabricSettings};
use crate::{files, sample};

const MIB: u64 = 1 << 20;
const VMS: u64 = 2;
/// The disks hold this part of the data, as a divisor. The later days write the rest.
const DISKS_DIVISOR: u64 = 8;
/// Small, scattered writes add this part to a day's data, as a divisor.
const SCATTERED_DIVISOR: u64 = 50;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Distinct data of all days, which compresses to half; the run needs 1.5 times as much free space
    #[arg(long, default_value = "30 GiB")]
    data: ByteSize,
    /// Number of backups of each VM
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u64).range(2..))]
    days: u64,
    /// Where disks and storage nodes are written
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

#[derive(Serialize)]
struct FillRow {
    data_bytes: u64,
    work: &'static str,
    /// Of the guests for backups and restores, otherwise of the storage node.
    bytes: u64,
    #[serde(flatten)]
    cost: WorkCost,
}

#[derive(Serialize)]
struct FillReport {
    rows: Vec<FillRow>,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let mut rows = Vec::new();
    for data_bytes in [args.data.0 / 10, args.data.0] {
        let scratch = files::scratch(args.dir.as_deref())?;
        let record = |work, bytes, cost| rows.push(FillRow { data_bytes, work, bytes, cost });
        measure(scratch.path(), data_bytes, args.days, record).await?;
    }
    FillReport { rows }.show(json);
    Ok(ExitCode::SUCCESS)
}

async fn measure(
    dir: &Path,
    data: u64,
    days: u64,
    mut record: impl FnMut(&'static str, u64, WorkCost),
) -> Result<(), CommandError> {
    let (volume, size) =
        (files::temporary_in(dir)?, (data / DISKS_DIVISOR / VMS).max(1).next_multiple_of(MIB));
    let disks =
        (0..VMS).map(|vm| create_disk(volume.path(), vm, size)).collect::<Result<Vec<_>, _>>()?;
    let settings = FabricSettings { jobs_per_host: 4, ..FabricSettings::SMALLEST };
    let mut fabric = BenchFabric::start(dir, volume.path(), &disks, settings).await?;
    record("first backup", VMS * size, fabric.back_up(disks.len()).await?.0);

    let daily = (size * (DISKS_DIVISOR - 1)).div_ceil(days - 1).next_multiple_of(4096).min(size);
    let mut later = live_a_day(&mut fabric, 1, daily, size).await?;
    for day in 2..days {
        later.add(&live_a_day(&mut fabric, day, daily, size).await?);
    }
    record("later backups", VMS * daily * (days - 1), later);

    let stored = fabric.stored_bytes();
    record("restore", VMS * size, fabric.restore(dir, &disks).await?.0);
    record("scrub", stored, fabric.scrub().await?);
    record("replacing the node", stored, fabric.replace_node().await?);
    record("removing older points", stored, fabric.remove_older_points().await?);
    fabric.restore(dir, &disks).await.map(drop)
}

fn create_disk(folder: &Path, vm: u64, size: u64) -> Result<PathBuf, CommandError> {
    let (path, mut data) = (folder.join(format!("vm-{vm}.vhdx")), vec![0; MIB as usize]);
    let mut disk =
        DiskWriter::create(&path, &NewDisk::of(DiskFormat::Vhdx, DiskKind::Dynamic, size))?;
    for mib in 0..size / MIB {
        sample::fill(vm << 32 | mib, &mut data);
        disk.write_at(mib * MIB, &data)?;
    }
    disk.close()?;
    Ok(path)
}

/// Each guest rewrites `daily` bytes at a place that differs from day to day, and is backed up.
async fn live_a_day(
    fabric: &mut BenchFabric,
    day: u64,
    daily: u64,
    size: u64,
) -> Result<WorkCost, CommandError> {
    for (number, vm) in (0..).zip(&fabric.vms) {
        let seed = day * VMS + number;
        let offset = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) % (size - daily + 1) / 4096 * 4096;
        fabric.lab.guest_write(GuestWrite::at(vm, 0, offset, daily, seed)).await?;
        fabric.lab.guest_write(GuestWrite::scattered(vm, daily / SCATTERED_DIVISOR, !seed)).await?;
    }
    Ok(fabric.back_up(fabric.vms.len()).await?.0)
}

impl FillReport {
    fn show(&self, json: bool) {
        if json {
            return output::result(true, self);
        }
        let rows = self.rows.iter().map(|row| {
            let [agents, storage, coordinators, _] = row.cost.by_role();
            let per_gib = |seconds| time(seconds * f64::from(1 << 30) / row.bytes as f64);
            [
                bytes(row.data_bytes),
                row.work.to_owned(),
                bytes(row.bytes),
                per_gib(row.cost.seconds),
                per_gib(row.cost.cpu_seconds),
                agents,
                storage,
                coordinators,
            ]
        });
        let [agents, storage, coordinators, _] = ROLE_HEADINGS;
        let head = ["data", "work", "bytes", "time/GiB", "CPU/GiB", agents, storage, coordinators];
        output::table(head, rows.collect()).print();
        eprintln!("for each role: processor time of all its processes, peak memory of the largest");
    }
}
