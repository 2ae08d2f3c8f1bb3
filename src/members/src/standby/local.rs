//! `outrider node standby`: the standbys of this host, without coordinators.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use outrider_api as api;
use outrider_node::Config;
use outrider_node::restore::standby::{LocalStandbys, running_original};
use outrider_process::runtime::clock::SystemClock;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::rpc::{StandbyOptions, StandbyPhase, StandbyReport};
use outrider_setup::config::{ProcessRole, load_as_service};
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use super::operation::BootArgs;
use crate::doctor;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Start the standbys of these VMs, in this order. Without coordinators, nothing can check that the originals are off
    #[arg(long, value_name = "VM", num_args = 1..)]
    failover: Vec<String>,
    /// Start all standbys of this host, after the named ones. Skips VMs that were deleted or off
    #[arg(long)]
    failover_all: bool,
    /// Start a standby even if it was changed outside Outrider, if it has data that a restore has
    /// discarded, or if coordinators answer that its original may be running
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    boot: BootArgs,
    /// The configuration (TOML); that of the installed service by default
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

#[derive(Serialize)]
struct LocalOutput {
    standbys: Vec<api::LocalStandby>,
    failures: Vec<String>,
}

pub(crate) async fn run(args: Args, json: bool) -> CommandResult {
    let file = args.config.map_or_else(|| doctor::installed(ProcessRole::Node), Ok)?;
    let (config, tasks): (Config, _) =
        (load_as_service(ProcessRole::Node, &file)?, TaskGroup::new("standbys"));
    let hypervisor = outrider_backends::connect_for_standbys(&config, &tasks).await?;
    let hypervisor = hypervisor
        .ok_or_else(|| CommandError::refused("only Hyper-V and libvirt hosts keep standbys"))?;
    let host = LocalStandbys {
        hypervisor,
        state_dir: config.standby_state_dir(),
        clock: Arc::new(SystemClock::new()),
    };
    let mut all = host.overview().await?;
    let mut chosen =
        args.failover.iter().map(|vm| position(&all, vm)).collect::<Result<Vec<_>, _>>()?;
    chosen.extend(Vec::from_iter(
        (0..all.len()).filter(|at| args.failover_all && !chosen.contains(at)),
    ));
    let (options, mut failures) = (
        StandbyOptions { boot_check: args.boot.check(), force: args.force, ..Default::default() },
        Vec::new(),
    );
    let probes = chosen.iter().map(async |at| match args.force {
        true => None,
        false => Some(running_original(&config, &all[*at].vm).await? + ", or add --force"),
    });
    let obstacles = futures::future::join_all(probes).await;
    for (number, (at, obstacle)) in chosen.iter().zip(obstacles).enumerate() {
        let report @ StandbyReport { vm, name, .. } = &all[*at];
        let is_left = report.is_dormant
            && report.phase() != StandbyPhase::FailedOver
            && number >= args.failover.len();
        let dormant = "its original was deleted or was off: name it with --failover to start it";
        if let Some(why) = obstacle.or(is_left.then(|| dormant.to_owned())) {
            eprintln!("{name}: skipped: {why}");
            failures.push(format!("{name}: {why}"));
            continue;
        }
        eprintln!("{name}: starting the standby, after any update that is in progress");
        let said = match host.fail_over(vm, options.clone()).await {
            Ok((started, notes)) => format!(
                "{name}: {}; the VM lacks what the original wrote after {}",
                notes.join("; "),
                output::time(started.taken_unix_ms)
            ),
            Err(error) => {
                failures.push(format!("{name}: {error}"));
                format!("{name}: the failover failed: {error}")
            }
        };
        eprintln!("{said}");
    }
    if !chosen.is_empty() {
        all = host.overview().await?;
    }
    let (standbys, ok): (Vec<api::LocalStandby>, _) = (api::list(&all), failures.is_empty());
    if json {
        output::result(ok, &LocalOutput { standbys, failures });
    } else {
        let row = |it: api::LocalStandby| {
            let problem = match it.problem.as_str() {
                "" if it.is_dormant && it.state == "ready" => "its original was deleted or was off",
                problem => problem,
            };
            [it.name, it.state, output::time(it.taken_unix_ms), it.vm, output::or_dash(problem)]
        };
        output::table(
            ["VM", "state", "data from", "id", "problem"],
            standbys.into_iter().map(row).collect(),
        )
        .print();
    }
    Ok(if ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Of several standbys with one name, it means the only one whose original was in use.
fn position(all: &[StandbyReport], vm: &str) -> Result<usize, CommandError> {
    let name = crate::show::spelling(vm, all.iter().map(|standby| &standby.name))?;
    let matching =
        Vec::from_iter((0..all.len()).filter(|at| all[*at].name == name || all[*at].vm == vm));
    let in_use = Vec::from_iter(matching.iter().copied().filter(|at| !all[*at].is_dormant));

    match (&matching[..], &in_use[..]) {
        ([at], _) | (_, [at]) => Ok(*at),
        _ => Err(CommandError::refused(format!(
            "this host has {} standbys of a VM called {vm:?}",
            matching.len()
        ))
        .hint("`outrider node standby` lists their names and ids.")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_means_the_standby_whose_original_exists() {
        let report = |vm: &str, is_dormant| StandbyReport {
            vm: vm.into(),
            name: "web".into(),
            is_dormant,
            ..StandbyReport::default()
        };

        let rebuilt = [report("former", true), report("present", false)];
        assert_eq!(position(&rebuilt, "web").ok(), Some(1));
        assert_eq!(position(&rebuilt, "former").ok(), Some(0));
        assert_eq!(position(&rebuilt[..1], "web").ok(), Some(0));
        assert!(position(&[report("one", false), report("other", false)], "web").is_err());
    }
}
