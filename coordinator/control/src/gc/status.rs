//! Describes garbage collection to operators.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_api as api;
use outrider_api::{Advice, Remedy, advice};
use outrider_process::config::ByteSize;
use outrider_proto::ids::GroupId;
use outrider_state::State;
use outrider_state::jobs::JobEnd;
use outrider_state::jobs::log::{StorageJob, StorageJobKind};

use super::{GcController, GcNode, GcObstacle, GcStage, nodes, obstacle};
use crate::alarm::{Alarm, AlarmCode};
use crate::alarm_rules::compaction;
use crate::capacity::added_per_day;
use crate::context::Context;
use crate::layout::repair;
use crate::remedies::missing_disk;
use crate::sessions::SessionController;
use crate::time::{Now, millis};

/// A problem that lasts longer than this raises an alarm.
const ALARM_DELAY: Duration = Duration::from_secs(3600);

const DAMAGED_REMEDY: &str = "`outrider point list` shows the damaged points: bring back the disk that had their pages, or delete them with `outrider point delete`";
const RERUN_REMEDY: &str = "`outrider storage gc run` reads them again, and frees the space";

impl GcController {
    /// The current GC run for the job log, or once the one that has just finished.
    pub(crate) fn observe_job(
        &mut self,
        sessions: &SessionController,
        cx: &Context<'_>,
    ) -> Option<StorageJob> {
        let current = (!self.is_idle()).then_some(self.number);
        if let Some((number, job)) = self.job.take_if(|(number, _)| Some(*number) != current) {
            let result = self.last.filter(|last| last.number == number)?;
            let failing =
                self.status(sessions, cx).nodes.into_iter().find(|node| !node.problem.is_empty());
            let (end, message) = match failing {
                Some(node) => (JobEnd::Failed, format!("{}: {}", node.node, node.problem)),
                None => (JobEnd::Completed, format!("{} freed", ByteSize(result.freed_bytes))),
            };
            return Some(job.ended(end, message, result.at_ms));
        }
        let (number, kind) = (current?, StorageJobKind::GarbageCollection);
        let begin = || (number, StorageJob::new(cx.ids.job(), kind, cx.now.unix_ms));
        Some(self.job.get_or_insert_with(begin).1.clone())
    }

    pub(crate) fn status(
        &self,
        sessions: &SessionController,
        cx: &Context<'_>,
    ) -> api::GarbageCollection {
        let nodes = nodes(sessions, cx.state);
        let mut reply = point_counts(cx.state);
        reply.nodes = nodes.iter().map(|(name, node)| node_status(name, node)).collect();
        let mut next = Advice::default();
        let state = match &self.stage {
            GcStage::Idle => "idle",
            GcStage::Marking => "marking",
            GcStage::Confirming(worst, _) => {
                (reply.reason, next) = (unusual_share(*worst), advice_to_confirm());
                "needs confirmation"
            }
            GcStage::Condemning => "condemning",
            GcStage::Waiting(attempts) => {
                reply.waits_for = attempts.iter().map(|(job, _)| job.to_string()).collect();
                "waiting for jobs"
            }
            GcStage::Sweeping => "sweeping",
        };
        reply.state = state.to_owned();
        let retained: u64 = nodes.values().map(|node| node.progress.retained_bytes).sum();
        if retained > 0 && reply.reason.is_empty() {
            (reply.reason, next) = self.retained_data(ByteSize(retained), cx.state);
        }
        let lost = self.unlisted.lost_remedy();
        if let Some(remedy) = lost.filter(|_| !matches!(self.stage, GcStage::Confirming(..))) {
            if reply.reason.is_empty() {
                "the data of a recovery point that is not listed is kept"
                    .clone_into(&mut reply.reason);
            }
            next = remedy.into();
        }
        let failed = nodes.iter().find_map(|(name, node)| compaction::alarm(name, &node.progress));
        if let Some(failed) = failed.filter(|_| self.is_idle()) {
            (next, reply.reason) = (failed.advice(), failed.what);
        }
        if let Some((_, why)) = &self.problem {
            reply.reason.clone_from(why);
        }
        if let Some(obstacle @ GcObstacle::UnreadableRoot(point)) = self.unread_roots(&nodes) {
            (reply.state, reply.reason) = ("blocked".to_owned(), obstacle.to_string());
            next = super::unreadable_root_remedy(point).into();
        }
        if let Some(obstacle) = obstacle(cx.state, &nodes) {
            (reply.state, reply.reason) = ("blocked".to_owned(), obstacle.to_string());
            if obstacle == GcObstacle::DataMoving
                && let Some(stalled) = repair::alarm(sessions, cx)
            {
                (next, reply.reason) = (stalled.advice(), stalled.what);
            }
        }
        match self.unlisted.uncommitted_remedy() {
            Some(remedy) if reply.reason.is_empty() => {
                (reply.reason, next) =
                    ("the data of an uncommitted backup is kept".to_owned(), remedy.into());
            }
            // A damaged point may be kept for years, and only this names the backup.
            Some(remedy) if [DAMAGED_REMEDY, RERUN_REMEDY].contains(&next.text.as_str()) => {
                next = advice!("{}. Besides, {remedy}", next);
            }
            _ => {}
        }
        if let Some(remedy) = missing_disk(cx.state)
            && !reply.reason.is_empty()
        {
            next = remedy;
        }
        (reply.next, reply.remedies) = (next.text, next.remedies);

        if let Some(last) = self.last {
            (reply.last_unix_ms, reply.freed_bytes) = (last.at_ms, last.freed_bytes);
        }
        if self.is_idle() && self.has_garbage {
            let since = self.ended.map_or(Duration::ZERO, |ended| cx.now.since(ended));
            let left = self.pause(&cx.settings.retention).saturating_sub(since);
            reply.next_unix_ms = cx.now.unix_ms.saturating_add(millis(left));
        }
        reply
    }

    /// Why the last GC run has kept unreferenced data, and what to do. The cause may have passed.
    fn retained_data(&self, size: ByteSize, state: &State) -> (String, Advice) {
        if state.damaged_points().is_empty() && self.unlisted.lost().next().is_none() {
            let reason = format!(
                "the last run could not read some pages, and has kept {size} of unreferenced \
                 data; no recovery point is known to lack them now"
            );
            return (reason, RERUN_REMEDY.into());
        }

        let reason = format!(
            "a damaged recovery point has lost pages, and {size} of unreferenced data is kept \
             because it may belong to that point"
        );
        (reason, DAMAGED_REMEDY.into())
    }

    pub(crate) fn alarm(&self, now: Now) -> Option<Alarm> {
        let (what, next) = match (&self.stage, &self.problem) {
            (GcStage::Confirming(worst, _), _) => (unusual_share(*worst), advice_to_confirm()),
            (_, Some((since, why))) if now.since(*since) >= ALARM_DELAY => (
                format!("the space of deleted recovery points does not come back: {why}"),
                "see `outrider storage gc status`".into(),
            ),
            _ => return None,
        };
        Some(Alarm::new(AlarmCode::SpaceNotCollected, "fabric", what, next))
    }
}

/// The part of the status that the state alone determines.
pub fn point_counts(state: &State) -> api::GarbageCollection {
    let retention = &state.retention;
    api::GarbageCollection {
        deleted_points: (retention.deleted.len() + retention.removing.len()) as u64,
        locked_points: retention.locks.len() as u64,
        ..api::GarbageCollection::default()
    }
}

/// What backups of each protection group add, and what would be free without its points. It reads all
/// jobs.
pub fn group_space(
    state: &State,
    own_bytes: &BTreeMap<Option<GroupId>, u64>,
    now_ms: u64,
) -> Vec<api::GroupSpace> {
    let replicas = u64::from(state.storage.layout.replicas);
    let added = added_per_day(state, now_ms);
    let groups: BTreeSet<_> = added.keys().chain(own_bytes.keys()).copied().collect();
    let view = |id: Option<GroupId>| api::GroupSpace {
        group_id: id.map(|id| id.to_string()).unwrap_or_default(),
        group_name: id
            .and_then(|id| state.groups.get(&id))
            .map(|group| group.name.clone())
            .unwrap_or_default(),
        added_bytes_per_day: added.get(&id).copied().unwrap_or_default() * replicas,
        own_bytes: own_bytes.get(&id).copied(),
    };
    groups.into_iter().map(view).collect()
}

fn advice_to_confirm() -> Advice {
    advice!(
        "look at `outrider point list --deleted` for deletions that were not meant, then run {}",
        Remedy::ConfirmGarbageCollection
    )
}

fn unusual_share(permille: u32) -> String {
    format!(
        "no recovery point refers to {}% of the data in some placement group, which is unusual: it is not removed before an operator \
         agrees",
        permille / 10
    )
}

fn node_status(name: &str, node: &GcNode) -> api::NodeGarbageCollection {
    let progress = &node.progress;
    let phase = match (node.attached, progress.phase.as_str()) {
        (false, _) => "offline",
        (true, "") => "idle",
        (true, phase) => phase,
    };
    let failed = compaction::alarm(name, progress).filter(|_| progress.problem.is_empty());
    api::NodeGarbageCollection {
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
        problem: failed.map_or_else(|| progress.problem.clone(), |failed| failed.what),
    }
}
