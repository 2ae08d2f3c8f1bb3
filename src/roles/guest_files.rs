//! Reads files of guests from recovery points: for `outrider files`, and for the console of the
//! coordinators.

use std::io::{BufWriter, Write};
use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use outrider_console::guest_files::{
    Download, GuestFiles, GuestFilesError, GuestPlace, PointAccess, Question,
};
use outrider_disk::guest::{FileKind, Name};
use outrider_files::archive::Zip;
use outrider_files::names::Pattern;
use outrider_files::walk::{WalkStep, walk};
use outrider_files::{
    Cause, GuestSource, PointDisk, RecordSource, VolumeSelector, Volumes, transfer,
};
use outrider_node::store::{ChunkStore, StoreError};
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::Manifest;
use outrider_proto::record::Record;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::Reading;
use crate::cli::files::failure;
use crate::cli::files::shown::{entries_json, found_json, volume_json};
use crate::report::Failure;

/// Cache size for disk content of one call of the console, in bytes.
const MEMORY: usize = 32 << 20;
/// Bytes that are passed on at once.
const BUFFER: usize = 256 << 10;
/// Name of the file in a zip archive that lists what could not be read.
const PROBLEMS: &str = "_files that could not be read.txt";

/// Runs `work` on the volumes of a recovery point, in a thread that may block on storage. It returns
/// the reading, whose connections are closed afterwards.
pub(crate) async fn with_volumes<T: Send + 'static>(
    reading: Reading,
    memory: usize,
    work: impl FnOnce(Volumes, Reading) -> (Result<T, Failure>, Reading) + Send + 'static,
) -> Result<T, Failure> {
    let disks = match Box::pin(disks(&reading, memory)).await {
        Ok(disks) => disks,
        Err(error) => {
            let point = reading.point.clone();
            reading.close().await;
            return Err(error.during(format!("recovery point {point} cannot be read")));
        }
    };
    let worked = tokio::task::spawn_blocking(move || work(Volumes::open(disks), reading));
    let (result, reading) = worked.await?;
    reading.close().await;
    result
}

async fn disks(reading: &Reading, memory: usize) -> Result<Vec<GuestSource>, Failure> {
    let (source, manifest) = opened(reading).await?;
    Ok(outrider_files::sources(source, reading.sealer.clone(), &manifest, memory))
}

/// The disks of a point in the order of their slots, with a cache of `memory` bytes.
pub(crate) async fn point_disks(
    reading: &Reading,
    memory: usize,
) -> Result<Vec<PointDisk>, Failure> {
    let (source, manifest) = opened(reading).await?;
    Ok(outrider_files::disks(source, reading.sealer.clone(), &manifest, memory))
}

async fn opened(reading: &Reading) -> Result<(Arc<Records>, Manifest), Failure> {
    let (store, id) = (reading.store(), reading.manifest);
    let record = store.get(&[id]).await?.pop().ok_or(StoreError::Missing { id })?;
    let manifest = Manifest::open(&reading.sealer, &record)?;
    Ok((Arc::new(Records { store, runtime: Handle::current() }), manifest))
}

/// Reads records from threads that may block.
struct Records {
    store: Arc<dyn ChunkStore>,
    runtime: Handle,
}

impl RecordSource for Records {
    fn records(&self, ids: &[ChunkId]) -> Result<Vec<Record>, Cause> {
        Ok(self.runtime.block_on(self.store.get(ids))?)
    }
}

/// Serves the console.
pub(crate) struct OfConsole;

impl GuestFiles for OfConsole {
    fn look(
        &self,
        access: PointAccess,
        place: GuestPlace,
        question: Question,
    ) -> BoxFuture<'static, Result<Value, GuestFilesError>> {
        Box::pin(read(access, move |volumes| match question {
            Question::List { most } => list(volumes, place, most),
            Question::Find { name, most, within } => {
                let until = Instant::now() + within;
                find(volumes, place, &Pattern::new(&name), most, until)
            }
        }))
    }

    fn send(
        &self,
        access: PointAccess,
        place: GuestPlace,
        out: Box<dyn Download>,
    ) -> BoxFuture<'static, Result<(), GuestFilesError>> {
        Box::pin(read(access, move |volumes| send(volumes, place, out)))
    }
}

async fn read<T: Send + 'static>(
    access: PointAccess,
    work: impl FnOnce(&Volumes) -> Result<T, Failure> + Send + 'static,
) -> Result<T, GuestFilesError> {
    let reported = |failure: Failure| GuestFilesError(failure.sentence());
    let reading = Reading::new(&access.reply, &access.identity).map_err(reported)?;
    let work = move |volumes: Volumes, reading| (work(&volumes), reading);
    with_volumes(reading, MEMORY, work).await.map_err(reported)
}

fn choice(place: &GuestPlace) -> VolumeSelector {
    VolumeSelector { disk: place.disk, volume: place.volume.clone() }
}

fn list(volumes: &Volumes, wanted: GuestPlace, most: usize) -> Result<Value, Failure> {
    let Some(path) = &wanted.path else {
        let shown: Vec<Value> = volumes.volumes.iter().map(volume_json).collect();
        return Ok(json!({ "volumes": shown, "doubts": volumes.doubts }));
    };
    let place = volumes.locate(&choice(&wanted), path.as_bytes(), true).map_err(failure)?;
    if place.found.kind != FileKind::Directory {
        return Err(Failure::new(format!("{} is not a directory", place.path())));
    }
    let mut listing = outrider_files::list(&place);
    let total = listing.items.len();
    listing.items.truncate(most);
    Ok(json!({
        "disk": place.volume.disk, "volume": place.volume.name, "path": place.path(), "total": total,
        "entries": entries_json(&listing), "trouble": listing.trouble.as_ref().map(ToString::to_string),
        "doubt": Some(place.doubts().join("; ")).filter(|doubts| !doubts.is_empty()),
    }))
}

/// The search ended before it had seen everything.
struct Ended;

fn find(
    volumes: &Volumes,
    wanted: GuestPlace,
    pattern: &Pattern,
    most: usize,
    until: Instant,
) -> Result<Value, Failure> {
    let choice = choice(&wanted);
    let places = match &wanted.path {
        Some(path) => vec![volumes.locate(&choice, path.as_bytes(), true).map_err(failure)?],
        None => {
            let chosen = volumes.choose(&choice).map_err(failure)?;
            chosen.into_iter().filter_map(|volume| volume.root().ok()).collect()
        }
    };
    let (mut found, mut troubles, mut whole) = (Vec::new(), 0_u64, true);
    for place in &places {
        let mut each = |_: &[Name], step: WalkStep<'_>| {
            if found.len() >= most || Instant::now() > until {
                return Err(Ended);
            }
            match step {
                WalkStep::Entry { volume, fs, on_volume, entry } if pattern.fits(&entry.name) => {
                    found.push(found_json(volume, on_volume, entry, &fs.stat(entry.id)));
                }
                WalkStep::Entry { .. } | WalkStep::Note(_) => {}
                WalkStep::Trouble(_) => troubles += 1,
            }
            Ok(())
        };
        whole &= walk(place, &mut each).is_ok();
    }
    Ok(json!({ "found": found, "whole": whole, "troubles": troubles }))
}

fn send(volumes: &Volumes, wanted: GuestPlace, out: Box<dyn Download>) -> Result<(), Failure> {
    let path = wanted.path.as_deref().unwrap_or("/");
    let place = volumes.locate(&choice(&wanted), path.as_bytes(), true).map_err(failure)?;
    let name = place.names().last().map_or_else(
        || format!("disk {} volume {}", place.volume.disk, place.volume.name),
        ToString::to_string,
    );
    let mut out = BufWriter::with_capacity(BUFFER, out);
    match place.found.kind {
        FileKind::File => {
            let stat = place.stat()?;
            let content = place.content(&stat)?;
            // Reads the beginning first, so that a file that cannot be read is refused with its
            // reason instead of an empty download.
            content.head()?;
            out.get_mut().begin(&name, Some(content.size))?;
            content.write_to(&mut out)?;
        }
        FileKind::Directory => {
            out.get_mut().begin(&format!("{name}.zip"), None)?;
            let mut zip = Zip::new(&mut out).listing_problems(PROBLEMS);
            transfer(&[place], &mut zip, &mut |_| {}).map_err(Failure::new)?;
        }
        other => {
            return Err(Failure::new(format!("{} is {}, not a file", place.path(), other.text())));
        }
    }
    Ok(out.flush()?)
}
