//! `outrider bench degraded`: backups and restores while one of three members is sick.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::ValueEnum;
use outrider_harness::fabric::{WAIT_TIMEOUT, coordinator_name, storage_name};
use outrider_harness::sick_disk::{SickDisk, Sickness};
use outrider_process::config::ByteSize;
use outrider_terminal::output;
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;
use tokio::time::Instant;

use crate::distribution::Distribution;
use crate::fabric::{BenchFabric, FabricSettings};
use crate::{files, standby};

/// Number of backups and restores whose median counts.
const ROUNDS: usize = 3;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// New data in each backup
    #[arg(long, default_value = "512MiB")]
    data: ByteSize,
    /// Make the leading coordinator sick instead of a storage node
    #[arg(long)]
    leader: bool,
    /// The faults to compare with a dead member
    #[arg(long, value_delimiter = ',', default_value = "frozen,hung-disk,slow-disk,no-udp")]
    faults: Vec<Fault>,
    /// Seconds after the fault at which the rates are measured
    #[arg(long, default_value_t = 30)]
    after: u16,
    /// Folder for the disks and the fabric; it needs twenty times the data
    #[arg(long)]
    dir: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Fault {
    Dead,
    Frozen,
    HungDisk,
    SlowDisk,
    NoUdp,
}

#[derive(Serialize)]
struct Report {
    faults: Vec<FaultCost>,
}

#[derive(Serialize)]
struct FaultCost {
    fault: Fault,
    /// From the fault to the end of a backup and a restore.
    first_seconds: f64,
    backup_seconds: f64,
    restore_seconds: f64,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let scratch = files::scratch(args.dir.as_deref())?;
    let volume = files::temporary_in(scratch.path())?;
    let mib = args.data.0.div_ceil(1 << 20).max(1);
    let disks = Vec::from_iter((0..ROUNDS + 2).map(|n| volume.path().join(format!("vm{n}.vhdx"))));
    disks.iter().try_for_each(|disk| standby::create(disk, mib << 20, mib))?;
    let mut faults = Vec::new();
    for &fault in [Fault::Dead].iter().chain(&args.faults) {
        faults.push(Box::pin(measure(fault, &args, scratch.path(), volume.path(), &disks)).await?);
    }
    if json {
        output::result(true, &Report { faults });
        return Ok(ExitCode::SUCCESS);
    }
    let rate = |own: f64, dead: f64| format!("{own:.2} s, {:.0}%", 100.0 * dead / own);
    let row = |cost: &FaultCost| {
        [
            cost.fault.to_possible_value().unwrap_or_default().get_name().to_owned(),
            format!("{:.1} s", cost.first_seconds),
            rate(cost.backup_seconds, faults[0].backup_seconds),
            rate(cost.restore_seconds, faults[0].restore_seconds),
        ]
    };
    let headers = ["FAULT", "FIRST BACKUP AND RESTORE", "BACKUP, RATE", "RESTORE, RATE"];
    output::table(headers, faults.iter().map(row).collect()).print();
    Ok(ExitCode::SUCCESS)
}

async fn measure(
    fault: Fault,
    args: &Args,
    scratch: &Path,
    volume: &Path,
    disks: &[PathBuf],
) -> Result<FaultCost, CommandError> {
    let settings = FabricSettings { replicas: 3, ..FabricSettings::SMALLEST };
    let mut fabric = BenchFabric::start(scratch, volume, disks, settings).await?;
    let candidates = if args.leader { coordinator_name("") } else { storage_name("s3") };
    let mut members = BTreeMap::new();
    for (place, process) in fabric.processes.iter_mut().enumerate() {
        if process.spec.name.starts_with(&candidates) {
            let disk = SickDisk::install(&mut process.spec, scratch)?;
            process.stop(WAIT_TIMEOUT).await?;
            process.restart()?;
            process.wait_ready(WAIT_TIMEOUT).await?;
            members.insert(process.spec.name.clone(), (place, disk));
        }
    }
    fabric.configs.discovered(&fabric.operator, disks.len()).await?;
    fabric.back_up(1).await?;

    let leader = coordinator_name(fabric.operator.status().await?.leader_id);
    let member = members.get(if args.leader { &leader } else { &candidates });
    let (place, disk) = member.ok_or_else(|| CommandError::new("no coordinator leads"))?;
    match fault {
        Fault::Dead => drop(fabric.processes.remove(*place)),
        Fault::Frozen => fabric.processes[*place].pause(),
        Fault::HungDisk => disk.set(Sickness::HUNG)?,
        Fault::SlowDisk => disk.set(Sickness::SLOW)?,
        Fault::NoUdp => disk.set(Sickness::NO_UDP)?,
    }
    let began = Instant::now();
    fabric.back_up(2).await?;
    fabric.restore(volume, &disks[..1]).await?;
    let first_seconds = began.elapsed().as_secs_f64();
    tokio::time::sleep_until(began + Duration::from_secs(args.after.into())).await;
    let (mut backups, mut restores) = (Distribution::default(), Distribution::default());
    // Each round adds one VM with new data to those that are unchanged.
    for count in 3..=disks.len() {
        backups.add(Duration::from_secs_f64(fabric.back_up(count).await?.0.seconds));
        restores.add(Duration::from_secs_f64(fabric.restore(volume, &disks[..1]).await?.0.seconds));
    }
    fabric.stop().await?;
    let [backup_seconds, restore_seconds] =
        [backups, restores].map(|times| times.share(0.5).as_secs_f64());
    Ok(FaultCost { fault, first_seconds, backup_seconds, restore_seconds })
}
