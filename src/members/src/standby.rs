//! `outrider standby`: policies, and the state of the standbys.

pub(super) mod local;
mod operation;

use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use outrider_api::standbys::{Standby, StandbyList};
use outrider_proto::rpc::{self, StandbyOperation};
use outrider_terminal::{CommandResult, duration, output};

use self::operation::{FailbackArgs, FailoverArgs, Selection, StartArgs, SwitchArgs};
use super::connect::Connection;
use super::restore::switch;
use super::show;

const HEADERS: [&str; 7] = ["VM", "host", "state", "data from", "lag", "last test", "doing"];

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Keep a standby of each VM of a group; replaces the group's standby policy
    Enable {
        /// Its name or id
        group: String,
        /// The standbys are spread over these hosts
        #[arg(long, required = true, value_name = "HOST")]
        to_host: Vec<String>,
        /// After a failover, connect what was connected to the switch OLD to NEW (* is any other)
        #[arg(long = "switch", value_name = "OLD=NEW", value_parser = switch)]
        switches: Vec<rpc::SwitchChoice>,
        /// Create the standbys of VMs on the volume OLD in the folder NEW (* is any other); by default the host chooses
        #[arg(long = "volume", value_name = "OLD=NEW", value_parser = switch)]
        volumes: Vec<rpc::SwitchChoice>,
        /// Raise an alarm if a standby lacks a recovery point for so long
        #[arg(long, default_value = "1h", value_parser = duration, value_name = "TIME")]
        max_lag: Duration,
        /// Test each standby at this interval
        #[arg(long, value_parser = duration, value_name = "TIME")]
        test_every: Option<Duration>,
        /// Start these VMs first, one after the other
        #[arg(long, value_delimiter = ',', value_name = "VM,VM")]
        start_order: Vec<String>,
        /// An isolated switch for tests. Without it, libvirt hosts make a network for each test
        #[arg(long, value_name = "SWITCH")]
        test_network: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Stop updating the standbys of a group; they stay until `remove`
    Disable {
        /// Its name or id
        group: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// List the standbys and their policies
    List(Connection),
    /// Show the standby of a VM
    Show {
        /// Its name or id
        vm: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Boot standbys together in isolation, and discard what they write
    Test(StartArgs),
    /// Run standbys in the place of their originals
    Failover(FailoverArgs),
    /// Go back to the originals, with all that the standbys have written
    Failback(FailbackArgs),
    /// Go back to the originals as they are; what the standbys have written is kept only as recovery points
    Undo(SwitchArgs),
    /// Make a failover permanent
    Commit {
        #[command(flatten)]
        selection: Selection,
        /// Show the plan, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Bring standbys to the newest recovery point now
    Update(Selection),
    /// Read standbys, and compare them with their recovery points
    Verify(Selection),
    /// Discard what was changed in standbys outside Outrider
    Resync(Selection),
    /// Delete standbys; a policy builds them anew
    Remove {
        #[command(flatten)]
        selection: Selection,
        /// Also if they were changed outside Outrider, or lack files
        #[arg(long)]
        force: bool,
    },
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    let pending = match command {
        Command::Enable {
            group,
            to_host: hosts,
            switches,
            volumes,
            max_lag,
            test_every,
            start_order,
            test_network,
            connection,
        } => {
            let policy = rpc::StandbyPolicy {
                hosts,
                switches,
                volumes,
                max_lag_ms: millis(max_lag),
                test_every_ms: test_every.map_or(0, millis),
                start_order,
                test_network: test_network.unwrap_or_default(),
            };
            let operator = connection.open()?;
            let before = operator.standbys("").await?.policies;
            let request = rpc::GroupStandbyPolicy { group, policy: Some(policy) };
            let after = operator.set_standby_policy(request).await?;
            for old in before {
                let kept =
                    after.policies.iter().filter(|it| it.group == old.group).flat_map(options);
                let (kept, mut dropped) = (Vec::from_iter(kept), options(&old));
                dropped.retain(|it| !kept.contains(it));
                if !dropped.is_empty() {
                    eprintln!(
                        "warning: the policy no longer has {}: `enable` replaces all of it, and \
                         `outrider audit` shows the old values",
                        dropped.join(", ")
                    );
                }
            }
            return Ok(list(&after, json));
        }
        Command::Disable { group, connection } => {
            return Ok(list(
                &connection
                    .open()?
                    .set_standby_policy(rpc::GroupStandbyPolicy { group, policy: None })
                    .await?,
                json,
            ));
        }
        Command::List(connection) => {
            return Ok(list(&connection.open()?.standbys("").await?, json));
        }
        Command::Show { vm, connection } => {
            let standby =
                show::one("standby", &vm, connection.open()?.standbys(&vm).await?.standbys)?;
            show::print(
                json,
                ("standby", Standby::from(&standby)),
                HEADERS.into_iter().zip(row(&standby)).chain(details(&standby)),
            );
            return Ok(ExitCode::SUCCESS);
        }
        Command::Test(args) => args.prepare(StandbyOperation::Test),
        Command::Failover(args) => args.prepare(),
        Command::Failback(args) => args.prepare(),
        Command::Undo(args) => args.prepare(StandbyOperation::Undo),
        Command::Commit { selection, dry_run } => {
            selection.prepare(StandbyOperation::Commit).dry(dry_run)
        }
        Command::Update(selection) => selection.prepare(StandbyOperation::Update),
        Command::Verify(selection) => selection.prepare(StandbyOperation::Verify),
        Command::Resync(selection) => selection.prepare(StandbyOperation::Resync),
        Command::Remove { selection, force } => {
            selection.prepare(StandbyOperation::Remove).with(|it| it.force = force)
        }
    };
    pending.run(json).await
}

/// The optional flags that a policy was given.
fn options(of: &rpc::GroupStandbyPolicy) -> Vec<&'static str> {
    let Some(policy) = &of.policy else { return Vec::new() };
    let all = [
        ("--switch", policy.switches.is_empty()),
        ("--volume", policy.volumes.is_empty()),
        ("--start-order", policy.start_order.is_empty()),
        ("--max-lag", matches!(policy.max_lag_ms, 0 | 3_600_000)),
        ("--test-every", policy.test_every_ms == 0),
        ("--test-network", policy.test_network.is_empty()),
    ];
    all.into_iter().filter(|(_, is_unset)| !is_unset).map(|(flag, _)| flag).collect()
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn list(all: &rpc::StandbyList, json: bool) -> ExitCode {
    if json {
        output::result(true, &StandbyList::from(all));
        return ExitCode::SUCCESS;
    }
    match all.standbys.is_empty() {
        true => println!(
            "no VM has a standby; `outrider standby enable GROUP --to-host HOST` gives one to each VM of a group"
        ),
        false => println!("{}", output::table(HEADERS, all.standbys.iter().map(row).collect())),
    }
    for (group, policy) in
        all.policies.iter().filter_map(|it| Some((&it.group, it.policy.as_ref()?)))
    {
        let mappings: String = policy
            .switches
            .iter()
            .chain(&policy.volumes)
            .map(|it| format!("; {}={}", it.from, it.to))
            .collect();
        println!(
            "{}",
            output::plain(&format!(
                "group {group} has its standbys on {}{mappings}",
                policy.hosts.join(", ")
            ))
        );
    }
    for rpc::SkippedStandby { name, reason } in &all.uncovered {
        println!("{}", output::plain(&format!("{name}: {reason}")));
    }
    for standby in all.standbys.iter().filter(|it| !it.problem.is_empty()) {
        println!(
            "{}",
            output::plain(&format!("{}: {}; {}", standby.name, standby.problem, standby.remedy))
        );
    }
    ExitCode::SUCCESS
}

fn row(standby: &rpc::Standby) -> [String; 7] {
    let test = standby.last_test.as_ref().map(|it| {
        format!(
            "{}, {}",
            if it.failure.is_empty() { took(it) } else { "failed".into() },
            output::ago(it.ended_unix_ms)
        )
    });
    let lack = Some(standby.missing_disks)
        .filter(|it| *it > 0)
        .map(|it| format!(", without {it} of its disks"));
    [
        standby.name.clone(),
        standby.host.clone(),
        standby.state.clone() + &lack.unwrap_or_default(),
        output::time(standby.taken_unix_ms),
        Some(standby.lag_ms).filter(|it| *it > 0).map(output::millis).unwrap_or_default(),
        test.unwrap_or_default(),
        standby.progress.as_ref().map(|it| it.step.clone()).unwrap_or_default(),
    ]
    .map(|it| output::or_dash(&it))
}

fn details(standby: &rpc::Standby) -> impl Iterator<Item = (&'static str, String)> {
    let result = |it: &Option<rpc::StandbyResult>| it.as_ref().map(sentence).unwrap_or_default();
    let all = [
        ("job", standby.progress.as_ref().map(|it| it.job_id.clone()).unwrap_or_default()),
        ("recovery point", standby.point_id.clone()),
        ("update", result(&standby.last_update)),
        ("test", result(&standby.last_test)),
        ("operation", result(&standby.last_operation)),
        ("problem", standby.problem.clone()),
        ("next", standby.remedy.clone()),
    ];
    all.into_iter().filter(|(_, value)| !value.is_empty())
}

fn took(result: &rpc::StandbyResult) -> String {
    output::millis(result.ended_unix_ms.saturating_sub(result.began_unix_ms))
}

fn sentence(result: &rpc::StandbyResult) -> String {
    let outcome = match result.failure.as_str() {
        "" => format!("the {} took {}", result.operation(), took(result)),
        failure => format!("the {} failed {failure}", result.operation()),
    };
    let since = |from: u64| output::millis(result.started_unix_ms.saturating_sub(from));
    let measured = match (result.operation(), result.stopped_unix_ms, result.started_unix_ms) {
        (StandbyOperation::Test, _, 1..) => {
            format!("time to start: {}", since(result.began_unix_ms))
        }
        (_, stopped @ 1.., 1..) => format!("downtime: {}", since(stopped)),
        _ => String::new(),
    };
    let parts = [&outcome, &measured, &result.summary]
        .into_iter()
        .chain(&result.warnings)
        .filter(|it| !it.is_empty());
    Vec::from_iter(parts.map(String::as_str)).join("; ")
}
