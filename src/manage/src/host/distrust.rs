//! `outrider host distrust`

use std::process::ExitCode;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use outrider_api as api;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandResult, duration};

use crate::connect::Connection;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The host that was stolen or broken into
    host: String,
    /// When it was last surely safe: how long ago (3days), a date (2027-01-31), or a time (2027-01-31T18:00:00Z)
    #[arg(long, value_name = "TIME", value_parser = past)]
    since: u64,
    /// Show the consequences; changes nothing
    #[arg(long = "dry-run")]
    plan: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let Args { host, since, plan, connection } = args;
    let request = api::DistrustRequest { since_unix_ms: since, plan };
    let result = connection.open()?.call(api::host_calls::distrust().of(&host), &request).await?;
    if json {
        output::result(true, &result);
        return Ok(ExitCode::SUCCESS);
    }

    let api::DistrustConsequences { suspect_points, vms, full_backups, disk_bytes } =
        result.consequences;
    println!("host            {host}, since {}", output::time(since));
    println!("worked on       {}", output::or_dash(&vms.join(", ")));
    println!("suspect points  {suspect_points}");
    println!("full backups    {full_backups}, of {} of disks", bytes(disk_bytes));
    if plan {
        println!(
            "\nNothing was changed. `outrider storage stats` shows whether there is free space for the full backups."
        );
    } else {
        println!("\nThe host is removed, and new backups use new keys. Next:");
        println!(
            "  outrider verify restore --all        clears the newest points of the other VMs"
        );
        println!(
            "  outrider backup run --group GROUP    makes points that the host could not touch"
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads a moment in the past as Unix milliseconds. A date stands for the start of that day.
fn past(text: &str) -> Result<u64, String> {
    let local = || {
        Some(
            outrider_proto::time_window::with_24_hour_clock(text)
                .parse::<jiff::civil::DateTime>()
                .ok()?
                .to_zoned_datetime(TimeZone::system())
                .ok()?
                .timestamp(),
        )
    };
    let ago = || Timestamp::now().checked_sub(duration(text).ok()?).ok();
    let time = outrider_terminal::time_with_zone(text)?.or_else(local).or_else(ago);
    let time = time.ok_or(
        "write how long ago (3days), a date (2027-01-31), or a time (2027-01-31T18:00:00Z)",
    )?;
    Ok(u64::try_from(time.as_millisecond()).unwrap_or(0))
}
