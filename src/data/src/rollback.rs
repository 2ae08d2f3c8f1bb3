//! `outrider rollback`

use clap::Args as ClapArgs;
use outrider_api as api;
use outrider_client::Operator;
use outrider_proto::model::HostFeature;
use outrider_settings::restore::Flags;
use outrider_terminal::{CommandError, CommandResult, Exit};

use crate::connect::Connection;
use crate::restore::{RunMode, has_feature, many, one, past};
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
    #[arg(long, conflicts_with_all = ["point", "last_clean"])]
    before_change: bool,
    #[command(flatten)]
    options: Flags<api::RollbackRequest>,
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
    let Flags(options) = args.options;
    if !options.discard {
        require_way_back(&operator).await?;
    }

    let mode = RunMode { dry_run: args.dry_run, check: args.check, wait: args.wait };
    if !args.which.is_several() && args.before.is_none() && !args.before_change {
        let (point_id, vm) = args.which.first();
        let last_clean = args.which.last_clean;
        let request = api::RollbackRequest { point_id, vm, last_clean, ..options };
        return one::run(&operator, request, mode, json).await;
    }

    let request = api::BulkRollbackRequest {
        group: args.which.group.unwrap_or_default(),
        vms: args.which.vm,
        point_ids: args.which.point,
        // 0 would stand for the newest point.
        before_unix_ms: args.before.map_or(0, |before_ms| before_ms.max(1)),
        before_change: args.before_change,
        last_clean: args.which.last_clean,
        options,
        will_confirm: args.wait.wait,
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
