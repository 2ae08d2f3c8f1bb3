//! `outrider bench large`: the cost of one VM of any size whose chunks all differ.
//!
//! Its content compresses to almost nothing. So the figures show how the work for each chunk grows
//! with their number, and not the rate of real data.

mod hashed_restore;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures::future::try_join;
use outrider_api as api;
use outrider_harness::fabric::{WAIT_TIMEOUT, wait_until};
use outrider_lab::{GateSpec, LabControl, MigrationKind, WaitFor};
use outrider_process::config::ByteSize;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use crate::cost::{ROLE_HEADINGS, WorkCost, time};
use crate::fabric::{BenchFabric, FabricSettings, GROUP, STORAGE_NODE};
use crate::files;
use crate::generated_disk::{GeneratedDisk, VM};

const GIB: f64 = (1 << 30) as f64;
const TARGET: &str = "site";
const FIRST_HOST: &str = "host-1";
const SECOND_HOST: &str = "host-2";
/// Chunks that change before the incremental backup, whatever the size of the disk.
const CHANGED_CHUNKS: u64 = 32;
/// Longer than any run; a backup that fails ends the wait.
const READ_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Size of the disk
    #[arg(long, default_value = "100GiB")]
    size: ByteSize,
    /// Folder for the fabric; it needs sparse files, and a hundredth of the size
    #[arg(long)]
    dir: Option<PathBuf>,
}

#[derive(Serialize)]
struct LargeOutput {
    disk_bytes: u64,
    /// After the first backup.
    stored_bytes: u64,
    /// BLAKE3 of both the disk and its restore.
    hash: String,
    rows: Vec<StepCost>,
}

#[derive(Serialize)]
struct StepCost {
    work: &'static str,
    /// For each GiB of the disk.
    cpu_seconds_per_gib: f64,
    #[serde(flatten)]
    cost: WorkCost,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let scratch = files::scratch(args.dir.as_deref())?;
    let settings = FabricSettings { coordinators: Some(3), hosts: 2, ..FabricSettings::SMALLEST };
    let (disk, mut fabric) =
        GeneratedDisk::in_fabric(scratch.path(), args.size.0, settings).await?;
    let mut rows = Vec::new();
    let mut record = |work: &'static str, cost: WorkCost| {
        eprintln!("{work}: {}", time(cost.seconds));
        let cpu_seconds_per_gib = cost.cpu_seconds / (disk.size as f64 / GIB);
        rows.push(StepCost { work, cpu_seconds_per_gib, cost });
    };

    record("first backup", Box::pin(disturbed_backup(&mut fabric, disk.size)).await?);
    let stored_bytes = fabric.stored_bytes();
    record("first copy", first_copy(&fabric, &scratch.path().join(TARGET)).await?);

    // The commit starts the copy, so the two cannot be measured apart.
    disk.change(&fabric, CHANGED_CHUNKS, 1).await?;
    let meter = fabric.meter();
    fabric.back_up(1).await?;
    fabric.command(&["target", "copy", TARGET, "--wait"]).await?;
    record("incremental and its copy", meter.stop(Instant::now()));

    record("verification", fabric.command(&["verify", "content", "--vm", VM]).await?);
    record("garbage collection", fabric.remove_older_points().await?);

    // It comes last, so that it also shows what garbage collection has kept.
    let meter = fabric.meter().with_this_process();
    let restored_hash = Box::pin(hashed_restore::run(&fabric.operator)).await?;
    record("restore", meter.stop(Instant::now()));

    fabric.lab.stop_vm(VM).await?;
    let hash = disk.hash().await?;
    if restored_hash != hash {
        return Err(CommandError::new("the restored disk differs from its source")
            .because(format!("its hash is {restored_hash} instead of {hash}")));
    }

    let result = LargeOutput { disk_bytes: disk.size, stored_bytes, hash: hash.to_string(), rows };
    if json {
        output::result(true, &result);
    } else {
        print_table(&result);
    }
    Ok(ExitCode::SUCCESS)
}

/// The leader changes after a third of the disk, and the VM migrates after two thirds.
async fn disturbed_backup(fabric: &mut BenchFabric, size: u64) -> Result<WorkCost, CommandError> {
    let lab = LabControl::connect(fabric.configs.lab_address).await?;
    let operator = fabric.configs.connect()?;
    let gate_at = |budget| GateSpec { vm: VM.into(), host: Some(FIRST_HOST.into()), budget };
    let first_gate = lab.set_gate(gate_at(size / 3)).await?;
    let second_gate = lab.set_gate(gate_at(size / 3 * 2)).await?;

    let disturbances = async {
        lab.wait(WaitFor::GateBlocked { gate: first_gate }, READ_TIMEOUT).await?;
        let old_leader = operator.status().await?.leader_id;
        wait_until("another coordinator leads", WAIT_TIMEOUT, async || {
            let leader = operator.status().await?.leader_id;
            if leader != old_leader && leader != 0 {
                return Ok(Ok(()));
            }
            let request = api::TransferLeaderRequest { id: 0 };
            operator.call(api::coordinator_calls::transfer_leader(), &request).await?;
            Ok(Err(format!("coordinator {leader} leads")))
        })
        .await?;
        lab.release_gate(first_gate).await?;

        lab.wait(WaitFor::GateBlocked { gate: second_gate }, READ_TIMEOUT).await?;
        lab.migrate(VM, SECOND_HOST, MigrationKind::Live).await?;
        wait_until("the backup follows its VM", WAIT_TIMEOUT, async || {
            let jobs = operator.jobs(api::JobQuery::default()).await?;
            let has_moved = jobs.iter().any(|job| job.host == SECOND_HOST);
            Ok(has_moved.then_some(()).ok_or_else(|| format!("{SECOND_HOST} has no job")))
        })
        .await?;
        lab.release_gate(second_gate).await?;
        Ok::<_, CommandError>(())
    };

    let ((cost, _), ()) = try_join(fabric.back_up(1), disturbances).await?;
    Ok(cost)
}

async fn first_copy(fabric: &BenchFabric, folder: &Path) -> Result<WorkCost, CommandError> {
    std::fs::create_dir(folder)?;
    let folder = folder.display().to_string();
    fabric.command(&["target", "add", TARGET, folder.as_str(), "--node", STORAGE_NODE]).await?;

    let meter = fabric.meter();
    let policy =
        ["target", "policy", "add", "all", "--group", GROUP, "--to", TARGET, "--keep-last", "2"];
    fabric.command(&policy).await?;
    fabric.command(&["target", "copy", TARGET, "--wait"]).await?;
    Ok(meter.stop(Instant::now()))
}

fn print_table(result: &LargeOutput) {
    let rows = result.rows.iter().map(|row| {
        let [agents, storage, coordinators, _] = row.cost.by_role();
        let per_gib = format!("{:.3}", row.cpu_seconds_per_gib);
        [row.work.to_owned(), time(row.cost.seconds), per_gib, agents, storage, coordinators]
    });
    let [agents, storage, coordinators, _] = ROLE_HEADINGS;
    let headings = ["work", "time", "CPU-s per GiB", agents, storage, coordinators];
    output::right(output::table(headings, rows.collect()), &[1, 2, 3, 4, 5]).print();

    println!(
        "\n{} are stored in {}, and their restore has the hash of the source.",
        output::bytes(result.disk_bytes),
        output::bytes(result.stored_bytes)
    );
    eprintln!("each role shows its processor time, and the peak memory of its largest process");
}
