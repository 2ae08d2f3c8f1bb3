//! `outrider point import`

mod progress;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use async_trait::async_trait;
use clap::Args as ClapArgs;
use clap::builder::NonEmptyStringValueParser;
use outrider_api as api;
use outrider_client::Operator;
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::risk::Risk;
use outrider_proto::seal::DomainKeys;
use outrider_proto::{error_code, rpc};
use outrider_reader::{CopyScope, ExternalCopy, ImagePoint, ImportCache};
use outrider_repository::import::{
    ImportCatalogue, ImportError, ImportEvent, ImportedPoint, Importer,
};
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;
use tonic::Status;

use self::progress::{ImportEstimate, ImportProgress};
use crate::connect::Connection;
use crate::external_copy::{TargetAccess, open_copy};

#[derive(Debug, ClapArgs)]
pub(crate) struct Args {
    /// The address of an off-site target, or a folder that `outrider point copy` made
    #[arg(long, value_name = "TARGET", required_unless_present = "image")]
    from: Option<PathBuf>,
    /// A disk image instead: VHDX, VHD, or raw with the extension raw or img
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "point", "vm", "kit"], requires = "name")]
    image: Option<PathBuf>,
    /// With --image: the name under which its point is listed
    #[arg(long, requires = "image", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Only this recovery point, by its id there
    #[arg(long, conflicts_with = "vm")]
    point: Option<String>,
    /// Only the points of this VM (name or id)
    #[arg(long)]
    vm: Option<String>,
    /// The recovery kit of the fabric that made the copy, for a target or if that is another fabric; it stays on this machine
    #[arg(long, value_name = "FILE")]
    kit: Option<PathBuf>,
    /// Where an import from another fabric remembers what it has sent, about 100 bytes for each chunk; without it the user's cache folder
    #[arg(long, value_name = "DIR")]
    cache_dir: Option<PathBuf>,
    /// Import although the storage nodes may run full; the newest points come first
    #[arg(long, conflicts_with = "image")]
    ignore_space: bool,
    /// Show how much would be read and stored, and import nothing
    #[arg(long, conflicts_with = "image")]
    dry_run: bool,
    #[command(flatten)]
    access: TargetAccess,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct ImportOutput<'a> {
    dir: &'a std::path::Path,
    points: Vec<ImportResult>,
    #[serde(skip_serializing_if = "Option::is_none")]
    estimate: Option<ImportEstimate>,
}

#[derive(Serialize)]
struct ImportResult {
    source_point_id: String,
    vm_name: String,
    ok: bool,
    sent_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    point_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    new: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    if let Some((image, name)) = args.image.zip(args.name) {
        return Box::pin(import_image(&operator, &image, &name, json)).await;
    }
    let from = args.from.unwrap_or_default();
    let kit = args.kit.as_deref().map(RecoveryKit::load).transpose()?;
    let scope = CopyScope::Prefix(args.point.as_deref().unwrap_or_default());
    let mut copy = open_copy(&from, &args.access, kit.as_ref(), scope).await?;
    // Only all points together show which ones have the log of a base backup.
    if args.point.as_ref().is_some_and(|id| copy.find(id, "").is_ok_and(|it| !it.log.is_empty())) {
        copy = open_copy(&from, &args.access, kit.as_ref(), CopyScope::Prefix("")).await?;
    }
    let selected = copy.select(args.point.as_deref(), args.vm.as_deref())?;
    let (total, status) = (copy.estimate(&selected).await?, operator.status().await?);
    let estimate = ImportEstimate::new(selected.len(), total, &status);
    estimate.show();
    if args.dry_run {
        if json {
            let estimate = Some(estimate);
            output::result(true, &ImportOutput { dir: &from, points: Vec::new(), estimate });
        }
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(risk) = estimate.shortage() {
        output::accept(risk, args.ignore_space)?;
    }

    let (backend, progress) = (copy.backend(), ImportProgress::new(selected.len(), total));
    let is_narrowed = args.point.is_some() || args.vm.is_some();
    let former_fabric = kit.as_ref().filter(|_| !is_narrowed).map(|kit| kit.fabric.to_string());
    let catalogue = Coordinators { operator: &operator, locks: copy.locks(), former_fabric };
    let mut importer = Importer::new(&*backend, &catalogue, operator.identity());
    let (fabric, mut cache_dir) = (&operator.identity().peer().fabric, None);
    if let Some(kit) = kit.as_ref().filter(|kit| kit.fabric.to_string() != *fabric) {
        let parent = args.cache_dir.unwrap_or_else(ImportCache::default_parent);
        let dir = parent.join(format!("outrider-import-{}-{fabric}", kit.fabric));
        match ImportCache::open(&dir) {
            Ok(cache) => (importer, cache_dir) = (importer.with_cache(Box::new(cache)), Some(dir)),
            Err(error) => output::note(format!(
                "{} cannot be used ({error}), so this import needs more memory, and reads more if \
                 it is repeated; --cache-dir names another folder",
                dir.display()
            )),
        }
    }
    // A point whose entry cannot be read may belong to any VM.
    let mut ok = args.point.is_some() || !copy.has_unreadable_points;
    let mut done = Vec::new();
    // The newest come first, because they are usually needed first.
    for source in selected.into_iter().rev() {
        let before = importer.sent_bytes();
        let result = match check_verdict(&copy, &source, args.point.is_some()) {
            Ok(()) => import(&mut importer, &copy, &source, kit.as_ref(), &progress).await,
            Err(refusal) => Err(refusal),
        };
        let sent = importer.sent_bytes() - before;
        let (name, taken) = (output::plain(&source.vm_name), output::time(source.taken_unix_ms));
        let mut entry = ImportResult {
            source_point_id: source.point_id.clone(),
            vm_name: source.vm_name.clone(),
            ok: result.is_ok(),
            sent_bytes: sent,
            point_id: None,
            new: None,
            error: None,
        };
        match result {
            Ok(imported) => {
                if !json {
                    let what =
                        if imported.new { "is imported and held" } else { "was listed already" };
                    let (id, sent) = (&imported.point_id, bytes(sent));
                    println!(
                        "{name}: the recovery point of {taken} {what} as {id}, {sent} were sent"
                    );
                }
                if !source.suspicion.is_empty() {
                    let why = source.suspicion.replace(&source.point_id, &imported.point_id);
                    output::note(format!("recovery point {} is suspect: {why}", imported.point_id));
                }
                if !source.change_warning.is_empty() {
                    let id = &imported.point_id;
                    output::note(format!(
                        "recovery point {id} may hold encrypted files: it was copied during an \
                         alarm about unusual change, or before its check had ended"
                    ));
                }
                if let Some(verdict) = source.verdict.as_ref().filter(|it| !it.hold.is_empty()) {
                    let (id, hold) = (&imported.point_id, output::plain(&verdict.hold));
                    eprintln!("note: {id} is held, and not locked. At its source, it was {hold}");
                }
                (entry.point_id, entry.new) = (Some(imported.point_id), Some(imported.new));
            }
            // The other points are imported all the same.
            Err(failure) => {
                let id = &source.point_id;
                let failure =
                    failure.during(format!("recovery point {id} of {name} was not imported"));
                output::error_block(&failure);
                (ok, entry.error) = (false, Some(failure.sentence()));
            }
        }
        done.push(entry);
    }
    drop(importer);
    // The other points may share chunks with these.
    if let Some(dir) = cache_dir.filter(|_| ok && !is_narrowed) {
        let _ = std::fs::remove_dir_all(dir);
    }
    if let (Some(repository), Some(kit)) = (copy.target(), &kit)
        && kit.fabric.to_string() != operator.identity().peer().fabric
    {
        crate::settings::offer(repository, &from, kit).await;
    }
    if json {
        output::result(ok, &ImportOutput { dir: &from, points: done, estimate: Some(estimate) });
    }
    Ok(if ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Without its mark, a suspect point could become the latest of its VM in this fabric.
fn check_verdict(
    copy: &ExternalCopy,
    point: &rpc::Point,
    is_named: bool,
) -> Result<(), CommandError> {
    if !copy.unknown_verdicts.contains(&point.point_id.parse()?) {
        return Ok(());
    }

    let harm = "it may lack a mark as suspect, because a note on it is missing or cannot be read. \
                Repeat the import later, or with the newest kit";
    Ok(Risk::new(harm, "--point").unless(is_named).map_err(Status::from)?)
}

async fn import_image(
    operator: &Operator,
    file: &std::path::Path,
    name: &str,
    json: bool,
) -> CommandResult {
    api::text::check_name("VM", name)
        .map_err(|message| CommandError::new(message).with_code(error_code::BAD_NAME.code))?;

    let fabric = operator.identity().peer().fabric.parse()?;
    let image = tokio::task::block_in_place(|| ImagePoint::read(file, name, fabric))?;
    let catalogue = Coordinators { operator, locks: BTreeMap::new(), former_fabric: None };
    let progress = ImportProgress::new(1, image.data_bytes());
    let mut importer = Importer::new(&image, &catalogue, operator.identity());
    let ImportedPoint { point_id, new } =
        with_progress(&mut importer, &image.point, Some(&image.keys), &progress).await?;
    let sent_bytes = importer.sent_bytes();
    if json {
        let (source_point_id, vm_name) = (image.point.point_id.clone(), name.to_owned());
        let point = ImportResult {
            source_point_id,
            vm_name,
            ok: true,
            sent_bytes,
            point_id: Some(point_id),
            new: Some(new),
            error: None,
        };
        output::result(true, &ImportOutput { dir: file, points: vec![point], estimate: None });
    } else {
        println!(
            "{} is recovery point {point_id}, {} were sent",
            file.display(),
            bytes(sent_bytes)
        );
    }
    Ok(ExitCode::SUCCESS)
}

async fn import(
    importer: &mut Importer<'_>,
    copy: &ExternalCopy,
    point: &rpc::Point,
    kit: Option<&RecoveryKit>,
    progress: &ImportProgress,
) -> Result<ImportedPoint, CommandError> {
    let keys = kit.map(|kit| copy.keys(point, kit)).transpose()?;
    copy.load(point).await?;
    with_progress(importer, point, keys.as_ref(), progress).await
}

/// Imports one point, and shows the progress.
async fn with_progress(
    importer: &mut Importer<'_>,
    point: &rpc::Point,
    keys: Option<&Arc<DomainKeys>>,
    progress: &ImportProgress,
) -> Result<ImportedPoint, CommandError> {
    let before = importer.sent_bytes();
    let show = |event: ImportEvent<'_>| match event {
        ImportEvent::Progress { sent_bytes } => progress.update(before + sent_bytes),
        ImportEvent::Retrying(error) => progress.note(&format!("trying again: {error}")),
    };
    let imported = importer.import(point, keys, &show).await;
    progress.end_point();
    imported.map_err(|error| match error {
        ImportError::Coordinator(status) => status.into(),
        error => error.remedy().into_iter().fold(CommandError::from(error), CommandError::hint),
    })
}

struct Coordinators<'a> {
    operator: &'a Operator,
    /// See [`ExternalCopy::locks`].
    locks: BTreeMap<String, u64>,
    /// The fabric of the kit, if all of its points are imported. Single points may come from a
    /// fabric that still works.
    former_fabric: Option<String>,
}

#[async_trait(?Send)]
impl ImportCatalogue for Coordinators<'_> {
    async fn begin(&self, request: rpc::BeginImportRequest) -> Result<rpc::ImportAccess, Status> {
        let request = api::BeginImportRequest {
            source: api::Encoded(request.source.unwrap_or_default()),
            domain: request.domain,
            has_keys: request.has_keys,
            former_fabric: self.former_fabric.clone().unwrap_or_default(),
        };

        Ok(self.operator.call(api::point_calls::begin_import(), &request).await?.access.0)
    }

    async fn commit(&self, request: rpc::CommitImportRequest) -> Result<rpc::CommitReply, Status> {
        let lock = request.source.as_ref().and_then(|it| self.locks.get(&it.point_id)).copied();
        let commit =
            api::Encoded(rpc::CommitImportRequest { source_lock_unix_ms: lock, ..request });
        let request = api::CommitImportRequest { commit };

        Ok(self.operator.call(api::point_calls::commit_import(), &request).await?.outcome.0)
    }
}
