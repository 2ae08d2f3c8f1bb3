//! `outrider point delete | undelete | hold | release | lock | why`

use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use jiff::tz::TimeZone;
use outrider_api as api;
use outrider_proto::quantity::duration_words;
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
    point: api::RetainedPoint,
}

pub(crate) async fn run(command: RetentionCommand, json: bool) -> CommandResult {
    let (answer, hint) = match command {
        RetentionCommand::Delete { points: Points { points, connection }, last, why } => {
            let request = api::DeletePointsRequest { point_ids: points, why, last };
            let answer = connection.open()?.call(api::point_calls::delete(), &request).await?;
            let is_pending =
                answer.points.iter().any(|point| point.state == api::RetentionState::Deleted);
            (answer, if is_pending { "bring them back with `outrider point undelete`" } else { "" })
        }
        RetentionCommand::Undelete(Points { points, connection }) => {
            let request = api::PointIds { point_ids: points };
            let answer = connection.open()?.call(api::point_calls::undelete(), &request).await?;
            let held = answer.points.iter().any(|point| !point.held_by.is_empty());
            (answer, if held { "held; end the hold with `outrider point release`" } else { "" })
        }
        RetentionCommand::Hold { points: Points { points, connection }, why } => {
            let request = api::HoldRequest { point_ids: points, why };
            let answer = connection.open()?.call(api::point_calls::hold(), &request).await?;
            (answer, "end the hold with `outrider point release`")
        }
        RetentionCommand::Release(Points { points, connection }) => {
            let request = api::PointIds { point_ids: points };
            (connection.open()?.call(api::point_calls::release(), &request).await?, "")
        }
        RetentionCommand::Lock { points: Points { points, connection }, until, long_lock } => {
            let request = api::LockRequest { point_ids: points, until_unix_ms: until, long_lock };
            let answer = connection.open()?.call(api::point_calls::lock(), &request).await?;
            return Ok(locked(&answer, json));
        }
        RetentionCommand::Why { point, connection } => {
            let request = api::RetentionPreviewRequest { point_id: point, ..Default::default() };
            let preview =
                connection.open()?.call(api::retention_calls::preview(), &request).await?;
            return explained(preview.points.into_iter().next(), json);
        }
    };

    if json {
        output::result(true, &answer);
    } else {
        print(&answer.points);
        effect::print(&answer.effect);
        if !hint.is_empty() {
            eprintln!("{hint}");
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints locked points. The command succeeds only if all storage nodes enforce the lock.
fn locked(answer: &api::LockedPoints, json: bool) -> ExitCode {
    let lacking = &answer.not_yet_enforced_by;
    if json {
        output::result(lacking.is_empty(), answer);
    } else {
        for kept in &answer.points {
            let id = &kept.point.point_id;
            println!("{id}  locked until {}", output::time(kept.locked_until_unix_ms));
        }
        eprintln!("enforced by {} storage nodes", answer.enforced_by.len());
        effect::print(&answer.effect);
    }
    if lacking.is_empty() {
        return ExitCode::SUCCESS;
    }
    if !json {
        eprintln!(
            "not yet enforced by {}: start it, and it takes the lock over by itself",
            lacking.join(", ")
        );
    }
    ExitCode::FAILURE
}

fn explained(point: Option<api::RetainedPoint>, json: bool) -> CommandResult {
    let Some(point) = point else {
        return Err(CommandError::new("the recovery point was just removed"));
    };
    if json {
        output::result(true, &ExplanationOutput { point });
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
