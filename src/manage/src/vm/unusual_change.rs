//! `outrider vm clear-change`

use std::process::ExitCode;

use outrider_api::retention::RetainedPoints;
use outrider_proto::rpc;
use outrider_terminal::{CommandResult, output};

use crate::connect::Connection;
use crate::group::effect;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name or id
    vm: String,
    /// The change was harmless: a change of this size raises no alarm for the next five weeks
    #[arg(long)]
    expected: bool,
    /// Only show which recovery point is held, and whether it would expire
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn clear(args: Args, json: bool) -> CommandResult {
    let Args { vm, expected, dry_run, connection } = args;
    let request = rpc::ClearUnusualChangeRequest { vm: vm.clone(), expected, dry_run };
    let reply = connection.open()?.clear_unusual_change(request).await?;
    if json {
        output::result(true, &RetainedPoints::from(&reply));
        return Ok(ExitCode::SUCCESS);
    }
    if !reply.accepted_point_id.is_empty() {
        let id = &reply.accepted_point_id;
        if dry_run {
            println!(
                "recovery point {id} is still being checked for unusual change, and would be \
                 accepted without that check; nothing was changed"
            );
        } else {
            println!(
                "accepted: recovery point {id} and later ones were not checked for unusual \
                 change, and retention applies again"
            );
        }
        effect::print(reply.effect.as_ref());
        return Ok(ExitCode::SUCCESS);
    }
    let Some(held) = reply.points.first().and_then(|kept| kept.point.as_ref()) else {
        println!("VM {vm:?} has no unusual change");
        return Ok(ExitCode::SUCCESS);
    };
    let (id, taken) = (&held.point_id, output::time(held.taken_unix_ms));
    if dry_run {
        let expires = reply.effect.is_some_and(|effect| effect.expiring > 0);
        let fate = if expires { "would expire at once" } else { "would not expire yet" };
        println!("recovery point {id}, taken {taken}, is held, and {fate}; nothing was changed");
    } else {
        println!("cleared: retention applies again to recovery point {id}, taken {taken}");
        effect::print(reply.effect.as_ref());
    }
    Ok(ExitCode::SUCCESS)
}
