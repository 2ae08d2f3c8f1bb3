//! Requests that write: puts and barriers.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use outrider_format::entry::Provenance;
use outrider_proto::frame::{Frame, Refusal};
use outrider_proto::ids::PgId;
use outrider_proto::layout::{Layout, StorageNode};
use outrider_proto::receipt::Receipt;
use outrider_proto::record::{Kind, Record};
use outrider_proto::ticket::Operations;
use outrider_storage_client::session::MIN_PROGRESS_BYTES;
use outrider_storage_client::transport::{NumberedRecord, WindowHead};
use tokio::time::{Instant, timeout_at};
use tracing::Instrument as _;

use crate::store::Append;

use super::access::{SessionAccess, keeps, layout_of};
use super::streams::{FrameSink, FrameSource};
use super::{RequestContext, RequestError, refuse};

/// Size of the batches that are passed to the store, bytes.
const BATCH_BYTES: usize = 2 << 20;

/// Stores the records of a put. Forwards them to the other replicas, unless they come from a
/// replica.
pub(super) async fn put(
    context: &RequestContext,
    access: &SessionAccess,
    head: WindowHead,
    recv: &mut impl FrameSource,
    send: &mut impl FrameSink,
) -> Result<(), RequestError> {
    access.permit(context, Operations::PUT)?;
    let layout = layout_of(context, head.layout_epoch)?;
    let forwards = !access.is_storage();
    let mut taken = 0;
    let mut batch = Vec::new();
    let mut bytes = 0;
    while let Some(frame) = recv.next().await? {
        let Frame::Chunk { pg, sequence, record } = frame else {
            return refuse(Refusal::Protocol, format!("{} in a put", frame.name()));
        };
        let record = match Record::decode(record) {
            Ok(record) => record,
            Err(error) => return refuse(Refusal::Protocol, error.to_string()),
        };
        if !matches!(record.header().kind, Kind::Data | Kind::Page) {
            return refuse(
                Refusal::Protocol,
                "only data and pages are put; other records have names",
            );
        }
        if layout.pg_of(&record.id()) != Some(pg) || sequence == 0 {
            return refuse(
                Refusal::Protocol,
                format!(
                    "record {:?} is not number {sequence} of placement group {pg}",
                    record.id()
                ),
            );
        }
        access.same_domain(record.header())?;
        access.within_quota(context)?;
        context.quotas.count(record.header().domain, record.bytes().len());
        keeps(context, &layout, pg)?;
        let numbered = NumberedRecord { pg, sequence, record };
        if forwards {
            forward(context, &layout, head, &numbered).await;
        }
        bytes += numbered.record.bytes().len();
        batch.push(numbered);
        if bytes >= BATCH_BYTES {
            taken += append(context, head, std::mem::take(&mut batch)).await?;
            bytes = 0;
        }
    }
    taken += append(context, head, batch).await?;
    if taken == 0 {
        // A put without records asks whether this node accepts any.
        context.store.check_writable()?;
    }
    let counter =
        if forwards { &context.metrics.put_records } else { &context.metrics.forwarded_records };
    counter.inc_by(u64::from(taken));
    Ok(send.end_with(Frame::PutDone { taken }).await?)
}

async fn append(
    context: &RequestContext,
    head: WindowHead,
    batch: Vec<NumberedRecord>,
) -> Result<u32, RequestError> {
    if batch.is_empty() {
        return Ok(0);
    }
    let numbers: Vec<_> = batch.iter().map(|n| (n.pg, n.sequence)).collect();
    let appends = batch
        .into_iter()
        .map(|n| {
            context.metrics.put_bytes.inc_by(n.record.bytes().len() as u64);
            let provenance = Provenance {
                layout_epoch: head.layout_epoch,
                incarnation: context.store.incarnation(),
                job: head.job,
                pg: n.pg,
            };
            Append { provenance, record: n.record }
        })
        .collect();
    context.store.append(appends).await?;
    // Only records that have been written may be counted, because a barrier reads these numbers
    // before it syncs.
    for &(pg, sequence) in &numbers {
        context.windows.note_put(head, pg, sequence);
    }
    Ok(u32::try_from(numbers.len()).unwrap_or(u32::MAX))
}

async fn forward(
    context: &RequestContext,
    layout: &Layout,
    head: WindowHead,
    numbered: &NumberedRecord,
) {
    for replica in others(context, layout, numbered.pg) {
        let tracker = context.windows.forwarded(head, &replica.name);
        if !context.peers.forward(layout, replica, head, numbered.clone(), &tracker).await {
            context.metrics.left_behind.inc();
        }
    }
}

/// The other replicas of a PG.
pub(super) fn others<'a>(
    context: &'a RequestContext,
    layout: &'a Layout,
    pg: PgId,
) -> impl Iterator<Item = &'a StorageNode> {
    layout.replicas_of(pg).filter(|n| n.name != context.name)
}

/// Closes a window: syncs it, and collects receipts until each PG has `min_durable` of them.
/// If the time runs out because a slow link has spent it on the window's records, the answer is
/// empty, and the client asks again. So a replica has the whole time for its receipt.
pub(super) async fn barrier(
    context: &RequestContext,
    access: &SessionAccess,
    head: WindowHead,
    pgs: Vec<(PgId, u32)>,
    send: &mut impl FrameSink,
) -> Result<(), RequestError> {
    access.permit(context, Operations::HAVE)?;
    let layout = layout_of(context, head.layout_epoch)?;
    for &(pg, _) in &pgs {
        keeps(context, &layout, pg)?;
    }
    let mut receipts = Vec::new();
    let mut lacking: BTreeMap<PgId, (u32, usize)> = pgs
        .iter()
        .filter(|(_, puts)| *puts > 0)
        .map(|&(pg, puts)| (pg, (puts, usize::from(layout.min_durable.max(1)))))
        .collect();
    let mut asked = FuturesUnordered::new();
    let mut forwarding = Vec::new();
    if !access.is_storage() {
        let mut by_replica: BTreeMap<&str, Vec<(PgId, u32)>> = BTreeMap::new();
        for &(pg, puts) in pgs.iter().filter(|(_, puts)| *puts > 0) {
            for replica in others(context, &layout, pg) {
                by_replica.entry(&replica.name).or_default().push((pg, puts));
            }
        }
        for (name, pgs) in by_replica {
            if !context.windows.forwarded(head, name).is_empty() {
                forwarding.push((name, context.peers.traffic(name)));
            }
            let replica = layout.node(name);
            asked.extend(replica.map(|replica| ask_replica(context, replica, head, pgs)));
        }
    }
    let own = own_receipt(context, head, &pgs);
    futures::pin_mut!(own);
    let deadline = Instant::now() + context.barrier;
    let mut own_done = false;
    while !own_done || !lacking.is_empty() {
        tokio::select! {
            receipt = &mut own, if !own_done => {
                own_done = true;
                cover(&mut lacking, &receipt.as_ref().map_err(|(r, m)| RequestError::Refused(*r, m.clone()))?.1);
                receipts.insert(0, receipt.map_err(|(r, m)| RequestError::Refused(r, m))?.0);
                if access.is_storage() {
                    break;
                }
            }
            next = timeout_at(deadline, asked.next()), if !asked.is_empty() => match next {
                Ok(Some(Some(bytes))) => {
                    if let Ok(receipt) = Receipt::decode(&bytes) {
                        cover(&mut lacking, &receipt);
                        receipts.push(bytes);
                    }
                }
                Ok(_) => {}
                // After the timeout, the receipts so far are sent, and the client detects which
                // ones are missing.
                Err(_) => asked.clear(),
            },
            else => break,
        }
    }

    let has_progressed = forwarding.iter().any(|(replica, traffic_before)| {
        context.peers.traffic(replica).saturating_sub(*traffic_before) >= MIN_PROGRESS_BYTES
    });
    if !lacking.is_empty() && Instant::now() >= deadline && has_progressed {
        receipts.clear();
    }

    context.metrics.barriers.inc();
    Ok(send.end_with(Frame::Receipts { receipts }).await?)
}

fn cover(lacking: &mut BTreeMap<PgId, (u32, usize)>, receipt: &Receipt) {
    for reported in &receipt.pgs {
        if let Some((puts, missing)) = lacking.get_mut(&reported.pg)
            && reported.puts_through >= *puts
        {
            *missing = missing.saturating_sub(1);
        }
    }
    lacking.retain(|_, (_, missing)| *missing > 0);
}

async fn own_receipt(
    context: &RequestContext,
    head: WindowHead,
    pgs: &[(PgId, u32)],
) -> Result<(Bytes, Receipt), (Refusal, String)> {
    let pgs: Vec<PgId> = pgs.iter().map(|&(pg, _)| pg).collect();
    // The numbers are read before the sync, so that the receipt does not cover records that arrive
    // during it.
    let reported = context.windows.receipt(head, &pgs);
    let synced =
        context.store.sync().instrument(tracing::info_span!("fsync", job_id = %head.job)).await;
    synced.map_err(|error| RequestError::from(error).into_refusal())?;
    let receipt = Receipt {
        fabric: context.fabric,
        job: head.job,
        session: head.session,
        window: head.window,
        node: context.name.clone(),
        incarnation: context.store.incarnation(),
        layout_epoch: head.layout_epoch,
        pgs: reported,
    };
    Ok((receipt.sign(context.signer.signing_key().pair()).into(), receipt))
}

/// Requests the receipt of another replica, after all records being forwarded to it have arrived or
/// failed.
async fn ask_replica(
    context: &RequestContext,
    replica: &StorageNode,
    head: WindowHead,
    pgs: Vec<(PgId, u32)>,
) -> Option<Bytes> {
    context.windows.forwarded(head, &replica.name).wait().await;
    let asked = async {
        let session = context.peers.session(replica).await?;
        session.barrier(head, pgs).await
    };
    match asked.await {
        Ok(receipts) => receipts.into_iter().next(),
        Err(error) => {
            tracing::info!(%error, replica = %replica.name, "no receipt from a replica");
            None
        }
    }
}
