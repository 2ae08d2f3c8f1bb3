//! `outrider restore`

pub(super) mod many;
pub mod map;
pub(super) mod stream;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args as ClapArgs, ValueEnum};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use outrider_api::jobs::JobList;
use outrider_api::restores::RestorePlanAnswer;
use outrider_client::{Follow, Operator, has_ended, has_succeeded};
use outrider_node::restore::ImageKind;
use outrider_proto::model::HostFeature;
use outrider_proto::rpc;
use outrider_reader::CopyScope;
use outrider_terminal::{CommandError, CommandResult, Exit, output};

use super::connect::Connection;
use super::job;
use super::wait::{AwaitedWork, WaitArgs};
use super::which::PointArgs;
use super::without_coordinators::OfflineAccess;
use crate::export::local::{
    ExportConsent, ExportScope, STORAGE_TIMEOUT, announce_outage, export_from,
};
use crate::warnings::announce;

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
    #[arg(long, conflicts_with_all = ["point", "without_coordinators"])]
    before_change: bool,
    /// The host to restore on; without it where the VM ran last. Several VMs are spread over the hosts given, or over those
    /// of their cluster
    #[arg(long, value_name = "HOST")]
    to_host: Vec<String>,
    /// The name of the restored VM; without it the one that it has now, or had last. For several VMs, * stands for the own name of each: '*-copy'
    #[arg(long)]
    name: Option<String>,
    /// The folder on that host; without it a new one on the volume of the original, or on another one with room. Several VMs get a folder each in it. With --offline or --from, a
    /// folder on this machine for the disks as VHDX files; no VM is made. With -, a stream goes to standard output
    #[arg(long = "to", value_name = "DIR")]
    folder: Option<String>,
    /// Replace the VM itself, if it still exists
    #[arg(long)]
    overwrite: bool,
    /// Replace another VM that has the name: its id, as `outrider vm list` shows it
    #[arg(long, value_name = "ID")]
    replace: Option<String>,
    /// Keep the GUID also for a copy. A VM that is replaced or recovered keeps it anyway
    #[arg(long)]
    keep_guid: bool,
    /// Give a VM that is replaced or recovered a new GUID and new MAC addresses
    #[arg(long, conflicts_with = "keep_guid")]
    new_guid: bool,
    /// Make it a clustered role
    #[arg(long)]
    highly_available: bool,
    /// Connect what was connected to the virtual switch OLD to the switch NEW of that host (name or
    /// id; may be given several times; * is any other switch)
    #[arg(long = "switch", value_name = "OLD=NEW", value_parser = switch)]
    switches: Vec<rpc::SwitchChoice>,
    /// Leave the network adapters unconnected, as those of a copy are while its original exists
    #[arg(long)]
    disconnect: bool,
    /// Connect the VM although its original, or another copy, is on the same network
    #[arg(long, conflicts_with = "disconnect")]
    connect: bool,
    /// Replace a VM that has run since it was restored, and discard what it has written
    #[arg(long)]
    again: bool,
    /// Restore although the VM would exist twice, or lose its group, its replication, a device or
    /// later data. The refusal says which
    #[arg(long)]
    force: bool,
    /// Write encrypted disks in the clear
    #[arg(long)]
    decrypt: bool,
    /// Discard a saved state that another host could not resume
    #[arg(long)]
    discard_saved_state: bool,
    /// Restore the checkpoints that the point holds, too; without it the VM comes back flat
    #[arg(long)]
    with_checkpoints: bool,
    /// Restore the VM as it was at this checkpoint of the point (name or GUID)
    #[arg(long, value_name = "CHECKPOINT", conflicts_with = "with_checkpoints")]
    checkpoint: Option<String>,
    /// Keep the files of the VM that --overwrite or --replace replaces, and hold the recovery point
    /// with its present state
    #[arg(long)]
    keep_replaced: bool,
    /// Do not store the present state of the VM that is replaced. The restore cannot be undone
    #[arg(long, conflicts_with = "keep_replaced")]
    discard: bool,
    /// Start the VM at once: it reads from the recovery point while its disks are written
    #[arg(long, conflicts_with_all = ["with_checkpoints", "without_coordinators"])]
    instant: bool,
    /// Write zeros where data is lost, list those ranges, and exit with 1 if there are any. Reads the point twice
    #[arg(long, conflicts_with_all = ["instant", "test"])]
    zero_lost: bool,
    /// Start the VM afterwards
    #[arg(long)]
    power_on: bool,
    /// Start the VM and see whether it boots: within TIME its guest agent (Hyper-V: its heartbeat
    /// service) must answer, or a login prompt must appear on its serial console
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "5m", value_parser = outrider_terminal::duration)]
    boot_check: Option<Duration>,
    /// With --boot-check: only this text on the serial console counts (QEMU)
    #[arg(long, value_name = "TEXT", requires = "boot_check")]
    boot_text: Option<String>,
    /// With --boot-check: a settled picture on the screen counts, too; weak, for a boot loader's
    /// menu is one (QEMU)
    #[arg(long, requires = "boot_check", conflicts_with = "boot_text")]
    boot_screen: bool,
    /// With --boot-check and --disconnect: only a connection to this TCP port of the guest counts. Add its address if that is static (QEMU)
    #[arg(long, value_name = "[ADDRESS:]PORT", requires_all = ["boot_check", "disconnect"], conflicts_with_all = ["boot_text", "boot_screen"])]
    boot_port: Option<String>,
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
    fn request(self) -> rpc::RestoreRequest {
        let (point_id, vm) = self.which.first();
        let to_host = self.to_host.first().cloned().unwrap_or_default();
        rpc::RestoreRequest { point_id, vm, to_host, ..self.options() }
    }

    /// The options without the VM and its host.
    fn options(self) -> rpc::RestoreRequest {
        let boot_check = self.boot_check.map(|timeout| rpc::BootCheck {
            patience_ms: boot_timeout_ms(timeout),
            text: self.boot_text.unwrap_or_default(),
            screen: self.boot_screen,
            port: self.boot_port.unwrap_or_default(),
        });
        rpc::RestoreRequest {
            new_name: self.name.unwrap_or_default(),
            target_folder: self.folder.unwrap_or_default(),
            overwrite: self.overwrite,
            power_on: self.power_on,
            keep_guid: self.keep_guid,
            new_guid: self.new_guid,
            connect: self.connect,
            again: self.again,
            force: self.force,
            decrypt: self.decrypt,
            highly_available: self.highly_available,
            switches: self.switches,
            disconnect: self.disconnect,
            discard_saved_state: self.discard_saved_state,
            zero_lost: self.zero_lost,
            with_checkpoints: self.with_checkpoints,
            checkpoint: self.checkpoint.unwrap_or_default(),
            keep_replaced: self.keep_replaced,
            discard: self.discard,
            replace: self.replace.unwrap_or_default(),
            boot_check,
            instant: self.instant,
            ..rpc::RestoreRequest::default()
        }
    }
}

impl Args {
    /// Checks the options about the VM that is replaced. A coordinator of 0.6.0 stores no way back,
    /// so the files of that VM are kept instead.
    async fn with_way_back(mut self) -> Result<Self, CommandError> {
        let replaces = self.overwrite || self.replace.is_some();
        let has_choice = self.keep_replaced || self.discard;

        if has_choice && !replaces {
            let option = if self.discard { "--discard" } else { "--keep-replaced" };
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
            self.keep_replaced = true;
        }
        Ok(self)
    }
}

pub(super) fn has_feature(hosts: &[rpc::Host], feature: HostFeature) -> bool {
    hosts.iter().flat_map(|host| &host.features).any(|name| name == feature.as_str())
}

pub(super) fn boot_timeout_ms(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// Parses "OLD=NEW". A switch whose name contains "=" can only be given by its id.
pub fn switch(text: &str) -> Result<rpc::SwitchChoice, String> {
    match text.split_once('=') {
        Some((from, to)) if !from.is_empty() && !to.is_empty() => {
            Ok(rpc::SwitchChoice { from: from.to_owned(), to: to.to_owned() })
        }
        _ => Err("expected OLD=NEW: what the VM had, and what it gets on the host".to_owned()),
    }
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    if args.folder.as_deref() == Some("-") {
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
    run_one(&operator, args.request(), mode, json).await
}

/// Restores one VM or rolls it back, or shows the plan.
pub(super) async fn run_one(
    operator: &Operator,
    request: rpc::RestoreRequest,
    RunMode { dry_run, check, wait }: RunMode,
    json: bool,
) -> CommandResult {
    if dry_run {
        let plan =
            operator.plan_restore(request).await.map_err(|error| without_plan(check, error))?;
        show(&plan, json);
        return Ok(exit_of_dry_run(check, has_passed(&plan)));
    }

    let request = choose_point(operator, request).await?;
    let started_jobs =
        job::StartedJobs { jobs: vec![operator.restore(request).await?], skipped: Vec::new() };
    job::report(operator, started_jobs, wait, json).await
}

fn has_passed(plan: &rpc::RestorePlan) -> bool {
    plan.obstacles.is_empty() && plan.unchecked.is_empty()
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
pub(super) async fn start_at_once(args: Args, json: bool) -> CommandResult {
    let args = Args { instant: true, ..args };
    if args.dry_run || args.wait.wait || args.is_for_many() {
        return Box::pin(run(args, json)).await;
    }

    let args = args.with_way_back().await?;
    let operator = args.connection.open()?;
    let request = args.request();
    let request = choose_point(&operator, request).await?;
    let ids = [operator.restore(request).await?.job_id];

    let runs = |job: &rpc::Job| job.runs_from_point || has_ended(job);
    let watched = operator.watch(&ids, |job| if runs(job) { Follow::Stop } else { Follow::On });
    let jobs =
        watched.await.map_err(|failure| AwaitedWork::of_jobs(&operator, &ids).explain(failure))?;
    let Some(job) = jobs.first().filter(|job| !has_ended(job) || has_succeeded(job)) else {
        return Err(jobs
            .first()
            .map_or_else(|| CommandError::new("the job is gone"), CommandError::of_job));
    };

    if json {
        output::result(true, &JobList::new([job]));
        return Ok(ExitCode::SUCCESS);
    }
    println!("{} runs on {}", output::plain(&job.target_name), job.host);
    if !has_ended(job) {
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
    let Some(to) = args.folder.as_deref().map(Path::new) else {
        return Err(CommandError::usage("--offline needs --to DIR")
            .hint("Without coordinators no VM is made: its disks are written into a folder of this machine."));
    };
    let for_hosts = !args.to_host.is_empty()
        || args.name.is_some()
        || args.overwrite
        || args.replace.is_some()
        || args.power_on
        || args.boot_check.is_some();
    if for_hosts {
        return Err(CommandError::usage(
            "--offline makes no VM, so options about hosts and VMs cannot be met",
        )
        .hint("Leave out all but --point or --vm, --checkpoint, --with-checkpoints and --to."));
    }

    let what = if args.with_checkpoints {
        ExportScope::Tree
    } else {
        ExportScope::Flat {
            checkpoint: args.checkpoint.as_deref(),
            disk: None,
            kind: ImageKind::Original,
        }
    };
    let (point, vm) = args.which.first();
    let Some(fabric) = args.offline.open_for(CopyScope::of(&point, &vm)).await? else {
        return Err(CommandError::usage("--offline needs --kit FILE"));
    };
    let reading = fabric.read(&point, &vm).await?.waiting(STORAGE_TIMEOUT, announce_outage);
    let consent = ExportConsent { zero_lost: args.zero_lost, decrypt: args.decrypt };
    Ok(Box::pin(export_from(reading, what, consent, to)).await?.print(json))
}

async fn to_standard_output(args: Args, json: bool) -> CommandResult {
    let (point_id, vm) = args.which.first();
    let for_hosts = !args.to_host.is_empty() || args.test.is_some() || args.instant || args.dry_run;
    if json
        || for_hosts
        || args.zero_lost
        || args.which.is_several()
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

/// Says which point the restore takes, and binds the request to it. Warns of damage now: the restore
/// fails only when it reaches the lost data.
async fn choose_point(
    operator: &Operator,
    mut request: rpc::RestoreRequest,
) -> Result<rpc::RestoreRequest, CommandError> {
    let plan = operator
        .plan_restore(rpc::RestoreRequest { skip_preview: true, ..request.clone() })
        .await?;

    announce(plan.point.as_ref());
    plan.copy_warnings.iter().for_each(output::note);

    if let Some(point) = plan.point {
        request.point_id = point.point_id;
    }
    Ok(request)
}

fn show(plan: &rpc::RestorePlan, json: bool) {
    if json {
        output::result(has_passed(plan), &RestorePlanAnswer { plan: plan.into() });
        return;
    }

    let taken = plan.point.as_ref().map_or(0, |point| point.taken_unix_ms);
    let id = plan.point.as_ref().map_or("-", |point| &point.point_id);
    println!("point     {} ({id})", output::time(taken));
    let is_rollback = plan.outline.as_ref().is_some_and(|outline| outline.intent == "rollback");
    if is_rollback {
        println!("vm        {} on {}", plan.name, plan.host);
    } else {
        println!("restores  {} on {}", plan.name, plan.host);
        println!("replaces  {}", output::or_dash(&plan.replaces));
    }
    println!("disks     {}", output::bytes(plan.disk_bytes));

    let vm = plan.point.as_ref().and_then(|point| point.vm.as_ref());
    let name_in_point = plan.point.as_ref().map_or(&plan.name, |point| &point.vm_name);
    let vm_name = if plan.replaces.is_empty() { name_in_point } else { &plan.replaces };
    let outline_lines = |outline| job::outline_lines(outline, vm, vm_name);
    for (label, text) in plan.outline.iter().flat_map(outline_lines) {
        println!("{label:<9} {}", output::plain(&text));
    }
    if plan.expected_ms > 0 && !is_rollback {
        println!("takes     about {}", output::millis(plan.expected_ms));
    }
    if let Some(effects) = &plan.effects {
        show_effects(effects, "");
    }
    for remark in &plan.remarks {
        let label = if *remark == plan.unchecked {
            "unchecked"
        } else if plan.copy_warnings.contains(remark) {
            "warning"
        } else {
            "note"
        };
        println!("{label:<9} {remark}");
    }
    for obstacle in &plan.obstacles {
        println!("obstacle  {obstacle}");
    }
}

/// Prints what the host would do, with `prefix` before each subject.
fn show_effects(effects: &rpc::RestoreEffects, prefix: &str) {
    let line = |label: &str, text: String| {
        println!("{}", output::plain(&format!("{label:<9} {prefix}{text}")));
    };
    for rpc::PlannedFile { path, action, reason } in &effects.files {
        line(action, format!("{path}: {reason}"));
    }
    for rpc::DiskConversion { disk, from, to } in &effects.conversions {
        line("convert", format!("disk {disk}, the {from}, becomes a {to}"));
    }
    for rpc::MissingResource { kind, name, prevents_start, remedy } in &effects.missing {
        let effect = if *prevents_start { ", without which the VM cannot start" } else { "" };
        line("missing", format!("{kind} {name}{effect}: {remedy}"));
    }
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
