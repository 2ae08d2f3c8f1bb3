//! `outrider vm clear-change`

use std::process::ExitCode;

use outrider_api as api;
use outrider_terminal::{CommandResult, output};

use crate::connect::Connection;
use crate::group::effect;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name or id
    vm: String,
    /// The change was harmless: as much new data raises no alarm for the next five weeks
    #[arg(long)]
    expected: bool,
    /// Only show which recovery point is held, how many would expire, and which would be marked
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn clear(args: Args, json: bool) -> CommandResult {
    let Args { vm, expected, dry_run, connection } = args;
    let request = api::ClearChangeRequest { expected, dry_run };
    let reply =
        connection.open()?.call(api::retention_calls::clear_change().of(&vm), &request).await?;
    if json {
        output::result(true, &reply);
        return Ok(ExitCode::SUCCESS);
    }
    if !reply.accepted_point_id.is_empty() {
        let id = &reply.accepted_point_id;
        if !reply.marked_point_ids.is_empty() {
            print_abandoned(&reply.marked_point_ids, dry_run);
        } else if dry_run {
            println!(
                "recovery point {id} is still being checked for unusual change, and would be \
                 accepted without that check, together with ALL later points; first make sure \
                 that the files in the newest point are intact; nothing was changed"
            );
        } else {
            println!(
                "accepted: recovery point {id} and later ones were not checked for unusual \
                 change, and retention applies again"
            );
        }
        effect::print(&reply.effect);
        return Ok(ExitCode::SUCCESS);
    }
    if reply.points.is_empty() {
        println!("VM {vm:?} has no unusual change");
    } else {
        print_clearance(&reply, dry_run);
    }
    Ok(ExitCode::SUCCESS)
}

fn print_abandoned(point_ids: &[String], dry_run: bool) {
    let verb = if dry_run { "would be" } else { "were" };
    println!(
        "the VM has left these unchecked recovery points behind; they {verb} marked as suspect:"
    );
    for id in point_ids {
        println!("  {id}");
    }

    let end = if dry_run { "nothing was changed" } else { "retention applies again" };
    println!("its other points {verb} accepted without the check for unusual change; {end}");
}

fn print_clearance(reply: &api::RetainedPoints, dry_run: bool) {
    for held in reply.points.iter().map(|kept| &kept.point) {
        let id = &held.point_id;
        let taken = output::time(held.taken_unix_ms);
        if dry_run {
            println!("recovery point {id}, taken {taken}, is held");
        } else {
            println!("cleared: retention applies again to recovery point {id}, taken {taken}");
        }
    }

    let verb = if dry_run { "would be" } else { "were" };
    if reply.marked_point_ids.is_empty() {
        println!("no recovery points {verb} marked as suspect");
    } else {
        println!("these recovery points follow the change, and {verb} marked as suspect:");
        for id in &reply.marked_point_ids {
            println!("  {id}");
        }
    }

    if !reply.still_held_point_id.is_empty() {
        println!(
            "the VM has another unusual change, for which recovery point {} stays held; see \
             `outrider alarm list`",
            reply.still_held_point_id
        );
    }
    if dry_run {
        let expiring = reply.effect.expiring.unwrap_or(0);
        println!(
            "{expiring} recovery points from before the change would expire at once; nothing was \
             changed"
        );
    } else {
        effect::print(&reply.effect);
    }
}
