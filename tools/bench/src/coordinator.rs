//! `outrider bench coordinator`: simulated agents against real coordinator processes, over real gRPC on loopback.
//!
//! | file | idea |
//! | --- | --- |
//! | `members` | the coordinator processes and their resource use |
//! | `fleet` | agents: inventories, migrations, and backups that store nothing |
//! | `consoles`, `http` | open consoles and scrapes, and their connections |
//! | `storage` | storage nodes that only sign receipts |

mod consoles;
mod fleet;
mod members;
mod storage;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::facts::Facts;
use outrider_coordinator::sizing::MadeUp;
use outrider_process::identity::Identity;
use outrider_process::io::fs;
use outrider_proto::role::Role;
use outrider_proto::time::DAY;

use self::fleet::Fleet;
use self::members::CoordinatorProcesses;
use super::distribution::Distribution;
use super::measure::{self, Measurement};
use super::memory;
use outrider_client::Operator;
use outrider_setup::fabric::FabricDir;
use outrider_terminal::CommandError;
use outrider_terminal::CommandResult;
use outrider_terminal::output::bytes;

/// Targets for deciding on a change, and for taking over after a leader's death.
const DECISION_GOAL: Duration = Duration::from_millis(200);
const FAILOVER_GOAL: Duration = Duration::from_secs(3);
/// Size of one append in the benchmark of the disk alone: about that of a small Raft entry.
const LOG_ENTRY_BYTES: usize = 4096;
const NOTE: &str = "all processes share this machine: compare runs on one machine only";

/// Goal for one decision about what is due.
const SCHEDULING_GOAL: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// VMs, spread over the hosts
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    vms: u32,
    /// Hosts, each with an agent
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(2..=10_000))]
    hosts: u32,
    /// Live migrations
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    migrations_per_second: u32,
    /// Round trip between coordinators, milliseconds
    #[arg(long, default_value_t = 0, value_name = "MS")]
    rtt: u64,
    /// Coordinators
    #[arg(long, default_value = "3", value_parser = ["1", "3", "5"])]
    members: String,
    /// VMs that are backed up once
    #[arg(long, default_value_t = 500, value_name = "N")]
    backups: u32,
    /// Recovery points of each VM in a synthetic state that is measured by itself; 0: none is made
    #[arg(long, default_value_t = 30, value_name = "N")]
    points: u32,
    /// Measure the synthetic state only
    #[arg(long)]
    state_only: bool,
    /// How long VMs migrate
    #[arg(long, default_value = "20s", value_parser = outrider_terminal::duration, value_name = "TIME")]
    migrate_for: Duration,
    /// Consoles that are open for as long again; 0: console and metrics are not measured
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = clap::value_parser!(u32).range(..=400))]
    consoles: u32,
    /// Where the coordinators keep their data: on the disk to be measured
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Fail when a goal is missed
    #[arg(long)]
    check: bool,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    if fs::is_tmpfs(&dir)? {
        return Err(CommandError::refused(format!(
            "{} is in memory: what a coordinator waits for most is its disk",
            dir.display()
        ))
        .hint("Name a folder on the disk that coordinators will use: --dir DIR."));
    }
    let scratch = tempfile::Builder::new().prefix("outrider-bench-").tempdir_in(&dir)?;
    let mut measures = if args.points > 0 { synthetic_state(&args) } else { Vec::new() };
    if args.state_only {
        return Ok(measure::show(measures, args.check, json, NOTE));
    }
    let count: u64 = args.members.parse()?;
    let disk = disk_alone(scratch.path())?;

    let fabric = FabricDir::create(&scratch.path().join("fabric"))?;
    let rtt = Duration::from_millis(args.rtt);
    let mut members =
        CoordinatorProcesses::start(scratch.path(), &fabric, count, rtt, args.hosts).await?;
    let identity = |role, name: &str| -> Result<Arc<Identity>, CommandError> {
        Ok(Arc::new(Identity::load(&fabric.issue(role, name, DAY)?)?))
    };
    let operator =
        Operator::new(members.addresses(), identity(Role::Operator, "bench")?, FAILOVER_GOAL * 10);
    let signers = storage::attach(&members.addresses(), &identity, fabric.id()).await?;
    let empty = members.memory();

    let fleet = Fleet::start(&args, &members.addresses(), &identity, signers).await?;
    let placed = fleet.all_placed(&operator).await?;
    let full = members.memory();
    let (commits, commit) = fleet.back_up(&operator, args.backups.min(args.vms)).await?;
    let decisions = fleet.migrate(args.migrations_per_second, args.migrate_for).await?;
    let busy = members.memory();
    let of_consoles = match args.consoles {
        0 => Vec::new(),
        _ => consoles::measure(&args, &members, &fleet, &operator).await?,
    };

    let take_over = if count > 1 {
        let leader = operator.status().await?.leader_id;
        let killed = Instant::now();
        members.kill(leader)?;
        let served = fleet.next_leader(&operator, leader).await?;
        let attached = fleet.all_attached(killed).await?;
        Some((served.duration_since(killed), attached))
    } else {
        None
    };
    fleet.stop().await;
    members.stop().await?;

    let a_vm = full.resident.saturating_sub(empty.resident) / u64::from(args.vms) / count;
    let rate = f64::from(args.backups.min(args.vms)) / commits.as_secs_f64().max(1e-9);
    measures.push(Measurement::plain(
        "one append and sync, the disk alone",
        disk.text(),
        disk.facts(),
    ));
    measures.push(Measurement::time("all VMs reported and placed", placed, None));
    measures.push(Measurement::plain(
        "backups a second, seven changes each",
        format!("{rate:.1}"),
        Facts::Rate { per_second: rate },
    ));
    measures.push(Measurement::plain("one commit", commit.text(), commit.facts()));
    measures.push(Measurement {
        goal: format!("99% in {} ms", DECISION_GOAL.as_millis()),
        kept: decisions.lost() == 0 && decisions.share(0.99) < DECISION_GOAL,
        ..Measurement::plain("a VM moved: claim to decision", decisions.text(), decisions.facts())
    });
    if let Some((served, attached)) = take_over {
        measures.push(Measurement::time(
            "leader killed: another one serves",
            served,
            Some(FAILOVER_GOAL),
        ));
        measures.push(Measurement::time("leader killed: all agents are back", attached, None));
    }
    measures.push(Measurement::plain(
        "memory of a member",
        format!("{}, at most {}", bytes(busy.resident / count), bytes(busy.peak)),
        Facts::Memory { resident_bytes: busy.resident / count, peak_bytes: busy.peak },
    ));
    measures.push(Measurement::plain(
        "memory of a member for each VM",
        bytes(a_vm),
        Facts::Bytes { bytes: a_vm },
    ));
    measures.extend(of_consoles);
    Ok(measure::show(measures, args.check, json, NOTE))
}

/// Measures a generated state with a long history, which a run of a few seconds could not create.
fn synthetic_state(args: &Args) -> Vec<Measurement> {
    let before = memory::start_peak();
    let state = MadeUp::new(args.vms, args.hosts, args.points);
    let used = before.map(memory::peak_above).unwrap_or_default();
    let costs = state.costs();
    let pages = state.page_costs();
    let small_pages = MadeUp::new(args.vms, args.hosts, args.points.div_ceil(100)).page_costs();
    let things = u64::from(args.vms) * u64::from(args.points.max(1));
    vec![
        Measurement::plain(
            "synthetic state: memory, and for each point",
            format!("{}, {}", bytes(used), bytes(used / things)),
            Facts::StateSize { bytes: used, points: things },
        ),
        Measurement::plain(
            "synthetic state: snapshot, and for each point",
            format!("{}, {}", bytes(costs.snapshot_bytes), bytes(costs.snapshot_bytes / things)),
            Facts::StateSize { bytes: costs.snapshot_bytes, points: things },
        ),
        Measurement::time("synthetic state: copy for a snapshot", costs.copy, None),
        Measurement::time("synthetic state: writing the snapshot", costs.encode, None),
        Measurement::time(
            "synthetic state: scheduling decision",
            costs.decide,
            Some(SCHEDULING_GOAL),
        ),
        Measurement::time(
            "synthetic state: the same when all groups are due",
            costs.decide_due,
            Some(SCHEDULING_GOAL),
        ),
        Measurement::time(
            "synthetic state: the same while all VMs wait",
            costs.decide_queued,
            Some(SCHEDULING_GOAL),
        ),
        growth("synthetic state: a page of points", pages.points, small_pages.points),
        growth(
            "synthetic state: the same for a scoped user",
            pages.scoped_points,
            small_pages.scoped_points,
        ),
        growth("synthetic state: a page of off-site copies", pages.copies, small_pages.copies),
    ]
}

/// Compares a time with that in a state with a hundredth of the points, but at least one for each VM.
fn growth(name: &'static str, time: Duration, small_time: Duration) -> Measurement {
    let seconds = time.as_secs_f64();
    let ratio = seconds / small_time.as_secs_f64().max(1e-9);
    let text = format!("{:.2} ms, {ratio:.1} times that of a small state", seconds * 1e3);

    Measurement::plain(name, text, Facts::Growth { seconds, ratio })
}

/// Latency of syncs to the coordinators' disk without other load.
fn disk_alone(dir: &Path) -> Result<Distribution, CommandError> {
    let path = dir.join("sync");
    let mut file = std::fs::File::create(&path)?;
    let mut times = Distribution::default();
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(1) {
        let one = Instant::now();
        file.write_all(&[7; LOG_ENTRY_BYTES])?;
        file.sync_data()?;
        times.add(one.elapsed());
    }
    drop(file);
    std::fs::remove_file(&path)?;
    Ok(times)
}
