//! `outrider bench standby`: an update beside a restore, a failover and a failback, on the
//! simulated hypervisor.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use outrider_api as api;
use outrider_client::standbys::result_of;
use outrider_disk::{DiskFormat, DiskKind, DiskWriter, NewDisk};
use outrider_harness::fabric::wait_until;
use outrider_lab::{GuestWrite, HoldSpec, WaitFor, When};
use outrider_process::config::ByteSize;
use outrider_proto::ids::JobId;
use outrider_proto::rpc::StandbyOperation;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use super::fabric::{BenchFabric, FabricSettings, GROUP};
use super::files;

const MIB: u64 = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Data on the disk, of which 1% changes in runs of 1 MiB
    #[arg(long, default_value = "4GiB")]
    data: ByteSize,
    /// Size of the disk, if it is larger
    #[arg(long)]
    size: Option<ByteSize>,
    /// Folder for the disks and the fabric; it needs three times the data
    #[arg(long)]
    dir: Option<PathBuf>,
}

#[derive(Serialize)]
struct Report {
    restore_seconds: f64,
    update_seconds: f64,
    failover_seconds: f64,
    failback_seconds: f64,
    /// While both sides were off.
    downtime_seconds: f64,
    downtime_bytes: u64,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let scratch = files::scratch(args.dir.as_deref())?;
    let volume = files::temporary_in(scratch.path())?;
    let (disks, data_mib) = ([volume.path().join("vm.vhdx")], args.data.0.div_ceil(MIB).max(1));
    let size = args.size.map_or(0, |it| it.0).max(data_mib * MIB);
    create(&disks[0], size, data_mib)?;
    let settings = FabricSettings { hosts: 2, ..FabricSettings::SMALLEST };
    let mut fabric = BenchFabric::start(scratch.path(), volume.path(), &disks, settings).await?;
    fabric.back_up(1).await?;
    let restore_seconds = fabric.restore(volume.path(), &disks).await?.0.seconds;

    let policy = api::StandbyPolicy { hosts: vec!["host-2".into()], ..Default::default() };
    fabric.operator.call(api::standby_calls::enable().of(GROUP), &policy).await?;
    wait_until("the standby is built", TIMEOUT, async || {
        let all = fabric.operator.standbys().await?.standbys;
        Ok(all
            .iter()
            .find_map(|it| it.last_update.as_ref())
            .map(seconds)
            .transpose()?
            .ok_or_else(String::new))
    })
    .await?;
    // So that the update begins only when storage is out of the cache, as it was for the restore.
    fabric.operator.call(api::standby_calls::disable().of(GROUP), &()).await?;
    for mib in (0..data_mib).step_by(100) {
        fabric.lab.guest_write(GuestWrite::at("vm", 0, mib * MIB, MIB, mib)).await?;
    }
    fabric.lab.stop_vm("vm").await?;
    fabric.back_up(1).await?;
    files::sync(volume.path())?;
    files::forget(&fabric.segments())?;
    let update_seconds = operate(&fabric, StandbyOperation::Update).await?;
    let failover_seconds = operate(&fabric, StandbyOperation::UnplannedFailover).await?;
    for vm in fabric.lab.state().await?.vms.iter().filter(|vm| vm.host == "host-2") {
        vm.disks
            .iter()
            .flat_map(|disk| &disk.chain)
            .try_for_each(|file| files::compare(&disks[0], file))?;
    }
    let (failback_seconds, downtime_seconds, downtime_bytes) =
        fail_back(&fabric, &disks[0], data_mib).await?;
    if json {
        let report = Report {
            restore_seconds,
            update_seconds,
            failover_seconds,
            failback_seconds,
            downtime_seconds,
            downtime_bytes,
        };
        output::result(true, &report);
    } else {
        println!("restore of {}: {restore_seconds:.2} s", bytes(data_mib * MIB));
        println!(
            "update of 1%: {update_seconds:.2} s, which is {:.1}% of that",
            100.0 * update_seconds / restore_seconds
        );
        println!("failover of {}: {failover_seconds:.2} s", bytes(size));
        println!(
            "failback: {failback_seconds:.2} s; both sides were off for {downtime_seconds:.2} s, \
             in which {:.1}% of the data was written",
            100.0 * downtime_bytes as f64 / (data_mib * MIB) as f64
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// The worst case: the guest changes 1% only after the writing ahead, as it shuts down. Returns the
/// seconds in all, and the seconds and the bytes written while both sides were off.
async fn fail_back(
    fabric: &BenchFabric,
    original: &Path,
    data_mib: u64,
) -> Result<(f64, f64, u64), CommandError> {
    let lab = &fabric.lab;
    let standby = lab.state().await?.vms.into_iter().find(|vm| vm.host == "host-2");
    let standby = standby.ok_or_else(|| CommandError::new("the standby is gone"))?;
    let hold = lab
        .hold(HoldSpec {
            method: "InitiateShutdown".into(),
            vm: None,
            host: None,
            when: When::Before,
        })
        .await?;
    let writes = async {
        lab.wait(WaitFor::MethodHeld { hold }, TIMEOUT).await?;
        for mib in (0..data_mib).step_by(100) {
            lab.guest_write(GuestWrite::at(&standby.id.to_string(), 0, mib * MIB, MIB, !mib))
                .await?;
        }
        Ok(lab.release(hold).await?)
    };
    let (seconds, ()) = tokio::try_join!(operate(fabric, StandbyOperation::Failback), writes)?;
    files::compare(original, &standby.disks[0].chain[0])?;
    let all = fabric.operator.standbys().await?.standbys;
    let result = all.into_iter().find_map(|it| it.last_operation).unwrap_or_default();
    let downtime = result.stopped_unix_ms..result.started_unix_ms;
    let jobs = fabric.operator.jobs(api::JobQuery::default()).await?.into_iter();
    let during = jobs.filter(|it| it.kind == "standby" && downtime.contains(&it.created_unix_ms));
    let written = during.filter_map(|it| it.stats).map(|it| it.changed_bytes).sum();
    Ok((seconds, downtime.end.saturating_sub(downtime.start) as f64 / 1000.0, written))
}

/// Writes a disk that begins with random data, which follows from its path.
pub(super) fn create(path: &Path, size: u64, data_mib: u64) -> Result<(), CommandError> {
    let mut disk =
        DiskWriter::create(path, &NewDisk::of(DiskFormat::Vhdx, DiskKind::Dynamic, size))?;
    let mut random =
        blake3::Hasher::new().update(path.as_os_str().as_encoded_bytes()).finalize_xof();
    let mut block = vec![0; MIB as usize];
    for mib in 0..data_mib {
        random.fill(&mut block);
        disk.write_at(mib * MIB, &block)?;
    }
    Ok(disk.close()?)
}

async fn operate(fabric: &BenchFabric, operation: StandbyOperation) -> Result<f64, CommandError> {
    let id = JobId::random().to_string();
    let request = api::StandbyRequest {
        id: id.clone(),
        operation,
        vms: vec![api::WantedStandby { vm: "vm".into(), ..Default::default() }],
        ..Default::default()
    };
    let mut standbys =
        fabric.operator.call(api::standby_calls::operate(), &request).await?.standbys;
    fabric.operator.follow_standbys(&id, &mut standbys, |_, _| ()).await?;
    seconds(
        standbys
            .iter()
            .find_map(|it| result_of(it, &id))
            .ok_or_else(|| CommandError::new("the standby is gone"))?,
    )
}

fn seconds(result: &api::StandbyResult) -> Result<f64, CommandError> {
    match result.failure.as_str() {
        "" => Ok(Duration::from_millis(result.ended_unix_ms.saturating_sub(result.began_unix_ms))
            .as_secs_f64()),
        failure => Err(CommandError::new(format!("the {} failed {failure}", result.operation))),
    }
}
