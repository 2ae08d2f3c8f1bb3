//! What storage nodes need to know of the state for a step of a garbage collection.

use std::collections::BTreeMap;

use outrider_proto::ids::{GroupId, LayoutEpoch};
use outrider_proto::root::Root;
use outrider_proto::rpc::{self, Claim, CollectionStep};
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::points::imports::job_of;

use crate::capacity::GroupLookup;

/// Maximum number of damaged points in an order, which has to fit into one message. Storage nodes
/// that know neither this entry nor the root record of a damaged point remove nothing.
const MAX_DAMAGED: usize = 50_000;

#[derive(Debug, Default)]
pub(crate) struct GcPayload {
    manifests: Vec<u8>,
    /// The place in `numbers` of each point's group.
    groups: Vec<u32>,
    claims: Vec<i32>,
    pub(super) numbers: Vec<Option<GroupId>>,
    open_jobs: Vec<u8>,
    open_since_ms: u64,
    damaged: Vec<rpc::DamagedTree>,
}

pub(crate) fn payload(state: &State) -> GcPayload {
    let points = || state.stored_points();
    let mut found = GroupLookup::of(state);
    let mut numbers: BTreeMap<Option<GroupId>, u32> = BTreeMap::new();
    let groups = points().map(|point| {
        let next = u32::try_from(numbers.len()).unwrap_or(u32::MAX);
        *numbers.entry(found.find(&point.vm)).or_insert(next)
    });
    let groups = groups.collect();
    let mut numbers: Vec<_> = numbers.into_iter().map(|(group, number)| (number, group)).collect();
    numbers.sort_unstable();
    let claim = |point: &Point| match state.lock_of(&point.id) {
        Some(_) => Claim::Locked,
        _ if state.points.contains_key(&point.id) => Claim::Kept,
        _ => Claim::Deleted,
    };
    let imports = || state.imports.values().map(|import| (job_of(import.point), import.created_ms));
    let open = || state.jobs.unfinished().map(|job| (job.id, job.created_ms)).chain(imports());
    let damaged = points().filter(|point| state.missing(&point.id) > 0).take(MAX_DAMAGED);
    let damaged = damaged.map(|point| rpc::DamagedTree {
        manifest: point.manifest.0.to_vec(),
        vm_hash: Root::vm_hash(&point.vm).to_vec(),
        taken_unix_ms: point.taken_ms,
    });
    GcPayload {
        damaged: damaged.collect(),
        claims: points().map(|point| claim(point).into()).collect(),
        manifests: points().flat_map(|point| point.manifest.0).collect(),
        groups,
        numbers: numbers.into_iter().map(|(_, group)| group).collect(),
        open_jobs: open().flat_map(|(job, _)| job.to_bytes()).collect(),
        open_since_ms: open().map(|(_, created_ms)| created_ms).min().unwrap_or(0),
    }
}

impl GcPayload {
    /// Adds a tree that is not in the catalogue. It has no group and no claim.
    pub(super) fn add_unlisted(&mut self, root: &Root) {
        self.manifests.extend(root.manifest.0);
    }

    /// The order for a step, with only the lists that the step needs.
    pub(super) fn order(
        &self,
        collection: u64,
        step: CollectionStep,
        layout: LayoutEpoch,
    ) -> rpc::CollectionOrder {
        let mut order = rpc::CollectionOrder {
            collection,
            step: step.into(),
            open_since_unix_ms: self.open_since_ms,
            layout_epoch: layout.0,
            ..Default::default()
        };
        if matches!(step, CollectionStep::Mark | CollectionStep::Sweep) {
            order.manifests.clone_from(&self.manifests);
            order.open_jobs.clone_from(&self.open_jobs);
        }
        if step == CollectionStep::Mark {
            order.groups.clone_from(&self.groups);
            order.damaged.clone_from(&self.damaged);
            order.claims.clone_from(&self.claims);
        }
        order
    }
}
