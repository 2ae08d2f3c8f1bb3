//! `outrider restore`

pub(super) mod many;
pub mod map;
pub(super) mod one;
pub(super) mod stream;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::{Args as ClapArgs, ValueEnum};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use outrider_api as api;
use outrider_client::Follow;
use outrider_node::restore::ImageKind;
use outrider_proto::model::HostFeature;
use outrider_proto::rpc;
use outrider_reader::CopyScope;
use outrider_settings::restore::Flags;
use outrider_terminal::{CommandError, CommandResult, Exit, output};

use super::connect::Connection;
use super::job;
use super::wait::{AwaitedWork, WaitArgs};
use super::which::PointArgs;
use super::without_coordinators::OfflineAccess;
use crate::export::local::{
    ExportConsent, ExportScope, STORAGE_TIMEOUT, announce_outage, export_from,
};

/// Restores VMs: their disks are rebuilt sparse, the VMs are defined and, if asked, started.
#[derive(Debug, ClapArgs)]
pub(super) struct Args {
    #[command(flatten)]
    which: PointArgs,
    /// The VMs that a file names (CSV or TOML), with the host, folder, name, switch and order of each
    #[arg(
        long,
        value_name = "FILE",
        group = "which",
        conflicts_with_all = ["point", "vm", "group"]
    )]
    map: Option<PathBuf>,
    /// The newest recovery point that was taken before this time: 2026-12-24T18:00, 2026-12-24, or 6h for six hours ago
    #[arg(long, value_name = "TIME", value_parser = past, conflicts_with = "point")]
    before: Option<u64>,
    /// For a VM with an unusual change, the last recovery point before that change. Without
    /// --before, no other VM is replaced
    #[arg(long, conflicts_with_all = ["point", "last_clean", "without_coordinators"])]
    before_change: bool,
    /// The host to restore on; without it where the VM ran last. Several VMs are spread over the hosts given, or over those
    /// of their cluster
    #[arg(long, value_name = "HOST")]
    to_host: Vec<String>,
    #[command(flatten)]
    options: Flags<api::RestoreRequest>,
    /// Test whether the VM can be restored: it is removed after the check, and the result is kept with its recovery point
    #[arg(long, value_enum, value_name = "CHECK", num_args = 0..=1, default_missing_value = "boot")]
    test: Option<Check>,
    /// Show what would be done, and do nothing. With an obstacle, `ok` in the JSON is false
    #[arg(long, conflicts_with_all = ["wait", "without_coordinators"])]
    dry_run: bool,
    /// With --dry-run: exit with 3 if the plan has an obstacle, or a VM that its host has not checked
    #[arg(long, requires = "dry_run")]
    check: bool,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    through: stream::ThroughAgent,
    #[command(flatten)]
    offline: OfflineAccess,
    #[command(flatten)]
    connection: Connection,
}

/// Whether a command shows a plan, starts its jobs, or also waits for them.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunMode {
    pub(super) dry_run: bool,
    pub(super) check: bool,
    pub(super) wait: WaitArgs,
}

/// What a test restore checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Check {
    /// The VM boots
    Boot,
    /// All data can be read, and the host accepts the VM
    Disks,
}

/// Parses a time in the past into milliseconds since 1970. Times without a zone are local.
pub fn past(text: &str) -> Result<u64, String> {
    let millis = |n: i64| u64::try_from(n).map_err(|_| "this time is before 1970".to_owned());
    if let Some(time) = outrider_terminal::time_with_zone(text)? {
        return millis(time.as_millisecond());
    }
    // Also reads a date, as its first moment.
    if let Ok(time) = outrider_proto::time_window::with_24_hour_clock(text).parse::<DateTime>() {
        let time = time.to_zoned_datetime(TimeZone::system()).map_err(|e| e.to_string())?;
        return millis(time.timestamp().as_millisecond());
    }
    let ago =
        outrider_terminal::duration(text.strip_suffix(" ago").unwrap_or(text)).map_err(|_| {
            "write a time (2026-12-24T18:00), a date (2026-12-24), or how long ago it was (6h)"
                .to_owned()
        })?;
    let time = SystemTime::now().duration_since(UNIX_EPOCH).map_err(|e| e.to_string())?;
    u64::try_from(time.saturating_sub(ago).as_millis()).map_err(|e| e.to_string())
}

impl Args {
    /// Whether the request needs the call for many VMs, whose answer has a row for each. The
    /// coordinator plans both calls by the same rules.
    fn is_for_many(&self) -> bool {
        let several = self.which.is_several() || self.map.is_some() || self.to_host.len() > 1;
        several || self.before.is_some() || self.before_change || self.test.is_some()
    }

    fn run_mode(&self) -> RunMode {
        RunMode { dry_run: self.dry_run, check: self.check, wait: self.wait }
    }

    /// The restore of one VM.
    fn request(self) -> api::RestoreRequest {
        let (point_id, vm) = self.which.first();
        let to_host = self.to_host.first().cloned().unwrap_or_default();
        let last_clean = self.which.last_clean;

        api::RestoreRequest { point_id, vm, last_clean, to_host, ..self.options.0 }
    }

    /// Checks the options about the VM that is replaced. A coordinator of 0.6.0 stores no way back,
    /// so the files of that VM are kept instead.
    async fn with_way_back(mut self) -> Result<Self, CommandError> {
        let options = &mut self.options.0;
        let replaces = options.overwrite || !options.replace.is_empty();
        let has_choice = options.keep_replaced || options.discard;

        if has_choice && !replaces {
            let option = if options.discard { "--discard" } else { "--keep-replaced" };
            return Err(CommandError::usage(format!("{option} needs --overwrite or --replace ID")));
        }
        if has_choice || !replaces || self.offline.is_requested() {
            return Ok(self);
        }

        let hosts = self.connection.open()?.hosts().await?;
        if !hosts.is_empty() && !has_feature(&hosts, HostFeature::WayBack) {
            output::note(
                "the files of a replaced VM are kept, because this fabric cannot store its present \
                 state yet; --discard deletes them",
            );
            options.keep_replaced = true;
        }
        Ok(self)
    }
}

pub(super) fn has_feature(hosts: &[api::Host], feature: HostFeature) -> bool {
    hosts.iter().flat_map(|host| &host.features).any(|name| name == feature.as_str())
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    if args.options.0.folder == "-" {
        return Box::pin(to_standard_output(args, json)).await;
    }

    if args.through.agent.is_some() {
        return Err(CommandError::usage("--agent needs --to -"));
    }
    let args = args.with_way_back().await?;

    if args.is_for_many() {
        many::check(&args)?;
        return Box::pin(many::run(args, json)).await;
    }
    if args.offline.is_requested() {
        return Box::pin(to_dir(args, json)).await;
    }

    let operator = args.connection.open()?;
    let mode = args.run_mode();
    one::run(&operator, args.request(), mode, json).await
}

fn exit_of_dry_run(check: bool, has_passed: bool) -> ExitCode {
    if check && !has_passed { ExitCode::from(Exit::Refused as u8) } else { ExitCode::SUCCESS }
}

/// A refusal is the obstacle of a restore that has no plan at all.
fn without_plan(check: bool, status: tonic::Status) -> CommandError {
    let is_refusal = status.code() == tonic::Code::FailedPrecondition;
    let error = CommandError::from(status);

    if check && is_refusal { error.with_exit(Exit::Refused) } else { error }
}

/// Starts VMs from their recovery points. For one VM, waits until it runs.
pub(super) async fn start_at_once(mut args: Args, json: bool) -> CommandResult {
    args.options.0.instant = true;
    if args.dry_run || args.wait.wait || args.is_for_many() {
        return Box::pin(run(args, json)).await;
    }

    let args = args.with_way_back().await?;
    let operator = args.connection.open()?;
    let ids = [one::start(&operator, args.request()).await?.job_id];

    let runs = |job: &api::Job| job.runs_from_point || job.has_ended();
    let watched = operator.watch(&ids, |job| if runs(job) { Follow::Stop } else { Follow::On });
    let jobs =
        watched.await.map_err(|failure| AwaitedWork::of_jobs(&operator, &ids).explain(failure))?;
    let Some(job) = jobs.first().filter(|job| !job.has_ended() || job.has_succeeded()) else {
        return Err(jobs
            .first()
            .map_or_else(|| CommandError::new("the job is gone"), job::failure));
    };

    if json {
        output::result(true, &api::JobList::new(vec![job.clone()]));
        return Ok(ExitCode::SUCCESS);
    }
    println!("{} runs on {}", job.target_name, job.host);
    if !job.has_ended() {
        eprintln!(
            "its disks are being copied, and it needs the recovery point until then: `outrider instant finish {}` waits for that. On Hyper-V, it then asks for one shutdown of the VM",
            job.job_id
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes the VM's disks to a folder on this machine. Without coordinators, no host can be asked to
/// create a VM.
async fn to_dir(args: Args, json: bool) -> CommandResult {
    let options = &args.options.0;
    if options.folder.is_empty() {
        return Err(CommandError::usage("--offline needs --to DIR")
            .hint("Without coordinators no VM is made: its disks are written into a folder of this machine."));
    }
    let for_hosts = !args.to_host.is_empty()
        || !options.name.is_empty()
        || options.overwrite
        || !options.replace.is_empty()
        || options.power_on
        || options.boot_check_seconds > 0;
    if for_hosts {
        return Err(CommandError::usage(
            "--offline makes no VM, so options about hosts and VMs cannot be met",
        )
        .hint("Leave out all but --point or --vm, --checkpoint, --with-checkpoints and --to."));
    }

    let what = if options.with_checkpoints {
        ExportScope::Tree
    } else {
        ExportScope::Flat {
            checkpoint: Some(options.checkpoint.as_str()).filter(|name| !name.is_empty()),
            disk: None,
            kind: ImageKind::Original,
        }
    };
    let (point, vm) = args.which.first();
    let Some(fabric) = args.offline.open_for(CopyScope::of(&point, &vm)).await? else {
        return Err(CommandError::usage("--offline needs --kit FILE"));
    };
    let point = if args.which.last_clean { fabric.last_clean(&vm)? } else { point };
    let reading = fabric.read(&point, &vm).await?.waiting(STORAGE_TIMEOUT, announce_outage);
    let consent = ExportConsent { zero_lost: options.zero_lost, decrypt: options.decrypt };
    let to = Path::new(&options.folder);
    Ok(Box::pin(export_from(reading, what, consent, to)).await?.print(json))
}

async fn to_standard_output(args: Args, json: bool) -> CommandResult {
    let (point_id, vm) = args.which.first();
    let options = &args.options.0;
    let for_hosts =
        !args.to_host.is_empty() || args.test.is_some() || options.instant || args.dry_run;
    if json
        || for_hosts
        || options.zero_lost
        || args.which.is_several()
        || args.which.last_clean
        || args.map.is_some()
        || args.through.agent.is_some() && vm.is_empty()
    {
        return Err(CommandError::usage("--to - prints one stream, and nothing else")
            .hint("Choose it with --vm and --before, or without --agent also with --point."));
    }
    let request =
        rpc::ReadAccessRequest { point_id, vm, before_unix_ms: args.before, ..Default::default() };
    let place = (&args.through, &args.offline, &args.connection);
    let scope = CopyScope::of(&request.point_id, &request.vm);
    let mut source = stream::StreamSource::open(place, scope, &request.vm).await?;
    let read = source.read(request.clone(), &mut tokio::io::stdout()).await;
    source.close().await;
    if let Some(id) = read?.filter(|_| args.through.agent.is_some()) {
        eprintln!("read recovery point {id}");
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_in_the_past_is_read_as_users_write_it() {
        assert_eq!(past("1970-01-02T00:00:00Z"), Ok(86_400_000));
        let noon = past("2026-12-24T12:00").expect("a time");
        let day = past("2026-12-24").expect("a date");
        assert_eq!((noon - day, past("2026-12-24 12:00")), (12 * 3_600_000, Ok(noon)));
        assert!(past("2h").expect("a while") < past("1h").expect("a while"));
        assert!(past("soon").expect_err("no time").contains("2026-12-24"));
    }
}
