//! Converts scrub requests and results to and from gRPC messages.

use std::collections::HashSet;

use outrider_proto::ids::{ChunkId, PointId};
use outrider_proto::rpc;
use tonic::Status;

use crate::scrub::early::Catalogue;
use crate::scrub::repair::DamageReport;
use crate::scrub::verify::{ScrubProgress, VerifyRequest, VerifyScope};

/// Maximum number of ids reported: half a mebibyte. Once these have been sent again, others are
/// reported.
const MAX_DOUBTED_IDS: usize = 16_384;

pub(super) fn orders(orders: rpc::VerifyOrders) -> Result<Vec<VerifyRequest>, Status> {
    let order = |order: rpc::VerifyOrder| {
        let scope = match order.manifest.as_slice() {
            [] => VerifyScope::Everything,
            manifest => VerifyScope::Tree(ChunkId(manifest.try_into().map_err(|_| cut())?)),
        };
        Ok(VerifyRequest { id: order.id, scope })
    };
    orders.orders.into_iter().map(order).collect()
}

pub(super) fn ids(bytes: &[u8]) -> Result<HashSet<ChunkId>, Status> {
    let (ids, rest) = bytes.as_chunks::<32>();
    if rest.is_empty() { Ok(ids.iter().map(|id| ChunkId(*id)).collect()) } else { Err(cut()) }
}

pub(super) fn catalogue(message: &rpc::Catalogue) -> Result<Catalogue, Status> {
    let point = |bytes: &[u8]| {
        let (id, manifest) = bytes.split_first_chunk()?;
        Some((PointId::from_bytes(*id), ChunkId(manifest.try_into().ok()?)))
    };
    message.points.chunks(48).map(|bytes| point(bytes).ok_or_else(cut)).collect()
}

fn cut() -> Status {
    Status::invalid_argument("an id is cut short")
}

pub(super) fn progress(progress: &ScrubProgress) -> rpc::ScrubProgress {
    let asked = progress.answers.iter().map(|(id, answer)| rpc::VerifyProgress {
        id: id.clone(),
        records: answer.records,
        bytes: answer.bytes,
        total_bytes: answer.total,
        damaged: answer.bad,
        ended: answer.ended,
        is_cut_off: answer.is_cut_off,
    });
    rpc::ScrubProgress {
        began_unix_ms: progress.began_ms,
        ended_unix_ms: progress.ended_ms,
        done_bytes: progress.done,
        total_bytes: progress.total,
        asked: asked.collect(),
    }
}

/// Converts damage to a message. `revision` is the current revision of the losses: until the repairer
/// has processed it, there may be more records to repair.
pub(super) fn damage(damage: &DamageReport, revision: u64) -> Option<rpc::Harm> {
    let points = damage.points.iter().map(|(point, missing)| rpc::DamagedPoint {
        point_id: point.to_string(),
        missing: *missing,
        is_unconfirmed: damage.unconfirmed.contains(point),
    });
    damage.known.then(|| rpc::Harm {
        points: points.collect(),
        lost: damage.lost,
        awaits_catalogue: !damage.catalogued,
        lost_roots: damage.lost_roots,
        mending: damage.repairing.max(u64::from(damage.revision != revision)),
        doubted: damage.doubted.iter().take(MAX_DOUBTED_IDS).flat_map(|id| id.0).collect(),
    })
}
