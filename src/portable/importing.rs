//! Takes a recovery point from a folder into a fabric.
//!
//! An attempt sends the trees, asks the storage nodes for every record to get their receipts, writes
//! the root record, and commits. If a collection has superseded it, the next attempt only asks again.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressBar;
use outrider_process::runtime::backoff::Backoff;
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::frame::Space;
use outrider_proto::ids::{JobId, LeaseEpoch, WriterId};
use outrider_proto::layout::Layout;
use outrider_proto::manifest::Manifest;
use outrider_proto::model::{parse, required};
use outrider_proto::record::Record;
use outrider_proto::root::Root;
use outrider_proto::rpc::{self, CommitOutcome};
use outrider_proto::seal::{DomainKeys, Sealer};
use outrider_storage_client::{ClientRole, JobAccess, JobStore, Limits, StoreClient};
use tokio::sync::watch;

use super::Portable;
use super::sending::{Sender, SentPages};
use crate::operator::Operator;
use crate::output;
use crate::report::Failure;
use crate::roles::presence;

const ATTEMPTS: u32 = 8;
/// Pauses between attempts. Together they outlast the restart of a storage node.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// How long connections to storage nodes may take to close.
const GRACE: Duration = Duration::from_secs(2);
const REDRAW: Duration = Duration::from_millis(200);

/// Imports points of one folder.
pub(crate) struct Importer<'a> {
    operator: &'a Operator,
    folder: &'a Portable,
    kit: Option<&'a RecoveryKit>,
    pages: SentPages,
    /// Sealed bytes that were sent for all points so far.
    pub(crate) sent_bytes: u64,
}

/// A recovery point in the fabric.
pub(crate) struct Imported {
    pub(crate) point_id: String,
    /// False if the catalogue had the point before.
    pub(crate) new: bool,
}

/// Why an attempt ended early.
pub(super) enum Setback {
    /// Another attempt may succeed.
    Retry(Failure),
    Final(Failure),
}

impl Setback {
    pub(super) fn retry(error: impl Into<Failure>) -> Self {
        Self::Retry(error.into())
    }
}

impl<E: Into<Failure>> From<E> for Setback {
    fn from(error: E) -> Self {
        Self::Final(error.into())
    }
}

impl<'a> Importer<'a> {
    /// `kit` belongs to the fabric that made the folder.
    pub(crate) fn new(
        operator: &'a Operator,
        folder: &'a Portable,
        kit: Option<&'a RecoveryKit>,
    ) -> Self {
        Self { operator, folder, kit, pages: SentPages::new(), sent_bytes: 0 }
    }

    /// Imports a point. If the fabric lists it already, sends only what the storage nodes have lost.
    pub(crate) async fn import(&mut self, source: &rpc::Point) -> Result<Imported, Failure> {
        let mut pauses = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE, Backoff::any_seed());
        let mut left = ATTEMPTS;
        loop {
            left -= 1;
            match Box::pin(self.attempt(source)).await {
                Ok(imported) => return Ok(imported),
                Err(Setback::Retry(why)) if left > 0 => {
                    eprintln!("note: trying again: {}", why.sentence());
                }
                Err(Setback::Retry(why)) => {
                    return Err(why.hint("See `outrider status`. Repeat the command to continue."));
                }
                Err(Setback::Final(why)) => return Err(why),
            }
            tokio::time::sleep(pauses.next_wait()).await;
        }
    }

    async fn attempt(&mut self, source: &rpc::Point) -> Result<Imported, Setback> {
        let record =
            self.folder.record(parse("Point", "manifest_id", &source.manifest_id)?).await?;
        let of_kit = self.kit.map(|kit| self.folder.find(&source.point_id, "", kit)).transpose()?;
        let request = rpc::BeginImportRequest {
            source: Some(source.clone()),
            domain: record.header().domain.to_string(),
            has_keys: of_kit.is_some(),
        };
        let access = self.operator.begin_import(request).await?;
        let identity = self.operator.identity();
        let fabric = identity.peer().fabric.parse()?;
        let writer = WriterId::of(fabric, &identity.peer().name);
        let from =
            of_kit.map_or_else(|| keys(access.source_keys.as_ref()), |(_, keys)| Ok(keys))?;
        let (from, to) =
            (Sealer::new(from, writer), Sealer::new(keys(access.keys.as_ref())?, writer));
        let manifest = Manifest::open(&from, &record)?;
        if manifest.point.to_string() != source.point_id {
            let what = format!("its file in `points` names the data of point {}", manifest.point);
            return Err(Failure::new(what).hint("Copy the point into the folder again.").into());
        }
        let layout = Layout::try_from(required("ImportAccess", "layout", access.layout.as_ref())?)?;
        let (_layout, seen) = watch::channel(layout);
        let client =
            StoreClient::new(identity, fabric, seen, ClientRole::Operator, Limits::default())?;
        let store = client.open_job(JobAccess {
            job: parse("ImportAccess", "job_id", &access.job_id)?,
            ticket: access.ticket.clone().into(),
            lease_epoch: LeaseEpoch(access.lease_epoch),
        });
        let (folder, pages) = (self.folder, &mut self.pages);
        let sender = Sender { folder, store: &store, from: &from, to: &to, pages, unsynced: 0 };
        let spinner = ProgressBar::new_spinner();
        let stored = tokio::select! {
            stored = Box::pin(store_point(sender, &access, manifest)) => stored,
            never = draw(&store, &spinner) => match never {},
        };
        spinner.finish_and_clear();
        self.sent_bytes += store.stats().put_bytes;
        drop(store);
        client.shutdown(GRACE).await;
        // After a failure, trees that count as sent may be incomplete.
        let Some(commit) = stored.inspect_err(|_| self.pages.clear())? else {
            return Ok(Imported { point_id: access.point_id, new: false });
        };
        let commit = rpc::CommitImportRequest { source: Some(source.clone()), ..commit };
        let reply = self.operator.commit_import(commit).await?;
        match reply.outcome() {
            CommitOutcome::Committed => Ok(Imported { point_id: reply.point_id, new: true }),
            _ => Err(Setback::Retry(Failure::new(reply.reason))),
        }
    }
}

/// Stores a point. Returns its commit, unless the point is listed already.
async fn store_point(
    mut sender: Sender<'_>,
    access: &rpc::ImportAccess,
    mut manifest: Manifest,
) -> Result<Option<rpc::CommitImportRequest>, Setback> {
    let sent = sender.trees(&mut manifest).await;
    // Also after a failure, so that the next import finds what this one has sent.
    sent.and(sender.sync().await)?;
    if let Some(listed) = &access.listed {
        if let Ok(record) = sender.folder.record(listed.manifest_id.parse()?).await {
            sender.to.open(&record)?;
            sender.offer(vec![record]).await?;
            sender.sync().await?;
        }
        return Ok(None);
    }
    manifest.point = access.point_id.parse()?;
    // Each attempt has its own manifest. A collection walks a manifest once, and may have walked that
    // of an earlier attempt while its tree was incomplete.
    manifest.job = JobId::random();
    let record = manifest.seal(sender.to)?;
    sender.offer(vec![record.clone()]).await?;
    sender.sync().await?;
    let commit = confirm(sender.store, sender.to, &manifest, &record).await;
    commit.map(Some).map_err(Setback::Retry)
}

/// Gets receipts for all records of the point, then writes its root record.
async fn confirm(
    store: &JobStore,
    sealer: &Sealer,
    manifest: &Manifest,
    record: &Record,
) -> Result<rpc::CommitImportRequest, Failure> {
    let missing = presence::missing(store, record.id()).await?;
    if missing > 0 {
        return Err(Failure::new(format!("the storage nodes lack {missing} of its records")));
    }
    store.barrier().await?;
    let JobAccess { job, lease_epoch, .. } = *store.access();
    let root = Root {
        point: manifest.point,
        job,
        vm_hash: Root::vm_hash(&manifest.vm),
        vm_guid: manifest.vm.guid,
        incarnation: manifest.incarnation,
        manifest: record.id(),
        taken_unix_ms: manifest.taken_unix_ms,
        lock_until_unix_ms: 0,
        lease_epoch,
    };
    let (key, root) = (manifest.point.to_bytes().to_vec(), root.seal(sealer)?);
    let receipts = store.put_named(Space::Root, key, lease_epoch.0, root.clone()).await?;
    Ok(rpc::CommitImportRequest {
        source: None,
        point_id: manifest.point.to_string(),
        lease_epoch: lease_epoch.0,
        root: root.bytes().to_vec(),
        manifest: record.bytes().to_vec(),
        windows: store.claims(),
        root_receipts: receipts.into_iter().map(Vec::from).collect(),
    })
}

fn keys(keys: Option<&rpc::DomainKeys>) -> Result<Arc<DomainKeys>, Failure> {
    Ok(Arc::new(DomainKeys::try_from(required("ImportAccess", "keys", keys)?)?))
}

async fn draw(store: &JobStore, spinner: &ProgressBar) -> Infallible {
    loop {
        let now = store.stats();
        let sent = output::bytes(now.put_bytes);
        spinner.set_message(format!("{} records checked, {sent} sent", now.asked));
        tokio::time::sleep(REDRAW).await;
    }
}
