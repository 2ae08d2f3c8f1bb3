//! `outrider rollback`

use std::time::Duration;

use clap::Args as ClapArgs;
use outrider_client::Operator;
use outrider_proto::model::HostFeature;
use outrider_proto::rpc;
use outrider_terminal::{CommandError, CommandResult, Exit};

use crate::connect::Connection;
use crate::restore::{RunMode, boot_timeout_ms, has_feature, many, past, run_one};
use crate::wait::WaitArgs;
use crate::which::PointArgs;

/// Turns VMs off, and writes what differs from a recovery point to their disks. They keep their
/// GUIDs, configurations and cluster roles. Their present state is stored first, as the way back.
#[derive(Debug, ClapArgs)]
pub(super) struct Args {
    #[command(flatten)]
    which: PointArgs,
    /// The newest recovery point that was taken before this time: 2026-12-24T18:00, 2026-12-24, or
    /// 6h for six hours ago
    #[arg(long, value_name = "TIME", value_parser = past, conflicts_with = "point")]
    before: Option<u64>,
    /// For a VM with an unusual change, the last recovery point before that change. Without
    /// --before, other VMs are left out
    #[arg(long, conflicts_with = "point")]
    before_change: bool,
    /// Compare only what change tracking names. The next backup then compares all data
    #[arg(long)]
    quick: bool,
    /// Hold the recovery point with the VM's present state until `point release`
    #[arg(long)]
    keep_replaced: bool,
    /// Do not store the VM's present state first. The rollback cannot be undone
    #[arg(long, conflicts_with = "keep_replaced")]
    discard: bool,
    /// Roll a VM back that has run since it was restored, and discard what it has written
    #[arg(long)]
    again: bool,
    /// Roll back although the VM would exist twice or get no new generation ID, or a host cannot
    /// tell whether a clone builds on it
    #[arg(long)]
    force: bool,
    /// Start the VM afterwards
    #[arg(long)]
    power_on: bool,
    /// Start the VM and see whether it boots: within TIME its guest agent (Hyper-V: its heartbeat
    /// service) must answer, or a login prompt must appear on its serial console
    #[arg(
        long,
        value_name = "TIME",
        num_args = 0..=1,
        default_missing_value = "5m",
        value_parser = outrider_terminal::duration
    )]
    boot_check: Option<Duration>,
    /// With --boot-check: only this text on the serial console counts (QEMU)
    #[arg(long, value_name = "TEXT", requires = "boot_check")]
    boot_text: Option<String>,
    /// With --boot-check: a settled picture on the screen counts, too (QEMU)
    #[arg(long, requires = "boot_check", conflicts_with = "boot_text")]
    boot_screen: bool,
    /// Show what would be done, and do nothing. With an obstacle, `ok` in the JSON is false
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// With --dry-run: exit with 3 if the plan has an obstacle, or a VM that its host has not checked
    #[arg(long, requires = "dry_run")]
    check: bool,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    if !args.discard {
        require_way_back(&operator).await?;
    }

    let mode = RunMode { dry_run: args.dry_run, check: args.check, wait: args.wait };
    let boot_check = args.boot_check.map(|timeout| rpc::BootCheck {
        patience_ms: boot_timeout_ms(timeout),
        text: args.boot_text.unwrap_or_default(),
        screen: args.boot_screen,
        port: String::new(),
    });
    let options = rpc::RestoreRequest {
        rollback: true,
        quick: args.quick,
        keep_replaced: args.keep_replaced,
        discard: args.discard,
        again: args.again,
        force: args.force,
        power_on: args.power_on,
        boot_check,
        ..rpc::RestoreRequest::default()
    };

    if !args.which.is_several() && args.before.is_none() && !args.before_change {
        let (point_id, vm) = args.which.first();
        let request = rpc::RestoreRequest { point_id, vm, ..options };
        return run_one(&operator, request, mode, json).await;
    }

    let request = rpc::RestoresRequest {
        // 0 would stand for the newest point.
        before_unix_ms: args.before.map_or(0, |before_ms| before_ms.max(1)),
        before_change: args.before_change,
        will_confirm: args.wait.wait,
        options: Some(options),
        ..args.which.request()
    };
    many::run_request(&operator, request, mode, json).await
}

/// A coordinator of 0.6.0 would roll back without a way back. It lists that feature for no host.
async fn require_way_back(operator: &Operator) -> Result<(), CommandError> {
    let hosts = operator.hosts().await?;
    let can_roll_back = has_feature(&hosts, HostFeature::Rollback);

    if can_roll_back && !has_feature(&hosts, HostFeature::WayBack) {
        return Err(CommandError::new(
            "a rollback would lose the VM's present state, which this fabric cannot store yet",
        )
        .hint("Upgrade the coordinators and the agents, or add --discard.")
        .with_exit(Exit::Refused));
    }
    Ok(())
}
