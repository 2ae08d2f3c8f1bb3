//! Drives space collection on the storage nodes. Each step starts when all nodes have finished the
//! previous one.
//!
//! | stage | ends when |
//! | --- | --- |
//! | marking | all nodes know which data recovery points refer to |
//! | confirming | an operator agrees, if an unusual share would be removed |
//! | condemning | no node reports the unreferenced data as present any more |
//! | waiting | all attempts at backups have ended that may have heard before that the data is present |
//! | sweeping | all nodes have removed the unreferenced data |
//!
//! None of this is replicated. A new leader starts a new collection, and so does one that loses a
//! node during a collection.

mod deadlocks;
mod payload;
mod unlisted;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_control::alarm::{Alarm, Code};
use outrider_control::capacity::added_per_day;
use outrider_control::settings::RetentionConfig;
use outrider_process::config::ByteSize;
use outrider_proto::ids::{GroupId, JobId, LayoutEpoch, LeaseEpoch, PointId};
use outrider_proto::root::Root;
use outrider_proto::rpc::{self, CollectionStep};
use outrider_raft::ProposeError;
use outrider_state::jobs::{Job, Work};
use outrider_state::points::imports::ImportChange;
use outrider_state::{Change, State, levels};

use self::payload::Payload;
use super::Leader;
use super::sessions::Storage;

/// Why collection waits while data moves: it must not miss a copy in transit and remove the old
/// one. The wait ends by itself, or [`Leader::stalled_repair`] says why it does not.
const MOVING: &str = "data is on its way to other storage nodes, see `outrider storage layout show`: space is collected afterwards";
/// Lowest protocol version of storage nodes that collect safely.
const VERSION: u32 = 1;
/// An obstacle that lasts longer than this raises an alarm.
const PATIENCE: Duration = Duration::from_secs(3600);
/// Interval of collections when nothing was deleted. Failed backups also leave unreferenced data.
const ROUTINE: Duration = Duration::from_secs(24 * 3600);
/// The same while a storage node is full.
const ROUTINE_WHEN_FULL: Duration = Duration::from_secs(3600);
/// The part of the stored data that a collection should remove, as a divisor. A collection reads the
/// pages of all recovery points, however little there is to remove.
const WORTHWHILE: u64 = 100;

/// How long to wait for the next collection while only retention removes points: until there is
/// enough garbage, judging by what the last collection found after it had `waited`. So the cost of
/// collections follows what changes, and not the size of the store.
pub(crate) fn interval(waited: Duration, garbage: u64, stored: u64) -> Duration {
    let enough = (stored / WORTHWHILE) as f64 / garbage.max(1) as f64;
    Duration::try_from_secs_f64(waited.as_secs_f64() * enough).unwrap_or(ROUTINE).min(ROUTINE)
}

/// The leader's state of space collection.
#[derive(Debug, Default)]
pub(super) struct Collecting {
    stage: Stage,
    /// Number of the current or the last collection.
    number: u64,
    layout: LayoutEpoch,
    /// Data that the current step needs.
    payload: Payload,
    /// Something was removed since the last collection started.
    pub(super) wanted: bool,
    /// An operator deleted some of it, and may be waiting for the space.
    pub(super) awaited: bool,
    /// Time between the last collection and the current one.
    waited: Duration,
    /// See [`interval`].
    interval: Duration,
    /// Space that would be free on all nodes without the points of each protection group, when it
    /// was last counted. `None` stands for VMs without a group.
    space: BTreeMap<Option<GroupId>, u64>,
    /// An operator asked for a collection now.
    pub(super) asked: bool,
    confirmed: bool,
    /// When the last collection ended, by the leader's monotonic clock. Initially, when its term
    /// began.
    ended: Option<Duration>,
    last: Option<Last>,
    /// Since when the same obstacle has persisted.
    stuck: Option<(Duration, String)>,
    /// No collection starts before this time, so that recovery points can be removed.
    not_before: Duration,
    /// Root records that may belong to recovery points that the catalogue lacks.
    unlisted: BTreeMap<PointId, Root>,
}

/// An attempt at a backup. The next attempt asks the storage nodes again for all that it relies on.
type Attempt = (JobId, LeaseEpoch);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    Marking,
    /// Waits for an operator's confirmation. Largest share of a placement group that would be
    /// removed, in thousandths, and bytes on all nodes.
    Confirming(u32, u64),
    Condemning,
    Waiting(BTreeSet<Attempt>),
    Sweeping,
}

#[derive(Debug, Clone, Copy)]
struct Last {
    at_ms: u64,
    freed_bytes: u64,
}

/// A storage node of the layout.
#[derive(Debug, Clone, Default)]
struct Node {
    attached: bool,
    version: u32,
    full: bool,
    progress: rpc::CollectionProgress,
    stored_bytes: u64,
}

/// An action that needs more than the state of the collection.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    Nothing,
    /// Start a collection.
    Begin,
    /// Find out which backups are running.
    Ask,
    /// Let the nodes remove the unreferenced data.
    Sweep,
}

impl Stage {
    fn step(&self) -> CollectionStep {
        match self {
            Self::Idle => CollectionStep::None,
            Self::Marking | Self::Confirming(..) => CollectionStep::Mark,
            Self::Condemning | Self::Waiting(_) => CollectionStep::Condemn,
            Self::Sweeping => CollectionStep::Sweep,
        }
    }
}

impl Collecting {
    /// The initial state of a new leader. What was removed under the previous leader may not have
    /// been collected.
    pub(super) fn begin() -> Self {
        Self { wanted: true, ..Self::default() }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.stage == Stage::Idle
    }

    /// Advances the collection by one step if possible. `unfinished` tells whether an attempt is
    /// still running.
    fn look(
        &mut self,
        now: Duration,
        nodes: &BTreeMap<String, Node>,
        layout: LayoutEpoch,
        config: &RetentionConfig,
        unfinished: impl Fn(&Attempt) -> bool,
    ) -> Next {
        if self.stage == Stage::Idle {
            let since = now.saturating_sub(*self.ended.get_or_insert(now));
            let full = nodes.values().any(|node| node.full);
            let routine = if full { ROUTINE_WHEN_FULL } else { ROUTINE };
            let due = self.wanted && (full || since >= self.pause(config)) || since >= routine;
            if !due && !self.asked || now < self.not_before {
                return Next::Nothing;
            }
            self.waited = since;
            return Next::Begin;
        }
        let restarted = |node: &Node| {
            node.attached && self.stage != Stage::Marking && node.progress.collection != self.number
        };
        if layout != self.layout || nodes.values().any(restarted) {
            tracing::info!(
                "a storage node was restarted, or the layout changed: the collection starts over"
            );
            self.stage = Stage::Idle;
            self.asked = true;
            return Next::Nothing;
        }
        let step = self.stage.step();
        let done = |node: &Node| {
            node.progress.collection == self.number && node.progress.reached >= step as i32
        };
        let all = nodes.values().all(done);
        match &mut self.stage {
            Stage::Marking if all => {
                let worst = nodes.values().map(|n| n.progress.worst_permille).max().unwrap_or(0);
                let bytes = nodes.values().map(|n| n.progress.reclaimable_bytes).sum();
                // A collection soon after another one finds too little to judge by.
                if self.waited >= config.collect_every {
                    let stored = nodes.values().map(|node| node.stored_bytes).sum();
                    self.interval = interval(self.waited, bytes, stored);
                }
                let group = |number: usize| -> u64 {
                    nodes.values().filter_map(|n| n.progress.group_bytes.get(number)).sum()
                };
                let numbers = self.payload.numbers.iter().enumerate();
                self.space = numbers.map(|(number, id)| (*id, group(number))).collect();
                let unusual = worst > u32::from(config.confirm_percent) * 10
                    && bytes > config.confirm_bytes.as_u64();
                self.stage =
                    if unusual { Stage::Confirming(worst, bytes) } else { Stage::Condemning };
                Next::Nothing
            }
            Stage::Confirming(..) if self.confirmed => {
                self.stage = Stage::Condemning;
                Next::Nothing
            }
            Stage::Condemning if all => Next::Ask,
            Stage::Waiting(attempts) => {
                attempts.retain(unfinished);
                if attempts.is_empty() { Next::Sweep } else { Next::Nothing }
            }
            Stage::Sweeping if all => {
                self.stage = Stage::Idle;
                self.ended = Some(now);
                let freed_bytes = nodes.values().map(|n| n.progress.freed_bytes).sum();
                self.last = Some(Last { at_ms: 0, freed_bytes });
                Next::Nothing
            }
            _ => Next::Nothing,
        }
    }

    /// Time between the last collection and the next one.
    fn pause(&self, config: &RetentionConfig) -> Duration {
        let interval = if self.awaited { Duration::ZERO } else { self.interval };
        interval.max(config.collect_every)
    }

    /// Records an obstacle, and since when it has persisted.
    fn note(&mut self, now: Duration, problem: Option<String>) {
        match (problem, &mut self.stuck) {
            (None, stuck) => *stuck = None,
            (Some(why), Some((_, known))) => *known = why,
            (Some(why), stuck @ None) => *stuck = Some((now, why)),
        }
    }
}

/// Why no space may be collected now. `None` if nothing prevents it.
fn obstacle(state: &State, nodes: &BTreeMap<String, Node>) -> Option<String> {
    if state.is_unconfirmed() {
        return Some(
            "the coordinators were recovered, and no operator has confirmed the result: compare `outrider point list` with what \
             you expect, then run `outrider fabric confirm-recovery`"
                .to_owned(),
        );
    }
    if state.members.level < levels::KEEPING {
        return Some("some coordinators run an older release: upgrade them".to_owned());
    }
    if nodes.is_empty() {
        return Some("there is no layout yet: start more storage nodes".to_owned());
    }
    if !state.storage.layout.moves.is_empty() {
        return Some(MOVING.to_owned());
    }
    let named = |choose: &dyn Fn(&Node) -> bool| {
        let chosen = nodes.iter().filter(|(_, node)| choose(node));
        chosen.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let away = named(&|node| !node.attached);
    if !away.is_empty() {
        return Some(format!(
            "all storage nodes are needed, and {away} cannot be reached: start it"
        ));
    }
    let old = named(&|node| node.version < VERSION);
    if !old.is_empty() {
        return Some(format!("{old} runs an older release that cannot collect: upgrade it"));
    }
    None
}

/// Attempts at backups that may have asked the storage nodes for chunks. Only the holder of a
/// current lease can commit.
fn under_way(state: &State) -> impl Iterator<Item = Attempt> {
    let backups = state.jobs.unfinished().filter(|job| matches!(job.work, Work::Backup { .. }));
    backups.filter_map(|job| Some((job.id, job.lease()?.epoch)))
}

impl Leader {
    /// Advances the collection and carries out the next action.
    pub(super) async fn advance_collection(&self, term: u64) -> Result<(), ProposeError> {
        self.prune_unlisted();
        let now = self.member.clock().monotonic();
        let nodes = self.collecting_nodes();
        let (obstacle, layout) = self
            .member
            .replica()
            .read(|state| (obstacle(state, &nodes), state.storage.layout.epoch));
        let obstacle = obstacle.or_else(|| self.deletion_obstacle());
        let unfinished = |(id, epoch): &Attempt| {
            let current = |job: &Job| job.current(*epoch).is_some();
            self.member.replica().read(|state| state.jobs.get(*id).is_some_and(current))
        };
        let removals = self.member.replica().read(|state| !state.keeping.removing.is_empty());
        let next = self.with_term(|leader_term| {
            let collecting = &mut leader_term.collecting;
            let problem = nodes.iter().find(|(_, node)| !node.progress.problem.is_empty());
            let problem = problem.map(|(name, node)| format!("{name}: {}", node.progress.problem));
            let busy = !collecting.is_idle() || collecting.wanted || collecting.asked;
            let moving = obstacle.as_deref() == Some(MOVING);
            collecting.note(now, obstacle.clone().or(problem).filter(|_| busy && !moving));
            if moving && !collecting.is_idle() {
                collecting.stage = Stage::Idle;
                collecting.asked = true;
            }
            if obstacle.is_some() || removals && collecting.yield_to_removals(now) {
                return Next::Nothing;
            }
            collecting.look(now, &nodes, layout, &self.settings.retention, unfinished)
        });
        match next.unwrap_or(Next::Nothing) {
            Next::Nothing if obstacle.is_none() => self.interrupt_waiting_backups(&nodes).await?,
            Next::Nothing => {}
            Next::Begin => {
                let payload = self.collection_payload();
                let number = self.member.clock().unix_millis();
                self.with_term(|leader_term| {
                    let collecting = &mut leader_term.collecting;
                    let number = number.max(collecting.number + 1);
                    tracing::info!(collection = number, "a collection of space begins");
                    *collecting = Collecting {
                        stage: Stage::Marking,
                        number,
                        layout,
                        payload,
                        ended: collecting.ended,
                        last: collecting.last,
                        waited: collecting.waited,
                        interval: collecting.interval,
                        space: std::mem::take(&mut collecting.space),
                        unlisted: std::mem::take(&mut collecting.unlisted),
                        ..Collecting::default()
                    };
                });
            }
            Next::Ask => {
                // Only a proven leader knows all backups that started before this moment.
                if self.member.prove().await? == term {
                    // Imports may have heard that condemned data is present, and must ask again.
                    if self.member.replica().read(|state| !state.imports.is_empty()) {
                        self.propose(Change::Import(Box::new(ImportChange::Fence))).await?;
                    }
                    let attempts: BTreeSet<Attempt> =
                        self.member.replica().read(|state| under_way(state).collect());
                    tracing::info!(
                        jobs = attempts.len(),
                        "space is removed when these backups have ended or pause"
                    );
                    self.with_term(|leader_term| {
                        leader_term.collecting.stage = Stage::Waiting(attempts);
                    });
                }
            }
            Next::Sweep => {
                if self.member.prove().await? == term {
                    let payload = self.collection_payload();
                    self.with_term(|leader_term| {
                        leader_term.collecting.payload = payload;
                        leader_term.collecting.stage = Stage::Sweeping;
                    });
                }
            }
        }
        self.push_collection();
        Ok(())
    }

    /// Sends each storage node the step that it may take, if the node does not have it yet.
    fn push_collection(&self) {
        let now_ms = self.member.clock().unix_millis();
        self.with_term(|term| {
            let collecting = &mut term.collecting;
            if let Some(last) = collecting.last.as_mut().filter(|last| last.at_ms == 0) {
                last.at_ms = now_ms;
                tracing::info!(freed_bytes = last.freed_bytes, "space was collected");
            }
            let step = collecting.stage.step();
            let number = if step == CollectionStep::None { 0 } else { collecting.number };
            for node in term.storage.values_mut().filter(|node| node.collects >= VERSION) {
                if node.ordered == Some((number, step)) {
                    continue;
                }
                let order =
                    collecting.payload.order(number, step, collecting.layout, node.collects);
                let what = Some(rpc::storage_down::What::Collection(order));
                if node.down.try_send(Ok(rpc::StorageDown { what })).is_ok() {
                    node.ordered = Some((number, step));
                }
            }
        });
    }

    /// The storage nodes of the layout.
    fn collecting_nodes(&self) -> BTreeMap<String, Node> {
        let names = self.member.replica().read(|state| state.storage.layout.nodes.clone());
        self.with_term(|term| {
            let node = |name: String| {
                let node = term.storage.get(&name).map(view).unwrap_or_default();
                (name, node)
            };
            names.into_iter().map(node).collect()
        })
        .unwrap_or_default()
    }

    /// Records that an operator wants a collection now, or confirms a large one.
    pub(crate) fn ask_for_collection(&self, run: bool, confirm: bool) {
        self.with_term(|term| {
            let collecting = &mut term.collecting;
            collecting.asked |= run && collecting.is_idle();
            collecting.confirmed |= confirm && matches!(collecting.stage, Stage::Confirming(..));
        });
    }

    /// The progress of the collection, for operators.
    pub(crate) fn collection(&self) -> rpc::CollectionReply {
        let nodes = self.collecting_nodes();
        let now = self.member.clock().monotonic();
        let now_ms = self.member.clock().unix_millis();
        let (obstacle, deleted, locked) = self.member.replica().read(|state| {
            let keeping = &state.keeping;
            let locked = keeping.locks.keys().filter_map(|id| state.lock_of(id, now_ms)).count();
            let deleted = keeping.deleted.len() + keeping.removing.len();
            (obstacle(state, &nodes), deleted as u64, locked as u64)
        });
        let stall = self.stalled_repair().filter(|_| obstacle.as_deref() == Some(MOVING));
        let mut reply = rpc::CollectionReply {
            deleted_points: deleted,
            locked_points: locked,
            nodes: nodes.iter().map(|(name, node)| node_view(name, node)).collect(),
            ..rpc::CollectionReply::default()
        };
        self.with_term(|term| {
            let collecting = &term.collecting;
            let state = match &collecting.stage {
                Stage::Idle => "idle",
                Stage::Marking => "marking",
                Stage::Confirming(worst, _) => {
                    reply.reason = unusual(*worst);
                    reply.next = CONFIRM.to_owned();
                    "needs confirmation"
                }
                Stage::Condemning => "condemning",
                Stage::Waiting(attempts) => {
                    reply.waits_for = attempts.iter().map(|(job, _)| job.to_string()).collect();
                    "waiting for jobs"
                }
                Stage::Sweeping => "sweeping",
            };
            reply.state = state.to_owned();
            let retained: u64 = nodes.values().map(|node| node.progress.retained_bytes).sum();
            if retained > 0 && reply.reason.is_empty() {
                reply.reason = format!(
                    "a damaged recovery point has lost pages, and {} of unreferenced data is kept because it may belong to that point",
                    ByteSize(retained)
                );
                let next = if collecting.unlisted.is_empty() { RETAINED } else { UNLISTED };
                reply.next = next.to_owned();
            }
            if let Some((_, why)) = &collecting.stuck {
                reply.reason.clone_from(why);
            }
            if let Some(why) = obstacle {
                reply.state = "blocked".to_owned();
                reply.reason = why;
            }
            if let Some(stall) = stall {
                (reply.reason, reply.next) = (stall.what, stall.next);
            }
            if let Some(last) = collecting.last {
                (reply.last_unix_ms, reply.freed_bytes) = (last.at_ms, last.freed_bytes);
            }
            if collecting.is_idle() && collecting.wanted {
                let since = now.saturating_sub(collecting.ended.unwrap_or(now));
                let left = collecting.pause(&self.settings.retention).saturating_sub(since);
                reply.next_unix_ms =
                    now_ms.saturating_add(u64::try_from(left.as_millis()).unwrap_or(0));
            }
        });
        reply
    }

    /// What backups of each protection group add, and what would be free without its points.
    pub(crate) async fn group_space(&self) -> Vec<rpc::GroupSpace> {
        let now_ms = self.member.clock().unix_millis();
        let space = self.with_term(|term| term.collecting.space.clone()).unwrap_or_default();
        // Cloning the state is cheap, and the search takes long in a large fabric.
        let state = self.member.replica().read(State::clone);
        let found = tokio::task::spawn_blocking(move || {
            let copies = u64::from(state.storage.layout.replicas);
            let added = added_per_day(&state, now_ms);
            let groups: BTreeSet<_> = added.keys().chain(space.keys()).copied().collect();
            let view = |id: Option<GroupId>| rpc::GroupSpace {
                group_id: id.map(|id| id.to_string()).unwrap_or_default(),
                group_name: id
                    .and_then(|id| state.groups.get(&id))
                    .map(|group| group.name.clone())
                    .unwrap_or_default(),
                added_bytes_per_day: added.get(&id).copied().unwrap_or_default() * copies,
                own_bytes: space.get(&id).copied(),
            };
            groups.into_iter().map(view).collect()
        });
        found.await.unwrap_or_default()
    }

    pub(super) fn collection_alarms(&self) -> Vec<Alarm> {
        let now = self.member.clock().monotonic();
        let alarm = |what: String, next: &str| {
            vec![Alarm::new(Code::SpaceNotCollected, "fabric", what, next)]
        };
        let alarms = self.with_term(|term| {
            let collecting = &term.collecting;
            match (&collecting.stage, &collecting.stuck) {
                (Stage::Confirming(worst, _), _) => alarm(unusual(*worst), CONFIRM),
                (_, Some((since, why))) if now.saturating_sub(*since) >= PATIENCE => {
                    let what =
                        format!("the space of deleted recovery points does not come back: {why}");
                    alarm(what, "see `outrider storage gc status`")
                }
                _ => Vec::new(),
            }
        });
        alarms.unwrap_or_default()
    }
}

const RETAINED: &str = "`outrider point list` shows the damaged points: bring back the disk that had their pages, or delete them with `outrider point delete`";
const UNLISTED: &str = "a recovery point that the coordinators have lost is incomplete on the storage nodes: bring back the disk that had its pages, and it is listed again";
const CONFIRM: &str = "look at `outrider point list --deleted` for deletions that were not meant, then run `outrider storage gc confirm`";

fn unusual(worst: u32) -> String {
    format!(
        "no recovery point refers to {}% of the data in some placement group, which is unusual: it is not removed before an operator \
         agrees",
        worst / 10
    )
}

fn view(node: &Storage) -> Node {
    let status = node.status().cloned().unwrap_or_default();
    Node {
        attached: node.status().is_some(),
        version: node.collects,
        full: status.state == "full",
        progress: status.collection.unwrap_or_default(),
        stored_bytes: status.stored_bytes,
    }
}

fn node_view(name: &str, node: &Node) -> rpc::NodeCollection {
    let progress = &node.progress;
    let phase = match (node.attached, progress.phase.as_str()) {
        (false, _) => "offline",
        (true, "") => "idle",
        (true, phase) => phase,
    };
    rpc::NodeCollection {
        node: name.to_owned(),
        phase: phase.to_owned(),
        stored_bytes: node.stored_bytes,
        reclaimable_bytes: progress.reclaimable_bytes,
        freed_bytes: progress.freed_bytes,
        locked_bytes: progress.locked_bytes,
        waiting_bytes: progress.waiting_bytes,
        left_ms: progress.left_ms,
        done: progress.done,
        total: progress.total,
        problem: progress.problem.clone(),
    }
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
