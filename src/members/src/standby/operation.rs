//! The commands of `outrider standby` that begin an operation and wait for it.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgGroup, Args};
use outrider_api as api;
use outrider_client::Operator;
use outrider_client::standbys::{result_of, step_of};
use outrider_proto::ids::JobId;
use outrider_proto::rpc::{self, StandbyOperation};
use outrider_settings::restore::switches::switch_choice;
use outrider_terminal::{CommandResult, Exit, duration, output};

use super::policy::switch_map;
use crate::connect::Connection;
use crate::restore::{map, past};
use crate::wait::AwaitedWork;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("which").required(true).multiple(true)))]
pub(crate) struct Selection {
    /// The standby of this VM; may be given several times
    #[arg(long, group = "which")]
    vm: Vec<String>,
    /// The standbys of this protection group
    #[arg(long, group = "which")]
    group: Option<String>,
    /// The standbys of the VMs in this file of `outrider restore --map`, in its order and with its delays
    #[arg(long, value_name = "FILE", group = "which")]
    map: Option<PathBuf>,
    /// Wait no longer than this: the operation continues, and the exit code is 4
    #[arg(long, value_parser = duration, value_name = "TIME")]
    timeout: Option<Duration>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct BootArgs {
    /// Wait this long for each VM to boot. A test always waits, by default for 5 minutes
    #[arg(long = "boot-timeout")]
    #[arg(value_parser = duration, value_name = "TIME")]
    boot_check: Option<Duration>,
    /// Only this text on the serial console counts as a boot (libvirt)
    #[arg(long, value_name = "TEXT")]
    boot_text: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct StartArgs {
    #[command(flatten)]
    boot: BootArgs,
    #[command(flatten)]
    selection: Selection,
}

#[derive(Debug, Args)]
pub(crate) struct SwitchArgs {
    /// Turn VMs off instead of asking their guests to shut down
    #[arg(long)]
    turn_off: bool,
    /// Switch even if the plan says that the VM then lacks a disk or newer data, or has doubtful data
    #[arg(long)]
    accept_loss: bool,
    /// Show the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    start: StartArgs,
}

#[derive(Debug, Args)]
pub(crate) struct UndoArgs {
    /// Start an original even if another VM with its GUID or its name may run
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    switch: SwitchArgs,
}

#[derive(Debug, Args)]
pub(crate) struct FailbackArgs {
    /// The originals are lost: rebuild them on this host first
    #[arg(long, value_name = "HOST")]
    to_host: Option<String>,
    /// On that host, use the switch NEW instead of OLD
    #[arg(long = "switch", value_name = "OLD=NEW", value_parser = switch_choice)]
    #[arg(requires = "to_host")]
    switches: Vec<(String, String)>,
    /// If some VMs cannot fail back, move the others anyway
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    switch: SwitchArgs,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("how").required(true)))]
pub(crate) struct FailoverArgs {
    /// Shut the originals down and back them up first, so that nothing is lost
    #[arg(long, group = "how")]
    planned: bool,
    /// The originals are lost or off: start the standbys with the latest data that they can get
    #[arg(long, group = "how")]
    unplanned: bool,
    /// If some VMs cannot fail over, move the others anyway; --unplanned always does
    #[arg(long)]
    partial: bool,
    /// First bring the standby to this recovery point, or to the `latest`
    #[arg(long, conflicts_with_all = ["planned", "group", "map", "before"])]
    point: Option<String>,
    /// First bring the standbys to the newest recovery points before this time: 2026-12-24T18:00, or 6h for six hours ago
    #[arg(long, value_name = "TIME", value_parser = past, conflicts_with = "planned")]
    before: Option<u64>,
    /// First bring the standbys to their last clean recovery points. Of several VMs, those without an
    /// open finding, a point marked suspect or an unusual change keep their newest data
    #[arg(long, conflicts_with_all = ["planned", "point"])]
    last_clean: bool,
    /// Fail over although the data is infected or marked suspect
    #[arg(long)]
    accept_infected: bool,
    /// Start a standby even if it was changed outside Outrider, or if the original's cluster or last
    /// report says that it runs, and its own host cannot be asked. If no host of the original's site
    /// answers, a failover starts without this
    #[arg(long, conflicts_with = "planned")]
    force: bool,
    #[command(flatten)]
    switch: SwitchArgs,
}

pub(super) struct PendingOperation {
    selection: Selection,
    request: api::StandbyRequest,
    dry_run: bool,
}

impl BootArgs {
    pub(super) fn check(self) -> Option<rpc::BootCheck> {
        let Self { boot_check, boot_text } = self;
        (boot_check.is_some() || boot_text.is_some()).then(|| rpc::BootCheck {
            patience_ms: boot_check.map_or(0, super::millis),
            text: boot_text.unwrap_or_default(),
            ..rpc::BootCheck::default()
        })
    }
}

impl Selection {
    pub(super) fn prepare(self, operation: StandbyOperation) -> PendingOperation {
        let request = api::StandbyRequest {
            id: JobId::random().to_string(),
            operation,
            partial: true,
            group: self.group.clone().unwrap_or_default(),
            vms: self
                .vm
                .iter()
                .map(|vm| api::WantedStandby { vm: vm.clone(), ..api::WantedStandby::default() })
                .collect(),
            ..api::StandbyRequest::default()
        };
        PendingOperation { selection: self, request, dry_run: false }
    }
}

impl StartArgs {
    pub(super) fn prepare(self, operation: StandbyOperation) -> PendingOperation {
        let mut pending = self.selection.prepare(operation);

        if let Some(rpc::BootCheck { patience_ms, text, .. }) = self.boot.check() {
            pending.request.boot_check_ms = patience_ms;
            // A time of 0 alone would ask for no check, and not for the default time.
            pending.request.boot_text =
                Some(text).filter(|text| !text.is_empty() || patience_ms == 0);
        }
        pending
    }
}

impl SwitchArgs {
    fn prepare(self, operation: StandbyOperation) -> PendingOperation {
        self.start.prepare(operation).dry(self.dry_run).with(|request| {
            request.turn_off = self.turn_off;
            request.accept_loss = self.accept_loss;
        })
    }
}

impl UndoArgs {
    pub(super) fn prepare(self) -> PendingOperation {
        self.switch.prepare(StandbyOperation::Undo).with(|request| request.force = self.force)
    }
}

impl FailbackArgs {
    pub(super) fn prepare(self) -> PendingOperation {
        self.switch.prepare(StandbyOperation::Failback).with(|request| {
            request.partial = self.partial;
            request.to_host = self.to_host.unwrap_or_default();
            request.switches = switch_map(self.switches);
        })
    }
}

impl FailoverArgs {
    pub(super) fn prepare(self) -> PendingOperation {
        let operation = if self.planned {
            StandbyOperation::PlannedFailover
        } else {
            StandbyOperation::UnplannedFailover
        };

        self.switch.prepare(operation).with(|request| {
            request.force = self.force;
            request.partial = self.partial || self.unplanned;
            request.before_unix_ms = self.before.unwrap_or(0);
            request.last_clean = self.last_clean;
            request.accept_infected = self.accept_infected;
            for wanted in &mut request.vms {
                wanted.point_id = self.point.clone().unwrap_or_default();
            }
        })
    }
}

impl PendingOperation {
    pub(super) fn dry(self, dry_run: bool) -> Self {
        Self { dry_run, ..self }
    }

    pub(super) fn with(mut self, edit: impl FnOnce(&mut api::StandbyRequest)) -> Self {
        edit(&mut self.request);
        self
    }

    pub(super) async fn run(self, json: bool) -> CommandResult {
        let Self { selection, mut request, dry_run } = self;
        if let Some(path) = &selection.map {
            let wanted = |api::BulkRestoreVm { vm, point_id, order, delay_ms, .. }| {
                api::WantedStandby { vm, point_id, order, delay_ms }
            };
            let map = map::read(path)?;
            warn_of_unused_columns(&map);
            request.vms.extend(map.vms.into_iter().map(wanted));
        }
        let (operator, id) = (selection.connection.open()?, request.id.clone());
        if dry_run {
            return show_plans(&operator, &request, json).await;
        }
        let mut list = operator.call(api::standby_calls::operate(), &request).await?;
        let count = list.standbys.len();
        let following = operator.follow_standbys(&id, &mut list.standbys, |standby, step| {
            if !json {
                eprintln!("{}: {step}", standby.name);
            }
        });
        let followed =
            tokio::time::timeout(selection.timeout.unwrap_or(Duration::MAX), following).await;
        let has_ended = followed.is_ok();
        let work = AwaitedWork::new(&operator, "the operation", "outrider standby list");
        match followed {
            Ok(result) => result.map_err(|failure| work.explain(failure))?,
            Err(_) => work.check_contact()?,
        }

        let ok = list.skipped.is_empty()
            && list
                .standbys
                .iter()
                .all(|it| result_of(it, &id).is_some_and(|result| result.failure.is_empty()));
        if json {
            output::result(ok, &list);
        } else {
            for standby in &list.standbys {
                println!("{}", outcome(standby, &id));
                for warning in result_of(standby, &id).into_iter().flat_map(|it| &it.warnings) {
                    println!("  warning: {warning}");
                }
            }
            for api::SkippedStandby { name, reason } in &list.skipped {
                println!("{name}: skipped: {reason}");
            }
            if count > list.standbys.len() {
                println!("standbys removed: {}", count - list.standbys.len());
            }
        }
        Ok(match (has_ended, ok) {
            (false, _) => ExitCode::from(Exit::Unfinished as u8),
            (true, false) => ExitCode::FAILURE,
            (true, true) => ExitCode::SUCCESS,
        })
    }
}

/// A standby has its host, its folder, its name and its switches already.
fn warn_of_unused_columns(map: &map::Map) {
    let is_filled = |cell: fn(&api::BulkRestoreVm) -> bool| map.vms.iter().any(cell);
    let restore_columns = [
        ("host", is_filled(|vm| !vm.host.is_empty())),
        ("folder", is_filled(|vm| !vm.folder.is_empty())),
        ("name", is_filled(|vm| !vm.name.is_empty())),
        ("switch", is_filled(|vm| vm.disconnect || !vm.switches.is_empty())),
    ];
    let filled =
        restore_columns.into_iter().filter_map(|(title, is_used)| is_used.then_some(title));

    let unused = Vec::from_iter(filled.chain(map.unused.iter().map(String::as_str)));
    if !unused.is_empty() {
        output::note(format!(
            "these columns of the map are not used for standbys: {}; `outrider standby edit` sets \
             their host, volumes and switches",
            unused.join(", ")
        ));
    }
}

async fn show_plans(
    operator: &Operator,
    request: &api::StandbyRequest,
    json: bool,
) -> CommandResult {
    let operation = request.operation;
    let answer = operator.call(api::standby_calls::plan(), request).await?;

    let ok = answer.plans.iter().all(|it| it.is_possible);
    if json {
        output::result(ok, &answer);
    }
    for plan in answer.plans.iter().filter(|_| !json) {
        let verdict = if plan.is_possible { "possible" } else { "not possible" };
        println!("{}: the {operation} is {verdict}", plan.name);
        for item in &plan.items {
            println!("  {:<9} {}", item.kind, item.text);
            if item.kind == "point" && plan.point_taken_unix_ms > 0 {
                println!("  {:<9} {}", "taken", output::time(plan.point_taken_unix_ms));
            }
        }
        if plan.starts_vm {
            println!("  {:<9} the VM is started on host {}", "power", plan.host);
        }
    }
    if answer.is_blocked && !json && answer.plans.iter().any(|it| it.is_possible) {
        println!(
            "no VM would switch: remove the obstacles, or add --partial to move the other VMs"
        );
    }
    Ok(if ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn outcome(standby: &api::Standby, id: &str) -> String {
    let bare = |it: &api::StandbyResult| api::StandbyResult { warnings: Vec::new(), ..it.clone() };
    let text = match (&result_of(standby, id).map(bare), step_of(standby, id)) {
        (Some(result), _) if !result.failure.is_empty() && !standby.remedy.is_empty() => {
            format!("{}; {}", super::sentence(result), standby.remedy)
        }
        (Some(result), _)
            if result.failure.is_empty()
                && result.operation == StandbyOperation::UnplannedFailover =>
        {
            format!(
                "{}; the VM lacks what the original wrote after {}",
                super::sentence(result),
                output::time(standby.taken_unix_ms)
            )
        }
        (Some(result), _) => super::sentence(result),
        (None, Some(step)) => format!("still {step}"),
        (None, None) => {
            "another operation has taken the place of this one; see `outrider standby show`"
                .to_owned()
        }
    };
    format!("{}: {text}", standby.name)
}
