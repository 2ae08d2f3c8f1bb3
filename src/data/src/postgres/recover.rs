//! `outrider postgres recover`

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use jiff::Timestamp;
use outrider_node::postgres::{DataFolder, RecoveryTarget};
use outrider_postgres::{BranchSpan, DatabaseStatus, LogQuery, RecoveryPlan};
use outrider_process::causes::with_causes;
use outrider_proto::shell::quote;
use outrider_terminal::output::{self, exact_time};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use super::Database;

#[derive(Debug, clap::Args)]
pub(crate) struct Recover {
    /// The data folder; a new or an empty one
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// The moment: 2026-12-24T17:55, 6h for six hours ago, or latest
    #[arg(long, value_name = "TIME", value_parser = moment)]
    to: Moment,
    /// Follow this timeline. Needed where the log does not show which server was production
    #[arg(long, value_name = "ID")]
    timeline: Option<String>,
    /// Leave archiving on, for a server that replaces production
    #[arg(long)]
    keep_archiving: bool,
    /// Show the base backup and the timeline, and write nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    database: Database,
}

/// `None`: the end of the log.
#[derive(Debug, Clone)]
struct Moment(Option<Timestamp>);

/// Keeps the microseconds of a time that PostgreSQL has printed.
fn moment(text: &str) -> Result<Moment, String> {
    if text == "latest" {
        return Ok(Moment(None));
    }
    let text = text.strip_suffix(" UTC").map_or(text.to_owned(), |time| format!("{time}Z"));
    let civil = text.trim_end_matches('Z').parse::<jiff::civil::DateTime>();
    let micros = crate::restore::past(&text)?.cast_signed() * 1000
        + civil.map_or(0, |time| i64::from(time.microsecond()));
    Timestamp::from_microsecond(micros).map(|time| Moment(Some(time))).map_err(|it| it.to_string())
}

#[derive(Serialize)]
struct RecoverOutput<'a> {
    dir: &'a Path,
    point_id: String,
    timeline: u32,
    to_unix_ms: u64,
    wal_files: u64,
    warnings: Vec<String>,
}

pub(super) async fn run(args: &Recover, json: bool) -> CommandResult {
    let Recover { folder: dir, to: Moment(time), database, .. } = args;
    let mut folder =
        DataFolder::check(dir).map_err(|it| CommandError::refused(with_causes(&it)))?;
    let mut source = database.open_all().await?;
    let to_ms = time.map(|time| time.as_millisecond().cast_unsigned());
    let query = LogQuery::Plan { to_ms, timeline: args.timeline.clone() };
    let plan = match source.ask::<Result<RecoveryPlan, Vec<BranchSpan>>>(query).await? {
        Ok(plan) => plan,
        Err(branches) if !branches.is_empty() => return Err(undecided(&branches)),
        Err(_) => return Err(outside(args, to_ms, &source.ask(LogQuery::Status).await?)),
    };
    let timeline = plan.log.last().map_or(plan.base_timeline, |part| part.start.timeline);
    let mut warnings = Vec::from_iter(plan.warning.iter().map(|it| format!("the database {it}")));
    if !args.dry_run {
        let target = RecoveryTarget { time: *time, keeps_archiving: args.keep_archiving };
        let filled = tokio::select! {
            filled = Box::pin(folder.fill(&mut source, &plan, target)) => filled,
            Ok(()) = tokio::signal::ctrl_c() => Err(CommandError::new("interrupted")),
        };
        source.close().await;
        filled.map_err(|error| error.during(format!("{} was not prepared", dir.display())))?;
        folder.pass_to("postgres")?;
    }
    for path in &folder.tablespaces {
        let what = format!("the log creates a tablespace in {path:?}");
        if std::fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(CommandError::refused(format!("{what}, which is not empty"))
                .hint("Recover on another machine, or to an earlier time."));
        }
        warnings.push(format!("{what}: make that folder before you start the server"));
    }
    let (point_id, wal_files) = (plan.base.to_string(), folder.wal_files);
    folder.keep();
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    if json {
        let to_unix_ms = plan.to_ms;
        output::result(
            true,
            &RecoverOutput { dir, point_id, timeline, to_unix_ms, wal_files, warnings },
        );
        return Ok(ExitCode::SUCCESS);
    }
    println!(
        "base backup {point_id} recovers to {} on timeline {timeline}",
        exact_time(plan.to_ms)
    );
    if !args.dry_run {
        let dir = quote(dir.display());
        println!("{dir} is prepared, with {wal_files} WAL files");
        match args.keep_archiving {
            true => println!("start it with `pg_ctl -D {dir} start`, then make a base backup"),
            false => {
                println!("start it with `pg_ctl -D {dir} -o '-p 5433' start`; archiving is off");
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn undecided(branches: &[BranchSpan]) -> CommandError {
    let error = CommandError::refused("the log does not show which server was production");
    branches
        .iter()
        .fold(error, |error, it| error.because(super::describe(it)))
        .hint("Choose with --timeline, and check the rows before you use them.")
}

fn outside(args: &Recover, to_ms: Option<u64>, status: &DatabaseStatus) -> CommandError {
    let moment = to_ms.map_or(String::new(), |to_ms| format!(" to {}", exact_time(to_ms)));
    let along = args.timeline.as_ref().map_or(String::new(), |it| format!(" on timeline {it}"));
    let name = &args.database.name;
    let error = CommandError::refused(format!("{name:?} cannot be recovered{moment}{along}"));
    if args.timeline.is_some() {
        return error.hint("Without --timeline, the command lists the timelines or the windows.");
    }
    let windows = Vec::from_iter(status.windows.iter().map(|window| {
        let (from, until) = (exact_time(window.from_unix_ms), exact_time(window.until_unix_ms));
        match window.target.as_str() {
            "" => format!("{from} to {until}"),
            target => format!("{from} to {until} on target {target} (with --from)"),
        }
    }));
    if windows.is_empty() {
        return error.because("it has no recovery window").hint(status.problems.join(". "));
    }
    error.because(format!("its recovery windows are {}", windows.join(", "))).hint(
        "Name a time within a window, or `latest`. If the server still runs, `outrider postgres \
         check` extends the last window to the present.",
    )
}
