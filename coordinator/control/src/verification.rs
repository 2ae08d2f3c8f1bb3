//! Tracks which data storage nodes have lost, and which recovery points operators want to verify at
//! once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_api as api;
use outrider_proto::ids::{JobId, PointId};
use outrider_proto::rpc::storage_down::What;
use outrider_proto::rpc::{self};
use outrider_state::jobs::JobEnd;
use outrider_state::jobs::log::{StorageJob, StorageJobKind};
use outrider_state::{Change, State};

use crate::action::{Action, Scan};
use crate::context::Context;
use crate::progress::StorageJobProgress;
use crate::sessions::{PerSession, SessionController, StorageSession};
use crate::time::Now;

/// A verification is dropped if no operator has asked for its result for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// A further verification replaces the oldest.
const MAX_VERIFICATIONS: usize = 8;
/// A catalogue has to fit into one message.
const MAX_CATALOGUE_POINTS: usize = 1_000_000;

#[derive(Debug, Default)]
pub(crate) struct VerificationController {
    verifications: Vec<Verification>,
    sent: PerSession<SentOrders>,
    origin: CatalogueOrigin,
}

/// Changes when points enter the catalogue from a state backup, without receipts of the storage nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct CatalogueOrigin {
    generation: u64,
    taken_over_ms: Option<u64>,
}

#[derive(Debug)]
struct Verification {
    order: rpc::VerifyOrder,
    /// Name of the storage node. Empty: all nodes.
    node: String,
    last_polled: Duration,
    /// Its entry in the job log, until it has ended.
    job: Option<StorageJob>,
    progress: StorageJobProgress,
}

/// What was last sent to a storage node.
#[derive(Debug, Default)]
struct SentOrders {
    orders: Vec<rpc::VerifyOrder>,
    doubted: BTreeSet<[u8; 32]>,
    /// The number of root records that it had lost when it got the catalogue, and which one it got.
    catalogue: Option<(u64, CatalogueOrigin)>,
}

impl VerificationController {
    /// Storage nodes that have started, or have lost a root record, need the catalogue to notice recovery
    /// points of which they have lost every trace. So do all nodes after a recovery or a takeover: the
    /// catalogue that they have checked may have lacked points.
    pub(crate) fn check_catalogue(
        &mut self,
        sessions: &SessionController,
        state: &State,
    ) -> Vec<Action> {
        let taken_over_ms = state.state_backups.taken_over_ms;
        self.origin = CatalogueOrigin { generation: state.generation, taken_over_ms };
        let is_needed = sessions.storage_nodes().any(|node| self.awaited_catalogue(node).is_some());
        Vec::from_iter(is_needed.then_some(Action::Scan(Scan::Catalogue)))
    }

    pub(crate) fn send_catalogue(
        &mut self,
        sessions: &SessionController,
        catalogue: &rpc::Catalogue,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        for node in sessions.storage_nodes() {
            if let Some(lost_roots) = self.awaited_catalogue(node) {
                self.sent.entry(&node.id).catalogue = Some((lost_roots, self.origin));
                actions.push(Action::to_storage(&node.id.name, What::Catalogue(catalogue.clone())));
            }
        }
        actions
    }

    /// The number of root records that a node has lost, if it needs the catalogue.
    fn awaited_catalogue(&self, node: &StorageSession) -> Option<u64> {
        let damage = node.status.as_ref()?.harm.as_ref()?;
        let sent = self.sent.get(&node.id).and_then(|sent| sent.catalogue);
        let was_recovered = self.origin != CatalogueOrigin::default();
        let is_needed = damage.awaits_catalogue || damage.lost_roots > 0 || was_recovered;
        (is_needed && sent != Some((damage.lost_roots, self.origin))).then_some(damage.lost_roots)
    }

    /// Sends each storage node what all nodes together have lost, and what to verify.
    pub(crate) fn send_orders(&mut self, sessions: &SessionController, now: Now) -> Vec<Action> {
        self.verifications.retain(|one| now.since(one.last_polled) < IDLE_TIMEOUT);
        let damage =
            sessions.storage_nodes().filter_map(|node| node.status.as_ref()?.harm.as_ref());
        let doubted: BTreeSet<[u8; 32]> =
            damage.flat_map(|damage| damage.doubted.as_chunks::<32>().0).copied().collect();
        let mut actions = Vec::new();
        for StorageSession { id, .. } in sessions.storage_nodes() {
            let own = self.verifications.iter().filter(|v| v.node.is_empty() || v.node == id.name);
            let orders: Vec<_> = own.map(|one| one.order.clone()).collect();
            let sent = self.sent.entry(id);
            if sent.orders != orders {
                sent.orders.clone_from(&orders);
                actions
                    .push(Action::to_storage(&id.name, What::Verify(rpc::VerifyOrders { orders })));
            }
            if sent.doubted != doubted {
                sent.doubted.clone_from(&doubted);
                let ids = doubted.iter().flatten().copied().collect();
                actions.push(Action::to_storage(&id.name, What::Doubted(rpc::Doubted { ids })));
            }
        }
        actions
    }

    /// The running verifications for the job log, and once those that have just ended.
    pub(crate) fn observe_jobs(
        &mut self,
        sessions: &SessionController,
        is_settled: bool,
        cx: &Context<'_>,
    ) -> Vec<StorageJob> {
        self.verifications
            .iter_mut()
            .filter_map(|one| one.observe_job(sessions, is_settled, cx))
            .collect()
    }

    /// As of the last [`Self::observe_jobs`].
    pub(crate) fn progress(&self) -> impl Iterator<Item = (JobId, StorageJobProgress)> {
        self.verifications.iter().filter_map(|one| Some((one.job.as_ref()?.id, one.progress)))
    }

    pub(crate) fn knows(&self, id: &str) -> bool {
        self.verifications.iter().any(|known| known.order.id == id)
    }

    /// Starts or continues the verification of one tree, or of everything, and returns its progress.
    /// A repeated call with the same id continues the verification, also at another leader.
    pub(crate) fn verify(
        &mut self,
        order: rpc::VerifyOrder,
        node: &str,
        sessions: &SessionController,
        is_settled: bool,
        cx: &Context<'_>,
    ) -> Vec<api::NodeVerification> {
        let progress = progress_on(node, &order.id, sessions, is_settled, cx.state);
        let last_polled = cx.now.monotonic;
        if let Some(running) = self.verifications.iter_mut().find(|v| v.order.id == order.id) {
            running.last_polled = last_polled;
        } else {
            let point =
                cx.state.points.values().find(|point| point.manifest.0[..] == order.manifest);
            let job = Some(StorageJob {
                node: node.to_owned(),
                vm: point.map(|point| point.vm.clone()),
                vm_name: point.map(|point| point.vm_name.clone()).unwrap_or_default(),
                point: point.map(|point| point.id),
                ..StorageJob::new(cx.ids.job(), StorageJobKind::Verification, cx.now.unix_ms)
            });
            self.verifications.push(Verification {
                order,
                node: node.to_owned(),
                last_polled,
                job,
                progress: StorageJobProgress::default(),
            });
            if self.verifications.len() > MAX_VERIFICATIONS {
                self.verifications.remove(0);
            }
        }
        progress
    }
}

impl Verification {
    fn observe_job(
        &mut self,
        sessions: &SessionController,
        is_settled: bool,
        cx: &Context<'_>,
    ) -> Option<StorageJob> {
        let point = self.job.as_ref()?.point.map(|id| id.to_string());
        let nodes = progress_on(&self.node, &self.order.id, sessions, is_settled, cx.state);
        self.progress = combined_progress(&nodes);
        if nodes.iter().any(|node| ["waiting", "reading", "mending"].contains(&node.state.as_str()))
        {
            return self.job.clone();
        }
        let reports =
            sessions.storage_nodes().filter_map(|node| node.status.as_ref()?.harm.as_ref());
        let is_asked =
            |found: &&rpc::DamagedPoint| point.as_ref().is_none_or(|own| *own == found.point_id);
        let damaged = Vec::from_iter(reports.flat_map(|report| &report.points).filter(is_asked));
        let (end, message) = if damaged.iter().any(|found| !found.is_unconfirmed) {
            (
                JobEnd::Failed,
                "recovery points are damaged; `outrider status` says what to do".to_owned(),
            )
        } else if let Some(api::NodeVerification { node, state, .. }) =
            nodes.iter().find(|node| node.state != "done")
        {
            (
                JobEnd::Failed,
                format!(
                    "storage node {node} is {state}, and was not read; verify again when it takes part"
                ),
            )
        } else if !damaged.is_empty() {
            (
                JobEnd::Failed,
                "it is unknown whether some recovery points are intact; see `outrider status`"
                    .to_owned(),
            )
        } else {
            let damaged_records: u64 = nodes.iter().map(|node| node.damaged_records).sum();
            (JobEnd::Completed, format!("damaged replicas found: {damaged_records}"))
        };
        let job = StorageJob { bytes: self.progress.done_bytes, ..self.job.take()? };
        Some(job.ended(end, message, cx.now.unix_ms))
    }
}

/// The total is known only when each node has begun, and each that still reads knows its own.
fn combined_progress(nodes: &[api::NodeVerification]) -> StorageJobProgress {
    let total_of = |node: &api::NodeVerification| match (node.state.as_str(), node.total_bytes) {
        ("waiting", _) | ("reading", 0) => None,
        ("reading", total_bytes) => Some(total_bytes),
        _ => Some(node.bytes),
    };
    let total_bytes: Option<u64> = nodes.iter().map(total_of).sum();

    StorageJobProgress {
        done_bytes: nodes.iter().map(|node| node.bytes).sum(),
        total_bytes: total_bytes.unwrap_or(0),
    }
}

/// Records in the state what storage nodes report about damaged recovery points.
pub(crate) fn record_damage(sessions: &SessionController, state: &State) -> Vec<Action> {
    let mut changes = Vec::new();
    for session in sessions.storage_nodes() {
        let report = session.status.as_ref().and_then(|status| status.harm.as_ref());
        if let Some(report) = report.filter(|report| !report.awaits_catalogue) {
            changes.extend(damage_changes(&session.id.name, report, state));
        }
    }
    changes.into_iter().map(Action::propose).collect()
}

/// Makes the state agree with a node's report, in an order that never shows unconfirmed damage as
/// certain.
fn damage_changes(node: &str, report: &rpc::Harm, state: &State) -> Vec<Change> {
    let mut points = BTreeMap::new();
    let mut unconfirmed = BTreeSet::new();
    for point in &report.points {
        let Ok(id) = point.point_id.parse::<PointId>() else { continue };
        points.insert(id, point.missing);
        if point.is_unconfirmed {
            unconfirmed.insert(id);
        }
    }

    let no_points = BTreeMap::new();
    let recorded = state.damage.of(node).unwrap_or(&no_points);
    let recorded_unconfirmed = state.damage.unconfirmed_of(node);
    // A point that is intact again keeps this mark until the state has dropped its damage.
    let is_leaving = |id: &&PointId| recorded.contains_key(*id) && !points.contains_key(*id);
    unconfirmed.extend(recorded_unconfirmed.iter().filter(is_leaving).copied());

    let mut changes = Vec::new();
    if *recorded_unconfirmed != unconfirmed {
        let points = unconfirmed.into_iter().collect();
        changes.push(Change::UnconfirmedDamage { node: node.to_owned(), points });
    }
    if *recorded != points {
        tracing::warn!(
            storage = node,
            damaged_points = points.len(),
            "the list of damaged recovery points changed"
        );
        changes
            .push(Change::Damage { node: node.to_owned(), points: points.into_iter().collect() });
    }
    changes
}

/// Has the storage nodes read back a sample of the job's recovery point, if it builds on an earlier
/// one. The backup has not read the stored data that it shares with that point.
pub fn sample_point_of(job: JobId, state: &State) -> Vec<Action> {
    let point = state.jobs.get(job).and_then(|job| state.points.get(&job.committed?));
    Vec::from_iter(point.filter(|p| p.parent.is_some()).map(|p| Action::Sample(p.manifest)))
}

/// The newest recovery points, including deleted ones that can be brought back.
pub(crate) fn catalogue(state: &State) -> rpc::Catalogue {
    let mut points: Vec<_> = state.stored_points().collect();
    if points.len() > MAX_CATALOGUE_POINTS {
        points.select_nth_unstable_by_key(MAX_CATALOGUE_POINTS, |p| std::cmp::Reverse(p.number));
        points.truncate(MAX_CATALOGUE_POINTS);
    }
    let bytes =
        points.iter().flat_map(|point| point.id.to_bytes().into_iter().chain(point.manifest.0));
    rpc::Catalogue { points: bytes.collect() }
}

/// The progress on one storage node, or on all if `node` is empty. `is_settled`: the storage nodes
/// have had the time to attach to this leader, so that one which has not is offline.
fn progress_on(
    node: &str,
    id: &str,
    sessions: &SessionController,
    is_settled: bool,
    state: &State,
) -> Vec<api::NodeVerification> {
    let nodes = state.storage.layout.nodes.iter().filter(|name| node.is_empty() || *name == node);
    nodes.map(|name| progress(id, name, sessions, is_settled, state)).collect()
}

fn progress(
    id: &str,
    node: &str,
    sessions: &SessionController,
    is_settled: bool,
    state: &State,
) -> api::NodeVerification {
    let session = sessions.storage_node(node).filter(|_| sessions.is_working(node));
    let status = session.and_then(|session| session.status.as_ref());
    let scrub = status.and_then(|status| status.scrub.as_ref());
    let progress = scrub.and_then(|scrub| scrub.asked.iter().find(|one| one.id == id));
    let damage = status.and_then(|status| status.harm.as_ref());
    // The verdict is read from the state, which learns of the damage after this report.
    let has_verdict = |damage: &rpc::Harm| {
        let points = damage.points.iter().filter_map(|point| point.point_id.parse().ok());
        let points: BTreeSet<PointId> = points.collect();
        let mut recorded = state.damage.of(node).into_iter().flat_map(BTreeMap::keys);
        let is_recorded = points.iter().all(|point| state.missing(point) > 0)
            && (damage.awaits_catalogue || recorded.all(|point| points.contains(point)));
        damage.mending == 0 && is_recorded
    };
    let state = match (session, progress, damage) {
        (None, ..) if is_settled => "offline",
        (_, Some(progress), _) if progress.is_cut_off => "cut off",
        (_, Some(progress), Some(damage)) if progress.ended && has_verdict(damage) => "done",
        (_, Some(progress), _) if progress.ended => "mending",
        (_, Some(_), _) => "reading",
        _ => "waiting",
    };

    let read = progress.cloned().unwrap_or_default();
    api::NodeVerification {
        node: node.to_owned(),
        state: state.to_owned(),
        records: read.records,
        bytes: read.bytes,
        total_bytes: read.total_bytes,
        damaged_records: read.damaged,
        lost_records: damage.map_or(0, |damage| damage.lost),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(bytes: u64, total_bytes: u64, ended: bool) -> api::NodeVerification {
        let state = if ended { "done" } else { "reading" }.to_owned();
        api::NodeVerification { state, bytes, total_bytes, ..Default::default() }
    }

    #[test]
    fn a_verification_has_a_total_only_if_each_reading_node_knows_its_own() {
        let known = combined_progress(&[node(10, 40, false), node(5, 0, true)]);
        assert_eq!(known, StorageJobProgress { done_bytes: 15, total_bytes: 45 });

        let unknown = combined_progress(&[node(10, 40, false), node(5, 0, false)]);
        assert_eq!(unknown, StorageJobProgress { done_bytes: 15, total_bytes: 0 });

        for (state, total_bytes) in [("waiting", 0), ("offline", 40)] {
            let silent_node =
                api::NodeVerification { state: state.to_owned(), ..Default::default() };
            let progress = combined_progress(&[node(10, 40, false), silent_node]);
            assert_eq!(progress, StorageJobProgress { done_bytes: 10, total_bytes }, "{state}");
        }
    }
}
