//! `outrider point copy`

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args as ClapArgs;
use outrider_api as api;
use outrider_client::Operator;
use outrider_coordinator::INFECTED_COPY;
use outrider_folder::{FolderRepository, OpenMode};
use outrider_offsite::missing_mount;
use outrider_proto::error_code::UNKNOWN_POINT;
use outrider_proto::risk::Risk;
use outrider_proto::status::detail;
use outrider_proto::{model, rpc};
use outrider_repository::{CopyStats, OpenPoint};
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use crate::connect::Connection;
use crate::export::local::{STORAGE_TIMEOUT, announce_outage};
use crate::external_copy::open_folder;
use crate::restore::stream::with_logs;
use crate::warnings::warn_of;
use crate::which::PointArgs;

#[derive(Debug, ClapArgs)]
pub(crate) struct Args {
    #[command(flatten)]
    which: PointArgs,
    /// The folder; what it has already is not copied again
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Also read what the folder has already, and copy again what is damaged
    #[arg(long)]
    check: bool,
    /// Refuse to begin a new folder
    #[arg(long)]
    existing: bool,
    /// Begin a new folder on this machine's own disk, although it looks like a mount point
    #[arg(long, conflicts_with = "existing")]
    allow_local: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
#[serde(untagged)]
enum CopyResult {
    Copied { point_id: String, vm_name: String, ok: bool, copied_bytes: u64, known_records: u64 },
    Failed { point_id: String, ok: bool, error: String },
}

#[derive(Serialize)]
struct CopyOutput<'a> {
    dir: &'a std::path::Path,
    new_folder: bool,
    points: Vec<CopyResult>,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let purpose =
        api::ReadPurpose::new(api::ReadAction::Copy, &format!("to {}", args.to.display()));
    let operator = args.connection.reading(purpose).open()?;
    let (wanted, missing) = args.which.resolve(&operator).await?;
    let mut wanted = with_logs(&operator, wanted).await?;
    for vm in &missing {
        eprintln!("{vm} has no recovery point to copy");
    }
    let fabric = operator.identity().peer().fabric.parse()?;
    let mode = if args.existing { OpenMode::Extend(fabric) } else { OpenMode::Create(fabric) };
    if !args.existing {
        check_mount(&args)?;
    }

    let folder = open_folder(&args.to, mode)?;
    if folder.is_new() {
        let dir = args.to.display();
        output::note(format!("{dir} held no recovery points, so this copy begins a new folder"));
    }
    if args.check {
        for id in Vec::from_iter(folder.damaged_entries().map(|id| id.to_string())) {
            if !wanted.contains(&id) && is_backup(&operator, &id).await? {
                wanted.push(id);
            }
        }
    }

    let (mut done, mut failed) = (Vec::new(), missing.len());
    for id in wanted {
        let (point, CopyStats { copied_bytes: new, known_records: known }) =
            match copy(&operator, &folder, &id, args.check).await {
                Ok(copied) => copied,
                // The other VMs are copied all the same.
                Err(failure) => {
                    failed += 1;
                    let failure = failure.during(format!("recovery point {id} was not copied"));
                    eprintln!("{}", failure.sentence());
                    done.push(CopyResult::Failed {
                        point_id: id.to_string(),
                        ok: false,
                        error: failure.sentence(),
                    });
                    continue;
                }
            };
        if !json {
            println!(
                "{}: the recovery point of {} is complete, {} were copied",
                point.vm_name,
                output::time(point.taken_unix_ms),
                bytes(new)
            );
        }
        done.push(CopyResult::Copied {
            point_id: point.point_id.clone(),
            vm_name: point.vm_name.clone(),
            ok: true,
            copied_bytes: new,
            known_records: known,
        });
    }
    if json {
        output::result(
            failed == 0,
            &CopyOutput { dir: &args.to, new_folder: folder.is_new(), points: done },
        );
    }
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Whether the fabric still has this point.
async fn is_backup(operator: &Operator, id: &str) -> Result<bool, CommandError> {
    match operator.point(id).await {
        Ok(point) => Ok(point.way_back_of.is_empty()),
        Err(failure) if detail(&failure).is_some_and(|it| it.code == UNKNOWN_POINT.code) => {
            Ok(false)
        }
        Err(failure) => Err(failure.into()),
    }
}

/// What may have changed about a point since a folder got it.
fn present_description(point: api::RecoveryPoint) -> rpc::Point {
    let restore_clears = point.restore_clears_suspicion;

    rpc::Point {
        vm: point.vm_key().as_ref().map(Into::into),
        point_id: point.point_id,
        commit_number: point.commit_number,
        taken_of: point.taken_of,
        lineage: point.lineage,
        suspicion: lasting_suspicion(point.suspicion, &point.finding_warning),
        change_warning: point.change_warning,
        verdict: Some(rpc::PointVerdict { restore_clears, ..rpc::PointVerdict::default() }),
        ..rpc::Point::default()
    }
}

/// A reader of the folder learns of a finding only through the suspicion.
fn lasting_suspicion(suspicion: String, finding_warning: &str) -> String {
    let is_only_tainted = suspicion.is_empty() && !finding_warning.is_empty();

    if is_only_tainted { INFECTED_COPY.to_owned() } else { suspicion }
}

/// Refuses to begin a folder in the place of a disk that is not mounted.
fn check_mount(args: &Args) -> Result<(), CommandError> {
    let dir = std::path::absolute(&args.to)?;
    let Some(finding) = missing_mount(&dir).filter(|_| !FolderRepository::exists(&dir)) else {
        return Ok(());
    };

    let harm = format!(
        "{}: {finding}, so the copy would fill this machine's own disk, and be lost with it. Mount \
         the disk or share first",
        dir.display()
    );
    output::accept(Risk::new(harm, "--allow-local"), args.allow_local)
}

async fn copy(
    operator: &Operator,
    folder: &FolderRepository,
    id: &str,
    check: bool,
) -> Result<(rpc::Point, CopyStats), CommandError> {
    let mut access = operator.read_access(id).await?;
    warn_of(access.point.as_ref().map(Into::into).as_ref());
    if let Some(point) = &mut access.point {
        point.suspicion = lasting_suspicion(point.suspicion.clone(), &point.finding_warning);
    }

    let vm = model::vm_key("Point", access.point.as_ref().and_then(|point| point.vm.as_ref()))?;
    let history = operator.points(&vm.to_string()).await?;
    folder.refresh(&Vec::from_iter(history.into_iter().map(present_description)))?;

    let reading = OpenPoint::in_cluster(&access, operator.identity())?;
    let reading = reading.waiting(STORAGE_TIMEOUT, announce_outage);
    let result = folder.add(&access, &reading, check).await;
    reading.close().await;
    Ok((access.point.unwrap_or_default(), result?))
}
