//! `outrider point delete | undelete | hold | release | lock | why`

use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use jiff::tz::TimeZone;
use outrider_api::retention::{LockedPoints, RetainedPoint, RetainedPoints};
use outrider_proto::quantity::duration_words;
use outrider_proto::rpc;
use outrider_terminal::{CommandError, CommandResult, duration, output};
use serde::Serialize;

use crate::connect::Connection;
use crate::group::effect;
use crate::group::retention::print;

#[derive(Debug, Args)]
pub(crate) struct Points {
    /// Ids of recovery points, as `outrider point list` shows them
    #[arg(required = true, value_name = "POINT")]
    points: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RetentionCommand {
    /// Delete recovery points. They can be undeleted until the fabric's delete_delay is over (72 hours by default)
    Delete {
        #[command(flatten)]
        points: Points,
        /// Also the last good recovery point of a VM that exists
        #[arg(long)]
        last: bool,
        /// Why, shown with the points until they are removed
        #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
        why: String,
    },
    /// Undelete recovery points, and hold them so that retention does not delete them again
    Undelete(Points),
    /// Keep recovery points until they are released, whatever the retention policy says
    Hold {
        #[command(flatten)]
        points: Points,
        /// Why, shown with the points
        #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
        why: String,
    },
    /// End a hold
    Release(Points),
    /// Prevent everyone, operators and coordinators included, from removing recovery points before a time. A lock can be
    /// extended, never shortened
    Lock {
        #[command(flatten)]
        points: Points,
        /// How long from now (90days), a date (to its end), or a time (2027-01-31T18:00:00Z)
        #[arg(id = "lock_until", long = "until", value_name = "TIME", value_parser = moment)]
        until: u64,
        /// Accept a lock of more than 400 days
        #[arg(long)]
        long_lock: bool,
    },
    /// Explain why a recovery point is kept, or when and why it expires
    Why {
        /// Its id
        point: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Serialize)]
struct ExplanationOutput {
    point: RetainedPoint,
}

pub(crate) async fn run(command: RetentionCommand, json: bool) -> CommandResult {
    let request = |points: &Points| rpc::PointsRequest {
        point_ids: points.points.clone(),
        ..rpc::PointsRequest::default()
    };
    let (answer, hint) = match command {
        RetentionCommand::Delete { points, last, why } => {
            let request = rpc::PointsRequest { last, why, ..request(&points) };
            let answer = points.connection.open()?.delete_points(request).await?;
            let is_pending = answer.points.iter().any(|point| point.state == "deleted");
            (answer, if is_pending { "bring them back with `outrider point undelete`" } else { "" })
        }
        RetentionCommand::Undelete(points) => {
            let answer = points.connection.open()?.undelete_points(request(&points)).await?;
            let held = answer.points.iter().any(|point| !point.held_by.is_empty());
            (answer, if held { "held; end the hold with `outrider point release`" } else { "" })
        }
        RetentionCommand::Hold { points, why } => {
            let request = rpc::PointsRequest { why, ..request(&points) };
            let answer = points.connection.open()?.hold_points(request).await?;
            (answer, "end the hold with `outrider point release`")
        }
        RetentionCommand::Release(points) => {
            (points.connection.open()?.release_points(request(&points)).await?, "")
        }
        RetentionCommand::Lock { points, until, long_lock } => {
            let request =
                rpc::PointsRequest { until_unix_ms: until, long_lock, ..request(&points) };
            return locked(points.connection.open()?.lock_points(request).await?, json);
        }
        RetentionCommand::Why { point, connection } => {
            let request = rpc::ExplainRetentionRequest { point_id: point, ..Default::default() };
            let answer = connection.open()?.explain_retention(request).await?;
            return explained(&answer, json);
        }
    };
    if json {
        output::result(true, &RetainedPoints::from(&answer));
    } else {
        print(&answer.points);
        effect::print(answer.effect.as_ref());
        if !hint.is_empty() {
            eprintln!("{hint}");
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints locked points. The command succeeds only if all storage nodes enforce the lock.
fn locked(answer: rpc::KeptPoints, json: bool) -> CommandResult {
    let lacking = &answer.lacking_nodes;
    if json {
        output::result(lacking.is_empty(), &LockedPoints::from(&answer));
    } else {
        for kept in &answer.points {
            let id = kept.point.as_ref().map(|p| p.point_id.as_str()).unwrap_or_default();
            println!("{id}  locked until {}", output::time(kept.locked_until_unix_ms));
        }
        eprintln!("enforced by {} storage nodes", answer.storage_nodes.len());
        effect::print(answer.effect.as_ref());
    }
    if lacking.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    if !json {
        eprintln!(
            "not yet enforced by {}: start it, and it takes the lock over by itself",
            lacking.join(", ")
        );
    }
    Ok(ExitCode::FAILURE)
}

fn explained(answer: &rpc::KeptPoints, json: bool) -> CommandResult {
    let Some(point) = answer.points.first() else {
        return Err(CommandError::new("the recovery point was just removed"));
    };
    if json {
        output::result(true, &ExplanationOutput { point: point.into() });
        return Ok(ExitCode::SUCCESS);
    }
    println!("state       {}", point.state);
    for reason in &point.reasons {
        println!("because     {reason}");
    }
    if !point.held_by.is_empty() {
        println!("held by     {} {}", point.held_by, point.held_why);
    }
    if point.locked_until_unix_ms > 0 {
        println!("locked      until {}", output::time(point.locked_until_unix_ms));
    }
    if point.removed_after_unix_ms > 0 {
        println!("removed     after {}", output::time(point.removed_after_unix_ms));
    }
    Ok(ExitCode::SUCCESS)
}

/// How long the lock of an `--until` lasts, as the text of a duration. A date gives whole hours.
#[must_use]
pub fn lock_length(until: &str) -> Option<String> {
    if duration(until).is_ok() {
        return Some(until.to_owned());
    }

    let end = UNIX_EPOCH + Duration::from_millis(moment(until).ok()?);
    let hours = end.duration_since(SystemTime::now()).ok()?.as_secs().div_ceil(3600);
    Some(duration_words(Duration::from_secs(hours * 3600)))
}

/// Parses a point in time into milliseconds since 1970.
fn moment(text: &str) -> Result<u64, String> {
    let millis = |n: i64| u64::try_from(n).map_err(|_| "this time is before 1970".to_owned());
    if let Some(time) = outrider_terminal::time_with_zone(text)? {
        return millis(time.as_millisecond());
    }
    if let Ok(date) = text.parse::<jiff::civil::Date>() {
        let end = date
            .at(23, 59, 59, 0)
            .to_zoned_datetime(TimeZone::system())
            .map_err(|e| e.to_string())?;
        return millis(end.timestamp().as_millisecond());
    }
    let wait = duration(text).map_err(|_| {
        "write how long (90days), a date (2027-01-31), or a time (2027-01-31T18:00:00Z)".to_owned()
    })?;
    let end = SystemTime::now().checked_add(wait).ok_or("this is too long")?;
    let since = end.duration_since(UNIX_EPOCH).map_err(|e| e.to_string())?;
    u64::try_from(since.as_millis()).map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_read_as_users_write_them() {
        assert_eq!(moment("1970-01-02T00:00:00Z"), Ok(86_400_000));
        let date = moment("2027-01-31").expect("a date");
        let next = moment("2027-02-01").expect("a date");
        assert!((23 * 3_600_000..=25 * 3_600_000).contains(&(next - date)));
        assert!(moment("90days").expect("a while") > moment("89days").expect("a while"));
        assert!(moment("soon").expect_err("no time").contains("2027-01-31"));
    }
}
