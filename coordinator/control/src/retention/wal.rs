//! Removes runs of WAL files that a longer one has taken in, and finds the intact files of damaged
//! ones. No agent may delete anything, so what counts is what the leader reads from storage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::manifest::StreamManifest;
use outrider_state::State;
use outrider_state::retention::RetentionChange;

use super::{MAX_BATCH, keep, next_scan};
use crate::action::{Action, Scan};
use crate::context::Context;
use crate::time::Now;

const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

/// The runs to read.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RunQuery {
    /// Each with the run that claims to have its files.
    pub superseded: Vec<(PointId, PointId)>,
    /// Each with the number of places at which it lacks records.
    pub damaged: Vec<(PointId, u64)>,
}

/// What storage has answered in time.
#[derive(Debug, Default)]
pub struct RunContents {
    pub files: BTreeMap<PointId, Vec<StreamManifest>>,
    /// For damaged runs, the indexes of the files that are complete.
    pub intact: BTreeMap<PointId, Vec<u8>>,
}

#[derive(Debug, Default)]
pub(crate) struct WalController {
    next_search: Duration,
    /// Claims that the manifests have refuted.
    refuted: BTreeSet<(PointId, PointId)>,
}

pub(crate) fn find(state: &State, now_ms: u64) -> RunQuery {
    let is_run = |id: &PointId| {
        let run = state.points.get(id).and_then(|it| it.log.as_ref()?.run());
        run.is_some_and(|it| it.segments.len() > 1) && state.intact_files(id).is_none()
    };
    let damaged = state.damaged_points().into_iter().filter(is_run);
    RunQuery {
        superseded: state.superseded_runs(now_ms),
        damaged: damaged.map(|id| (id, state.missing(&id))).collect(),
    }
}

impl WalController {
    pub(crate) fn search(&mut self, cx: &Context<'_>) -> Vec<Action> {
        if cx.now.monotonic < self.next_search {
            return Vec::new();
        }
        self.next_search = cx.now.monotonic + SEARCH_INTERVAL;
        let has_logs = cx.state.vms.keys().any(VmKey::is_log);
        let scan = Scan::WalRuns { began: cx.now.monotonic, now_ms: cx.now.unix_ms };
        Vec::from_iter(has_logs.then_some(Action::Scan(scan)))
    }

    pub(crate) fn searched(
        &mut self,
        mut query: RunQuery,
        began: Duration,
        now: Now,
    ) -> Vec<Action> {
        self.next_search = self.next_search.max(next_scan(began, now));
        self.refuted = query.superseded.extract_if(.., |it| self.refuted.contains(&*it)).collect();
        query.superseded.truncate(MAX_BATCH);
        Vec::from_iter((query != RunQuery::default()).then_some(Action::ReadRuns(query)))
    }

    pub(crate) fn read(
        &mut self,
        query: RunQuery,
        mut found: RunContents,
        now: Now,
    ) -> Vec<Action> {
        self.next_search = self.next_search.max(now.monotonic + SEARCH_INTERVAL);
        let mut runs = Vec::new();
        for (old, new) in query.superseded {
            match found.files.get(&old).zip(found.files.get(&new)) {
                Some((short, long)) if short.iter().all(|it| long.contains(it)) => {
                    runs.push((old, new));
                }
                Some(_) => _ = self.refuted.insert((old, new)),
                None => {}
            }
        }
        let intact = query.damaged.into_iter().filter_map(|(point, missing)| {
            Some(RetentionChange::IntactFiles {
                point,
                missing,
                files: found.intact.remove(&point)?,
            })
        });
        let removal = (!runs.is_empty()).then_some(RetentionChange::Supersede { runs });
        intact.chain(removal).map(keep).map(Action::propose).collect()
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::{ChunkId, DiskId};
    use outrider_proto::manifest::Layer;

    use super::*;

    #[test]
    fn only_a_run_whose_files_were_seen_in_the_longer_one_is_removed() {
        let file = |root| {
            let tree = Layer { root_level: 1, root: ChunkId([root; 32]) };
            StreamManifest::new(DiskId::from_bytes([0; 16]), String::new(), 1, tree)
        };
        let [same, other, unread, long] = [(); 4].map(|()| PointId::random());
        let query = |old: &[PointId]| RunQuery {
            superseded: old.iter().map(|id| (*id, long)).collect(),
            damaged: Vec::new(),
        };
        let files = [(same, vec![file(1)]), (other, vec![file(3)]), (long, vec![file(1), file(2)])];
        let found = RunContents { files: files.into(), intact: BTreeMap::new() };
        let (mut wal, now) =
            (WalController::default(), Now { monotonic: Duration::ZERO, unix_ms: 0 });
        let removal = keep(RetentionChange::Supersede { runs: vec![(same, long)] });
        assert_eq!(wal.read(query(&[same, other, unread]), found, now), [Action::propose(removal)]);
        let again = wal.searched(query(&[other, unread]), now.monotonic, now);
        assert_eq!(again, [Action::ReadRuns(query(&[unread]))]);
    }
}
