//! `outrider postgres recover`

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use outrider_node::postgres::{DataFolder, RecoveryTarget, UnreadPart, packaged_programs};
use outrider_postgres::{BranchSpan, DatabaseStatus, LogQuery, RecoveryPlan};
use outrider_process::causes::with_causes;
use outrider_proto::ids::PointId;
use outrider_proto::risk::Risk;
use outrider_proto::shell::quote;
use outrider_terminal::output::{self, exact_time};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use super::Database;
use crate::restore::stream::StreamSource;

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
    /// Begin with this base backup, by its full id. Without it, the newest one that can be read
    #[arg(long, value_name = "ID")]
    point: Option<PointId>,
    /// Leave archiving on, for a server that replaces production
    #[arg(long)]
    keep_archiving: bool,
    /// Prepare the folder although replaying its log may fill the volume
    #[arg(long)]
    ignore_space: bool,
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
    if let Some(local) = local_time(&text, &TimeZone::system()) {
        return local.map(|time| Moment(Some(time)));
    }
    let civil = text.trim_end_matches('Z').parse::<DateTime>();
    let micros = crate::restore::past(&text)?.cast_signed() * 1000
        + civil.map_or(0, |time| i64::from(time.microsecond()));
    Timestamp::from_microsecond(micros).map(|time| Moment(Some(time))).map_err(|it| it.to_string())
}

/// A time without an offset, or with the abbreviation that PostgreSQL's log has in this zone.
fn local_time(text: &str, zone: &TimeZone) -> Option<Result<Timestamp, String>> {
    let named = text.rsplit_once(' ').filter(|it| it.1.chars().all(|c| c.is_ascii_uppercase()));
    let (civil, name) = named.unwrap_or((text, ""));
    let civil = civil.parse::<DateTime>().ok().filter(|_| civil.parse::<Timestamp>().is_err())?;
    let both = zone.to_ambiguous_timestamp(civil);
    let mut times = vec![both.earlier().ok()?, both.later().ok()?];
    times.dedup();
    times.retain(|it| name.is_empty() || zone.to_offset_info(*it).abbreviation() == name);
    Some(match times[..] {
        [time] => Ok(time),
        _ => Err("that is not one moment in this time zone: add its offset, as in +01:00".into()),
    })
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
    let (dir, mut warnings) = (&args.folder, Vec::new());
    let mut source = args.database.open_all().await?;
    let prepared = tokio::select! {
        prepared = Box::pin(prepare(args, &mut source, &mut warnings)) => prepared,
        Ok(()) = tokio::signal::ctrl_c() => Err(CommandError::new("interrupted")),
    };
    source.close().await;
    let (folder, plan) = prepared?;
    let timeline = plan.log.last().map_or(plan.base_timeline, |part| part.start.timeline);
    warnings.extend(plan.warning.iter().map(|it| format!("the database {it}")));
    let needs_service = args.keep_archiving && folder.lacks_configuration;
    warnings.extend(configuration_warnings(&folder, args.keep_archiving));
    if folder.may_fill_volume {
        let harm = format!(
            "replaying {} of WAL may fill this volume, which stops every server that uses it. Free \
             that much space, or name a folder on another volume",
            output::bytes(folder.wal_bytes)
        );
        output::accept(Risk::new(harm, "--ignore-space"), args.ignore_space)?;
    }
    let lacks_files = !folder.missing_files.is_empty();
    for path in &folder.tablespaces {
        let what = format!("the log creates a tablespace in {path:?}");
        if std::fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(CommandError::refused(format!("{what}, which is not empty")).hint(
                "Recover on another machine, or to an earlier time. If an earlier copy has left \
                 these files, and no server uses them, delete them.",
            ));
        }
        warnings.push(format!("{what}: make that folder before you start the server"));
    }
    let (point_id, wal_files) = (plan.base.to_string(), folder.wal_files);
    folder.keep();
    warnings.iter().for_each(output::note);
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
        let version = major_version(dir);
        let packaged = packaged_pg_ctl(version);
        let dir = quote(dir.display());
        println!("{dir} is prepared, with {wal_files} WAL files");
        if packaged.is_none() {
            println!("it needs PostgreSQL {version}: use the `pg_ctl` of that version");
        }

        let pg_ctl = packaged.unwrap_or_else(|| "pg_ctl".to_owned());
        if lacks_files {
            println!("it does not start yet: first supply the files that the warnings name");
        }
        match args.keep_archiving {
            true if needs_service => println!("start its service, then make a base backup"),
            true => println!("start it with `{pg_ctl} -D {dir} start`, then make a base backup"),
            false => {
                println!("start it with `{pg_ctl} -D {dir} -o '-p 5433' start`; archiving is off");
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// How the recovered server differs from the original one, or still depends on it.
fn configuration_warnings(folder: &DataFolder, is_production: bool) -> Vec<String> {
    let known_cases = [
        (
            is_production && folder.lacks_configuration,
            "the base backup has no postgresql.conf, so `pg_ctl` starts a server that does not \
             archive: set `data_directory` in /etc/postgresql to this folder, and start the \
             service",
        ),
        (
            folder.lacks_access_rules && !folder.lacks_configuration,
            "the base backup has no pg_hba.conf, so the server accepts only local connections: \
             put your own file in its place",
        ),
        (
            folder.names_standbys,
            "the configuration names synchronous standbys, so commits wait until one connects: to \
             write without them, run `ALTER SYSTEM SET synchronous_standby_names = ''` on the \
             recovered server, and reload it",
        ),
        (
            is_production && folder.may_subscribe,
            "a publisher does not send again what this server received after the recovered \
             moment, so its subscriptions skip those changes: if `pg_subscription` lists any, \
             copy their tables anew",
        ),
    ];
    let applying = known_cases.into_iter().filter(|(applies, _)| *applies);
    let mut warnings: Vec<String> = applying.map(|(_, text)| text.to_owned()).collect();

    for setting in &folder.overridden_paths {
        warnings.push(format!(
            "an included file sets `{setting}` for the original server, so postgresql.conf now \
             ends with a path in this folder: change that line if you move the folder"
        ));
    }
    for missing_file in &folder.missing_files {
        warnings.push(format!("{missing_file}: supply that file, or turn off what needs it"));
    }
    for foreign_file in &folder.foreign_files {
        warnings.push(format!("{foreign_file}: change that setting before you delete that folder"));
    }
    warnings
}

fn major_version(folder: &Path) -> u32 {
    let version = std::fs::read_to_string(folder.join("PG_VERSION")).unwrap_or_default();
    version.trim().parse().unwrap_or_default()
}

/// The packages of Debian and of the PostgreSQL project keep `pg_ctl` out of the search path.
fn packaged_pg_ctl(version: u32) -> Option<String> {
    let packaged = packaged_programs(version).map(|programs| programs.join("pg_ctl"));
    let found = packaged.into_iter().find(|program| program.is_file());
    found.map(|program| program.display().to_string())
}

/// Plans and fills the folder, with the next older base backup if one cannot be read.
async fn prepare(
    args: &Recover,
    source: &mut StreamSource,
    warnings: &mut Vec<String>,
) -> Result<(DataFolder, RecoveryPlan), CommandError> {
    let (Moment(time), mut base) = (args.to.clone(), args.point);
    let mut is_checked = false;
    let to_ms = time.map(|time| time.as_millisecond().cast_unsigned());
    let target = RecoveryTarget { time, keeps_archiving: args.keep_archiving };
    loop {
        let mut folder = DataFolder::check(&args.folder)
            .map_err(|it| CommandError::refused(with_causes(&it)))?;
        let query = LogQuery::Plan { to_ms, timeline: args.timeline.clone(), base };
        let plan = match source.ask::<Result<RecoveryPlan, Vec<BranchSpan>>>(query.clone()).await? {
            Ok(plan) => plan,
            Err(branches) if !branches.is_empty() => return Err(undecided(&branches)),
            Err(_) => return Err(outside(args, to_ms, &source.ask(LogQuery::Status).await?)),
        };
        if args.dry_run {
            return Ok((folder, plan));
        }
        let Err(mut error) = Box::pin(folder.fill(source, &plan, target)).await else {
            folder.pass_to("postgres")?;
            return Ok((folder, plan));
        };
        match &folder.unread {
            Some(UnreadPart::Base) if args.point.is_none() && plan.earlier_base.is_some() => {
                warnings.push(format!(
                    "base backup {} was not read: {}",
                    plan.base,
                    error.sentence()
                ));
                base = plan.earlier_base;
                continue;
            }
            Some(UnreadPart::Wal(file, at_ms)) => {
                // The moment may need none of the damaged files, or a shorter run may have them.
                if to_ms.is_some() && !std::mem::replace(&mut is_checked, true) {
                    let _ = source.find_damage().await;
                    let next = source.ask::<Result<RecoveryPlan, Vec<BranchSpan>>>(query).await;
                    if matches!(next, Ok(Ok(next)) if next != plan) {
                        continue;
                    }
                }
                let before = match at_ms {
                    0 => "there is no commit between the base backup and it".to_owned(),
                    _ => format!(
                        "--to {} does not need it, and `outrider postgres status` may show a \
                         later moment that works",
                        exact_time(at_ms - 1)
                    ),
                };
                error = error.during(format!("WAL file {file} cannot be read; {before}"));
            }
            _ => {}
        }
        return Err(error.during(format!("{} was not prepared", args.folder.display())));
    }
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
    if args.point.is_some() {
        return error
            .because("that base backup is newer than the moment, or its log does not lead there")
            .hint("Name another base backup, or omit --point.");
    }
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
         check` extends the last window to the present. For a moment just before a failover, \
         --timeline with the new timeline recovers what the replica had received.",
    )
}
