//! Tracks which data storage nodes have lost, and which recovery points operators want to verify at
//! once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::{JobId, PointId};
use outrider_proto::rpc::storage_down::What;
use outrider_proto::rpc::{self};
use outrider_raft::ProposeError;
use outrider_state::{Change, State};

use super::{Leader, LeaderTerm};

/// A verification is dropped if no operator has asked for its result for this long.
const FORGOTTEN: Duration = Duration::from_secs(600);
/// Maximum number of verifications at a time. A further one replaces the oldest.
const MOST: usize = 8;
/// Maximum number of recovery points in a catalogue, which has to fit into one message.
const CATALOGUE: usize = 1_000_000;

/// Verifications that operators asked for.
#[derive(Debug, Default)]
pub(super) struct Verifies(Vec<Verify>);

#[derive(Debug)]
struct Verify {
    order: rpc::VerifyOrder,
    /// Name of the storage node. Empty: all nodes.
    node: String,
    asked: Duration,
}

/// What was last sent to a storage node.
#[derive(Debug, Default)]
pub(super) struct Sent {
    orders: Vec<rpc::VerifyOrder>,
    doubted: BTreeSet<[u8; 32]>,
    catalogue: bool,
}

/// The newest recovery points, including deleted ones that can be brought back.
fn catalogue(state: &State) -> rpc::Catalogue {
    let mut points: Vec<_> = state.stored_points().collect();
    if points.len() > CATALOGUE {
        points.select_nth_unstable_by_key(CATALOGUE, |point| std::cmp::Reverse(point.number));
        points.truncate(CATALOGUE);
    }
    let bytes =
        points.iter().flat_map(|point| point.id.to_bytes().into_iter().chain(point.manifest.0));
    rpc::Catalogue { points: bytes.collect() }
}

impl Leader {
    /// Records in the state what storage nodes report about damaged recovery points.
    pub(super) async fn note_damage(&self) -> Result<(), ProposeError> {
        self.push_catalogue().await;
        let said: BTreeMap<String, BTreeMap<PointId, u64>> = self
            .with_term(|term| {
                let statuses = term.storage.iter();
                let said = statuses.filter_map(|(name, session)| {
                    let harm =
                        session.status()?.harm.as_ref().filter(|harm| !harm.awaits_catalogue)?;
                    let points = harm.points.iter();
                    let points = points.filter_map(|p| Some((p.point_id.parse().ok()?, p.missing)));
                    Some((name.clone(), points.collect()))
                });
                said.collect()
            })
            .unwrap_or_default();
        let news: Vec<_> = self.member.replica().read(|state| {
            let nothing = BTreeMap::new();
            let is_new = |(node, points): &(String, BTreeMap<PointId, u64>)| {
                state.damage.of(node).unwrap_or(&nothing) != points
            };
            said.into_iter().filter(is_new).collect()
        });
        for (node, points) in news {
            tracing::warn!(
                storage = node,
                damaged_points = points.len(),
                "recovery points that are not whole"
            );
            let points = points.into_iter().collect();
            match self.propose(Change::Damage { node, points }).await {
                // If some member runs an older release, a later step retries.
                Ok(_) | Err(ProposeError::Behind(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sends the catalogue to storage nodes that have started, so that they notice recovery points
    /// of which they have lost every trace.
    async fn push_catalogue(&self) {
        let awaits = |session: &super::sessions::Storage| {
            let harm = session.status().and_then(|status| status.harm.as_ref());
            !session.damage.catalogue && harm.is_some_and(|harm| harm.awaits_catalogue)
        };
        if self.with_term(|term| term.storage.values().any(awaits)) != Some(true) {
            return;
        }
        let state = self.member.replica().read(State::clone);
        let Ok(points) = tokio::task::spawn_blocking(move || catalogue(&state)).await else {
            return;
        };
        self.with_term(|term| {
            for session in term.storage.values_mut().filter(|session| awaits(session)) {
                let what = Some(What::Catalogue(points.clone()));
                session.damage.catalogue =
                    session.down.try_send(Ok(rpc::StorageDown { what })).is_ok();
            }
        });
    }

    /// Has the storage nodes read back a sample of the job's recovery point, if it builds on an
    /// earlier one. The backup has not read the stored data that it shares with that point.
    pub(crate) fn sample_point_of(&self, job: JobId) {
        let manifest = self.member.replica().read(|state| {
            let point = state.points.get(&state.jobs.get(job)?.committed?)?;
            point.parent.map(|_| point.manifest)
        });
        let Some(manifest) = manifest else { return };
        self.with_term(|term| {
            let queues = term.storage.values().map(|session| &session.down);
            // Samples may be skipped, and must leave room for the other messages.
            for down in queues.filter(|down| down.capacity() > down.max_capacity() / 2) {
                let what = Some(What::Sample(manifest.0.to_vec()));
                down.try_send(Ok(rpc::StorageDown { what })).ok();
            }
        });
    }

    /// Sends each storage node what all nodes together have lost, and what to verify.
    pub(super) fn push_damage(&self, term: &mut LeaderTerm) {
        let now = self.member.clock().monotonic();
        let LeaderTerm { verifies, storage, .. } = term;
        verifies.0.retain(|verify| now.saturating_sub(verify.asked) < FORGOTTEN);
        let harms = storage.values().filter_map(|session| session.status()?.harm.as_ref());
        let doubted: BTreeSet<[u8; 32]> =
            harms.flat_map(|harm| harm.doubted.as_chunks::<32>().0).copied().collect();
        for (name, session) in storage {
            let wanted = verifies.0.iter().filter(|v| v.node.is_empty() || v.node == *name);
            let orders: Vec<_> = wanted.map(|verify| verify.order.clone()).collect();
            let down = session.down.clone();
            let send = |what| down.try_send(Ok(rpc::StorageDown { what: Some(what) })).is_ok();
            // If the queue is full, the next step sends it.
            if session.damage.orders != orders
                && send(What::Verify(rpc::VerifyOrders { orders: orders.clone() }))
            {
                session.damage.orders = orders;
            }
            if session.damage.doubted != doubted
                && send(What::Doubted(rpc::Doubted {
                    ids: doubted.iter().flatten().copied().collect(),
                }))
            {
                session.damage.doubted.clone_from(&doubted);
            }
        }
    }

    /// Starts or continues the verification of one tree, or of everything, and returns its
    /// progress. A repeated call with the same id continues the verification, also at another
    /// leader.
    pub(crate) fn verify(&self, id: &str, manifest: Vec<u8>, node: &str) -> Vec<rpc::NodeVerify> {
        let asked = self.member.clock().monotonic();
        let nodes: Vec<String> =
            self.member.replica().read(|state| state.storage.layout.nodes.clone());
        let answers = self.with_term(|term| {
            let known = term.verifies.0.iter_mut().find(|verify| verify.order.id == id);
            if let Some(verify) = known {
                verify.asked = asked;
            } else {
                let order = rpc::VerifyOrder { id: id.to_owned(), manifest };
                term.verifies.0.push(Verify { order, node: node.to_owned(), asked });
                if term.verifies.0.len() > MOST {
                    term.verifies.0.remove(0);
                }
            }
            let wanted = nodes.iter().filter(|name| node.is_empty() || *name == node);
            let answer = |name: &String| {
                let session = term.storage.get(name);
                let status = session.and_then(super::sessions::Storage::status);
                let answers = status.and_then(|status| status.scrub.as_ref());
                let progress = answers.and_then(|s| s.asked.iter().find(|one| one.id == id));
                let harm = status.and_then(|status| status.harm.as_ref());
                rpc::NodeVerify {
                    node: name.clone(),
                    state: match (session, status, progress, harm) {
                        (None, ..) => "offline",
                        (_, Some(status), ..) if status.scrub.is_none() => "too old",
                        (.., Some(progress), Some(harm)) if progress.ended && harm.mending == 0 => {
                            "done"
                        }
                        (.., Some(progress), _) if progress.ended => "mending",
                        (.., Some(_), _) => "reading",
                        _ => "waiting",
                    }
                    .to_owned(),
                    progress: progress.cloned(),
                    lost: harm.map_or(0, |harm| harm.lost),
                }
            };
            wanted.map(answer).collect()
        });
        self.wake();
        answers.unwrap_or_default()
    }
}
