//! Finds the newest state of a fabric on its storage nodes, using only a recovery kit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use outrider_control::state_backups::history::{BackupRelation, includes, judge, rank};
use outrider_control::state_backups::holdings::Holdings;
use outrider_process::causes::with_causes;
use outrider_process::identity::Identity;
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::ids::{FabricId, JobId, LeaseEpoch, PointId, WriterId};
use outrider_proto::layout::{Layout, StorageNode};
use outrider_proto::record::Record;
use outrider_proto::root::Root;
use outrider_proto::state_backup::StateBackupName;
use outrider_state::State;
use outrider_state::coordinators::state_backups::BackupPosition;
use outrider_state::points::Point;
use outrider_storage_client::quic::QuicTransport;
use outrider_storage_client::transport::ChunkTransport;
use outrider_storage_client::{
    ClientRole, JobAccess, JobTicket, Limits, StoreClient, TransportError,
};
use tokio::sync::watch;

use super::bare;
use super::points::{DataGap, NotAPoint, RootKeys, from_root};
use crate::identity::keys::{KeyRing, KeysError};
use crate::state_backups::nodes::{ReadError, RootDifferences, StorageConnections, nameless};
use crate::state_backups::seal::StateBackupSealer;

/// How long connections may take to close.
const CLOSE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Why a fabric cannot be found on its storage nodes. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// No address of a storage node is known.
    #[error(
        "the recovery kit holds no address of a storage node: name some with --storage host:port"
    )]
    NoAddress,
    /// The UDP socket cannot be opened, or the identity cannot be used.
    #[error("no connection can be made from this machine")]
    Transport(#[source] TransportError),
    /// No storage node of the fabric answers.
    #[error(
        "none of the storage nodes at {addresses} answers as one of fabric {fabric}: start them, name other addresses with \
         --storage, or take the kit of the right fabric"
    )]
    NoNode {
        /// The addresses that were tried.
        addresses: String,
        /// The fabric of the recovery kit.
        fabric: String,
        /// The last connection error.
        #[source]
        last: Option<Box<TransportError>>,
    },
    /// The storage nodes that answered hold no usable state backup.
    #[error(
        "no usable state backup is on the storage nodes {nodes}{}: start the other storage nodes, or name them with --storage, and try again",
        .tried.iter().map(|why| format!("; {why}")).collect::<String>()
    )]
    NoCopy {
        /// Names of the nodes that answered.
        nodes: String,
        /// What is wrong with each state backup that was found.
        tried: Vec<String>,
    },
    /// A storage node stopped answering while a state backup was read, which may be intact.
    #[error(
        "the state backup of {when} was not read to its end: try again; if this repeats, stop \
         the storage node that fails"
    )]
    Interrupted {
        /// The time of the state backup.
        when: String,
        /// The failure of the connection.
        #[source]
        source: Box<TransportError>,
    },
    /// The keys in the state backup cannot be used.
    #[error("the keys in the state backup cannot be used")]
    Keys(#[from] KeysError),
}

/// Where to search, and with which identity.
#[derive(Debug)]
pub struct Search<'a> {
    /// The recovery kit.
    pub kit: &'a RecoveryKit,
    /// Addresses of storage nodes. If empty, those in the kit are used.
    pub storage: &'a [String],
    /// A coordinator's identity in the fabric of the kit.
    pub identity: &'a Identity,
}

/// A fabric that was found on its storage nodes.
pub struct DiscoveredFabric {
    pub(crate) fabric: FabricId,
    pub(crate) state: State,
    /// Points that the state does not list, because a part of them was not found. Their rest can be
    /// read.
    incomplete: Vec<(Point, DataGap)>,
    /// How to read recovery points.
    access: RecoveryAccess,
    /// The same for the points of other histories, which lie under other layouts.
    others: Vec<(BTreeSet<PointId>, RecoveryAccess)>,
    /// The CA's certificate, in the exact form that members know, PEM.
    pub ca_pem: String,
    /// The addresses of the coordinators, by their numbers.
    pub coordinators: BTreeMap<u64, String>,
    /// Log index of the state backup.
    pub(super) copy_index: u64,
    /// Whether every storage node that was asked has answered.
    pub(super) all_answered: bool,
    /// Whether enough of them have answered that no committed point can be missing.
    pub(crate) has_all_points: bool,
    /// Points that the state backup does not list, and whose root records cannot be read.
    pub unreadable_roots: Vec<PointId>,
    /// Whether the fabric has rotated its key since the kit was made.
    pub(super) is_kit_outdated: bool,
    /// Whether a state backup could be read. If not, there are only keys and recovery points.
    pub has_backup: bool,
    /// When the state backup was made, Unix milliseconds; 0 without one.
    pub copy_ms: u64,
    /// Names of the nodes that answered.
    pub nodes: Vec<String>,
    /// Total number of recovery points.
    pub points: usize,
    /// Points that are newer than the state backup: VM, and time in Unix milliseconds.
    pub newer: Vec<(String, u64)>,
    /// Problems to report to the operator: damaged state backups, incomplete points, unreachable nodes.
    pub remarks: Vec<String>,
}

impl std::fmt::Debug for DiscoveredFabric {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Found").field("copy_ms", &self.copy_ms).finish_non_exhaustive()
    }
}

/// The keys that sign tickets for some storage nodes, and the layout of the data on them.
pub(crate) struct RecoveryAccess {
    pub(crate) keys: KeyRing,
    pub(crate) layout: Layout,
}

/// A state backup from which no other one descends. There are several if coordinators went on
/// without knowing of each other.
struct History {
    name: StateBackupName,
    ca_pem: String,
    state: State,
    /// The nodes whose newest state backup belongs to this history.
    followers: BTreeSet<String>,
}

impl Search<'_> {
    /// Reads the newest usable state backup, then adds the keys of all key records, what other
    /// histories hold, and the points that only root records describe.
    ///
    /// # Errors
    /// [`RecoveryError`].
    pub async fn run(&self) -> Result<DiscoveredFabric, RecoveryError> {
        let (role, limits) = (ClientRole::Coordinator, Limits::default());
        let transport = QuicTransport::new(self.identity, self.kit.fabric, role, &limits)
            .map_err(RecoveryError::Transport)?;
        self.run_over(Arc::new(transport), &SystemClock::new()).await
    }

    /// Like [`Self::run`], with any transport and clock.
    ///
    /// # Errors
    /// [`RecoveryError`].
    pub async fn run_over(
        &self,
        transport: Arc<dyn ChunkTransport>,
        clock: &dyn Clock,
    ) -> Result<DiscoveredFabric, RecoveryError> {
        let addresses = if self.storage.is_empty() { &self.kit.storage } else { self.storage };
        if addresses.is_empty() {
            return Err(RecoveryError::NoAddress);
        }
        let (fabric, name) = (self.kit.fabric, &self.identity.peer().name);
        let sealer = StateBackupSealer::new(fabric, &self.kit.kek, name);
        let named: Vec<StorageNode> = addresses.iter().map(|address| nameless(address)).collect();
        let mut nodes = StorageConnections::connect(&*transport, &named).await;
        if nodes.sessions().is_empty() {
            return Err(RecoveryError::NoNode {
                addresses: addresses.join(", "),
                fabric: fabric.to_string(),
                last: nodes.failures.pop().map(Box::new),
            });
        }
        // The kit may list only some of the nodes, and another one may hold a newer backup, which
        // names yet others.
        let mut tried = nodes.names();
        loop {
            // A hung node counts as one that is down, and is named in the remarks.
            nodes.quorum = Some(nodes.sessions().len() / 2 + 1);
            let holdings = nodes.holdings(&sealer).await;
            let mut remarks = Vec::new();
            let histories = histories(&nodes, &holdings, &sealer, &mut remarks).await;
            let histories = histories.inspect_err(|_| nodes.close())?;
            let named = histories.iter().flat_map(|history| history.state.storage.nodes.values());
            let others: Vec<StorageNode> =
                named.filter(|node| tried.insert(node.name.clone())).cloned().collect();
            let answered = nodes.sessions().len();
            nodes.add(StorageConnections::connect(&*transport, &others).await);
            if nodes.sessions().len() == answered {
                let now_ms = clock.unix_millis();
                let found =
                    self.combine(&mut nodes, transport, &holdings, histories, remarks, now_ms);
                let found = Box::pin(found).await;
                nodes.close();
                return found;
            }
        }
    }

    /// Recovers the first history, and merges the others into it.
    async fn combine(
        &self,
        nodes: &mut StorageConnections,
        transport: Arc<dyn ChunkTransport>,
        holdings: &Holdings,
        mut histories: Vec<History>,
        mut remarks: Vec<String>,
        now_ms: u64,
    ) -> Result<DiscoveredFabric, RecoveryError> {
        let has_backup = !histories.is_empty();
        if !has_backup {
            let Some(state) = bare::state(nodes, holdings) else {
                return Err(RecoveryError::NoCopy { nodes: list(nodes), tried: remarks });
            };
            remarks.push(
                "no state backup can be read: keys and recovery points come from their own records; groups, users, holds and \
                 settings are missing"
                    .to_owned(),
            );
            let name = StateBackupName { generation: 0, term: 0, index: 0, at_unix_ms: 0 };
            let (ca_pem, followers) = (String::new(), BTreeSet::new());
            histories.push(History { name, ca_pem, state, followers });
        }

        let unreadable_heads = nodes.unreadable_heads(&histories[0].name).await;
        let has_lost_backup =
            has_backup && (!unreadable_heads.is_empty() || has_passed_over(holdings, &histories));
        for (name, node) in unreadable_heads {
            remarks.push(format!(
                "the newer state backup of {} on {node} cannot be read: check its disk, or repeat \
                 the changes to holds, groups and settings that only it has",
                moment(&name)
            ));
        }
        let followed = nodes.highest_generation().await;
        remarks.extend(nodes.failures.iter().map(|error| with_causes(error)));
        let fabric = self.kit.fabric;
        // The clock puts the generation above that of a recovery which these nodes have not seen.
        let above = holdings.backups.keys().map(|name| name.generation.max(name.term) + 1);
        let generation = above.fold((now_ms / 1000).max(followed + 1), u64::max);
        let layouts: Vec<Layout> =
            histories.iter().map(|one| nodes.reached(readable(one, &histories))).collect();
        let coordinators = histories[0].state.advertised.clone();
        let mut accesses = Vec::new();
        for (History { name, state, .. }, layout) in histories.iter_mut().zip(layouts) {
            state.add_domains(holdings.unknown_keys(state));
            state.recover(generation, name.at_unix_ms, now_ms);
            let stored = state.keys.as_ref().ok_or(KeysError::NoKey { what: "state backup" })?;
            accesses.push(RecoveryAccess {
                keys: KeyRing::open(stored, fabric, &self.kit.kek)?,
                layout,
            });
        }
        let mut roots = BTreeMap::new();
        let listed = |id: &PointId| histories.iter().any(|one| one.state.points.contains_key(id));
        let search = nodes.unknown_roots(listed).await;
        let has_searched = search.as_ref().is_ok_and(|found| found.unread.is_empty());
        let mut unreadable_roots = Vec::new();
        match search {
            Ok(RootDifferences { unknown, removed, unread, .. }) => {
                for id in unread {
                    unreadable_roots.push(id);
                    remarks.push(format!(
                        "recovery point {id} is left out, and may be the latest of its VM: its \
                         root record cannot be read; check the disks of the storage nodes"
                    ));
                }
                histories.iter_mut().for_each(|one| one.state.forget_removed(&removed));
                roots = unknown;
            }
            Err(error) => {
                remarks.push(format!(
                    "cannot search for points that are newer than the state backup: {error}"
                ));
            }
        }
        let writer = WriterId::of(fabric, &self.identity.peer().name);
        let (mut newer, mut left_out) = (Vec::new(), BTreeMap::new());
        for (History { state, .. }, access) in histories.iter_mut().zip(&accesses) {
            for (id, read) in read_roots(&transport, state, access, writer, &roots).await {
                match read {
                    Ok(point) => {
                        roots.remove(&id);
                        left_out.remove(&id);
                        newer.push((point.vm_name.clone(), point.taken_ms));
                        state.take_in(point);
                    }
                    // The reason of the history that prevails counts.
                    Err(why) => _ = left_out.entry(id).or_insert(why),
                }
            }
        }
        newer.sort_by_key(|(_, taken)| *taken);
        let layout = histories[0].state.storage.layout();
        let silent =
            layout.nodes.iter().filter(|it| !nodes.listed_roots.contains(&it.name)).count();
        let has_all_points = has_searched
            && (silent == 0 || silent < layout.min_durable.into() && left_out.is_empty());
        let mut incomplete = Vec::new();
        for (id, why) in left_out {
            let mut remark = format!(
                "root record {id} is not taken for a recovery point: {}",
                with_causes(&why)
            );
            if let NotAPoint::Incomplete { gap, point: Some(point) } = why {
                remark = format!(
                    "{remark}; `outrider export --offline --point {id}` reads this point of VM \
                     {:?}, with --zero-lost if a part is lost",
                    point.vm_name
                );
                incomplete.push((*point, gap));
            }
            remarks.push(remark);
        }
        let History { name, ca_pem, mut state, .. } = histories.remove(0);
        let access = accesses.remove(0);
        let mut others = Vec::new();
        for (other, access) in histories.into_iter().zip(accesses) {
            let ids = other.state.points.values().map(|point| point.id);
            let only: BTreeSet<PointId> = ids.filter(|id| !state.points.contains_key(id)).collect();
            remarks.push(format!(
                "the state backup of {} is from coordinators that went on separately: its keys and its recovery points ({}) are \
                 added, its groups and settings are not",
                moment(&other.name),
                only.len()
            ));
            state.merge(other.state);
            others.push((only, access));
        }
        if has_lost_backup {
            state.keep_all_after_lost_backup();
        }

        Ok(DiscoveredFabric {
            fabric,
            points: state.points.len(),
            state,
            incomplete,
            access,
            others,
            ca_pem,
            coordinators,
            has_backup,
            has_all_points,
            unreadable_roots,
            all_answered: nodes.failures.is_empty(),
            is_kit_outdated: holdings.has_newer_key,
            copy_index: name.index,
            copy_ms: name.at_unix_ms,
            nodes: nodes.names().into_iter().collect(),
            newer,
            remarks,
        })
    }
}

impl DiscoveredFabric {
    /// The state that a recovery would continue from.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Those of the fabric's coordinators that answer.
    pub async fn running_coordinators(&self, identity: &Identity) -> Vec<String> {
        super::rebuild::alive(&self.coordinators, identity).await
    }

    /// The only incomplete point whose id begins like this.
    pub(crate) fn incomplete_point(&self, prefix: &str) -> Option<&(Point, DataGap)> {
        let mut matching =
            self.incomplete.iter().filter(|(point, _)| point.id.to_string().starts_with(prefix));
        matching.next().filter(|_| !prefix.is_empty() && matching.next().is_none())
    }

    /// How to read a recovery point.
    pub(crate) fn access(&self, point: &PointId) -> &RecoveryAccess {
        let other = self.others.iter().find(|(points, _)| points.contains(point));
        other.map_or(&self.access, |(_, access)| access)
    }
}

/// The newest readable state backup of each history; the history that prevails comes first. Each
/// unreadable backup is added to the remarks.
async fn histories(
    nodes: &StorageConnections,
    holdings: &Holdings,
    sealer: &StateBackupSealer,
    remarks: &mut Vec<String>,
) -> Result<Vec<History>, RecoveryError> {
    for (name, node, why) in &holdings.unreadable {
        remarks.push(format!(
            "the state backup of {} on {node} cannot be opened: {why}",
            moment(name)
        ));
    }
    let mut found: Vec<History> = Vec::new();
    let mut placed = BTreeSet::new();
    for (name, (head, holders)) in holdings.backups.iter().rev() {
        let includes =
            |one: &History| includes(&one.state, BackupPosition::of(&one.name), name, head);
        let mut place = found.iter().position(includes);
        if place.is_none() {
            let state = match nodes.read(sealer, name, head).await {
                Ok(state) => state,
                Err(why) => {
                    let interrupted = |source| RecoveryError::Interrupted {
                        when: moment(name),
                        source: Box::new(source),
                    };
                    remarks.push(pass_over(name, why).map_err(interrupted)?);
                    continue;
                }
            };
            let includes = |one: &History| {
                judge(&one.state, BackupPosition::of(&one.name), name, &state)
                    == BackupRelation::Included
            };
            place = found.iter().position(includes);
            if place.is_none() {
                let followers = BTreeSet::new();
                found.push(History { name: *name, ca_pem: head.ca_pem.clone(), state, followers });
            }
        }
        let place = place.unwrap_or(found.len() - 1);
        let followers = holders.iter().filter(|node| placed.insert(*node));
        found[place].followers.extend(followers.cloned());
    }
    // The sort is stable, so the newest of equal ranks stays first.
    found.sort_by_key(|one| Reverse(rank(&one.state)));
    Ok(found)
}

/// Whether the nodes have delivered the head of a later state backup than all that could be read.
fn has_passed_over(holdings: &Holdings, histories: &[History]) -> bool {
    let unopened = holdings.unreadable.iter().map(|(name, ..)| name);
    holdings.backups.keys().chain(unopened).max() > histories.iter().map(|one| &one.name).max()
}

/// The remark about a damaged state backup. One that merely did not arrive is no reason to go back to
/// an older one, which would lose the changes in between.
fn pass_over(name: &StateBackupName, why: ReadError) -> Result<String, TransportError> {
    let when = moment(name);
    match why {
        ReadError::Transport(source) if source.refusal().is_none() => Err(source),
        damage => Ok(format!(
            "the state backup of {when} is damaged, an older one is taken: {}",
            with_causes(&damage)
        )),
    }
}

/// The layout of a history, without the nodes that follow coordinators with other keys: these
/// refuse its tickets.
fn readable(history: &History, all: &[History]) -> Layout {
    let full = history.state.storage.layout();
    let foreign = all.iter().filter(|other| !other.state.has_origin_of(&history.state));
    let lost: BTreeSet<&String> = foreign.flat_map(|other| &other.followers).collect();
    let mut layout = Layout { moves: Vec::new(), ..full.clone() };
    // A drained node may hold the last copy of a record.
    let outside = history.state.storage.nodes.values().filter(|n| full.node(&n.name).is_none());
    layout.nodes.extend(outside.cloned());
    layout.nodes.retain(|node| !lost.contains(&node.name));
    let place = |old: &u16| layout.place(&full.nodes.get(usize::from(*old))?.name);
    let pgs = full.pgs.iter().map(|row| row.iter().filter_map(place).collect()).collect();
    Layout { pgs, ..layout }
}

/// Reads the points that these root records describe, under the layout of one history.
async fn read_roots(
    transport: &Arc<dyn ChunkTransport>,
    state: &State,
    access: &RecoveryAccess,
    writer: WriterId,
    roots: &BTreeMap<PointId, Record>,
) -> Vec<(PointId, Result<Point, NotAPoint>)> {
    let mut read = Vec::new();
    if roots.is_empty() {
        return read;
    }
    let keys = RootKeys::new(&access.keys, state.keys.clone(), writer);
    let (_layout, seen) = watch::channel(access.layout.clone());
    let client = StoreClient::over(Arc::clone(transport), seen, Limits::default());
    let store = client.open_job(JobAccess {
        job: JobId::random(),
        ticket: JobTicket::default(),
        lease_epoch: LeaseEpoch(0),
    });
    for (id, record) in roots {
        let known = Root::decode(record.clear());
        if known.is_ok_and(|root| !state.may_be_of(root.job, *id, root.taken_unix_ms)) {
            continue;
        }
        read.push((*id, Box::pin(from_root(&store, &keys, record)).await));
    }
    drop(store);
    client.shutdown(CLOSE_TIMEOUT).await;
    read
}

fn list(nodes: &StorageConnections) -> String {
    nodes.names().into_iter().collect::<Vec<_>>().join(", ")
}

fn moment(name: &StateBackupName) -> String {
    outrider_state::retention::moment(name.at_unix_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_damage_is_a_reason_to_recover_an_older_state_backup() {
        let name = StateBackupName { generation: 0, term: 1, index: 9, at_unix_ms: 0 };
        assert!(pass_over(&name, ReadError::Damaged { number: 1, parts: 2 }).is_ok());

        let lost = TransportError::Lost { node: "s1".into(), why: "timed out".into() };
        let interrupted = pass_over(&name, ReadError::Transport(lost));
        assert!(matches!(interrupted, Err(TransportError::Lost { .. })));
    }
}
