//! Root records that the catalogue lacks. Garbage collection keeps their data, and operators may give
//! it up.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::PointId;
use outrider_proto::root::Root;
use outrider_state::State;
use outrider_state::retention::moment;

use crate::alarm::{Alarm, AlarmCode};

/// Further unreadable root records get their alarms when these have ended.
const MAX_ALARMS: usize = 20;

/// What is wrong with a point of [`RootSearch::unreadable`].
pub const UNREADABLE_ROOT: &str =
    "no storage node can read its root record, and it may be the latest point of its VM";

/// What to do about such a point.
pub fn unreadable_root_remedy(point: PointId) -> String {
    format!(
        "check the disks of the storage nodes. Garbage collection waits, and the point is listed \
         when the record can be read again. If it is lost, back up all VMs, and give the point up \
         with `outrider point delete {point}`"
    )
}

/// The result of looking for root records that the catalogue lacks.
#[derive(Debug, Default)]
pub struct RootSearch {
    /// How often storage nodes had attached when it began.
    pub attachments: u64,
    /// The records that may belong to recovery points.
    pub unlisted: Vec<Root>,
    /// The records of jobs that have ended without committing them.
    pub uncommitted: Vec<Root>,
    /// Points that have a removal record and no lock. A disk that was set back may have shown their root
    /// records to an earlier search.
    pub removed: BTreeSet<PointId>,
    /// Points whose root record a node has, and none can read.
    pub unreadable: BTreeSet<PointId>,
    /// Storage nodes that did not list their root records.
    pub silent: BTreeSet<String>,
}

/// What the searches under this leader have found.
#[derive(Debug, Default)]
pub(crate) struct UnlistedRoots {
    lost: BTreeMap<PointId, Root>,
    /// Why the last attempt to list a lost point has failed.
    obstacles: BTreeMap<PointId, String>,
    uncommitted: BTreeMap<PointId, Root>,
    /// Nobody knows which data these points need.
    pub(crate) unreadable: BTreeSet<PointId>,
    /// How often storage nodes had attached when the last search began. `None` before the first has ended.
    attachments: Option<u64>,
    /// The nodes that have answered no search since then.
    silent: BTreeSet<String>,
}

impl UnlistedRoots {
    pub(crate) fn record(&mut self, search: RootSearch) {
        let RootSearch { attachments, unlisted, uncommitted, removed, unreadable, mut silent } =
            search;
        // A silent node may still have such a record.
        let is_read =
            |id: &PointId| unlisted.iter().chain(&uncommitted).any(|root| root.point == *id);
        self.unreadable.retain(|id| !silent.is_empty() && !removed.contains(id) && !is_read(id));
        self.unreadable.extend(unreadable);

        for (known, found) in [(&mut self.lost, unlisted), (&mut self.uncommitted, uncommitted)] {
            known.retain(|id, _| !removed.contains(id));
            known.extend(found.into_iter().map(|root| (root.point, root)));
        }
        if self.attachments.replace(attachments) == Some(attachments) {
            silent.retain(|node| self.silent.contains(node));
        }
        self.silent = silent;
    }

    /// Forgets the records that the state has accounted for since they were found.
    pub(super) fn prune(&mut self, state: &State) {
        let is_unknown =
            |id: &PointId| !state.points.contains_key(id) && !state.retention.has_ended(id);
        self.lost.retain(|id, root| {
            is_unknown(id) && state.may_be_of(root.job, *id, root.taken_unix_ms)
        });
        self.uncommitted.retain(|id, root| is_unknown(id) && state.is_uncommitted(root));
        self.unreadable.retain(is_unknown);
        self.obstacles.retain(|id, _| self.lost.contains_key(id));
    }

    pub(crate) fn note_obstacle(&mut self, point: PointId, why: String) {
        self.obstacles.insert(point, why);
    }

    /// Names the newest of the lost points that could not be listed again.
    pub(crate) fn alarm(&self, state: &State) -> Option<Alarm> {
        let hindered =
            self.obstacles.iter().filter_map(|(id, why)| Some((self.lost.get(id)?, why)));
        let count = hindered.clone().count();
        let (root, why) = hindered.max_by_key(|(root, _)| root.taken_unix_ms)?;

        let known_vm = state.vms.iter().find(|(key, _)| key.guid == root.vm_guid);
        let vm = known_vm.map_or_else(|| root.vm_guid.to_string(), |(_, vm)| vm.name.clone());
        let point = root.point;
        let mut what = format!(
            "the coordinators have lost recovery point {point} of VM {vm:?}, taken {}, and cannot \
             list it again: {why}",
            moment(root.taken_unix_ms)
        );
        if count > 1 {
            what = format!("{what}. {} older points are not listed either", count - 1);
        }

        let next = format!(
            "its data is kept: start all storage nodes, and it is listed when all of it can be \
             read. If a part is lost, save the rest with `outrider export --offline --kit FILE \
             --point {point} --zero-lost --to DIR`, and give it up with `outrider point delete \
             {point}`"
        );
        Some(Alarm::new(AlarmCode::PointUnlisted, "fabric", what, next))
    }

    /// One alarm for each root record that cannot be read.
    pub(crate) fn unreadable_alarms(&self) -> impl Iterator<Item = Alarm> {
        self.unreadable.iter().take(MAX_ALARMS).map(|point| {
            let what = format!("recovery point {point} is not listed: {UNREADABLE_ROOT}");
            let next = unreadable_root_remedy(*point);
            Alarm::new(AlarmCode::PointUnlisted, format!("point/{point}"), what, next)
        })
    }

    pub(crate) fn get(&self, point: &PointId) -> Option<&Root> {
        self.lost.get(point).or_else(|| self.uncommitted.get(point))
    }

    /// The records whose trees are marked like those of listed points.
    ///
    /// Storage nodes take an unlisted tree with a missing page for the remains of a failed job, and
    /// erase what lay below that page. After the coordinators have lost their state, it may be a
    /// recovery point whose page is on a disk that is not mounted.
    pub(super) fn lost(&self) -> impl Iterator<Item = &Root> {
        self.lost.values()
    }

    /// Whether a search began after the last storage node had attached.
    pub(super) fn is_current(&self, attachments: u64) -> bool {
        self.attachments == Some(attachments)
    }

    pub(super) fn silent(&self) -> impl Iterator<Item = &String> {
        self.silent.iter()
    }

    /// What to do about a lost point, if there is one.
    pub(super) fn lost_remedy(&self) -> Option<String> {
        let root = self.lost().next()?;
        let (point, vm, taken) = (root.point, root.vm_guid, moment(root.taken_unix_ms));
        Some(format!(
            "the coordinators have lost a recovery point of VM {vm}, taken {taken}, and have not found all of its data: bring back the disk \
             that had it, and it is listed again; or give it up for good with `outrider point delete {point}`"
        ))
    }

    /// What to do about an uncommitted backup, if there is one.
    pub(super) fn uncommitted_remedy(&self) -> Option<String> {
        let root = self.uncommitted.values().next()?;
        let (point, vm, taken) = (root.point, root.vm_guid, moment(root.taken_unix_ms));
        Some(format!(
            "the coordinators know of no commit for the backup of VM {vm}, taken {taken}, so it is not a recovery point: free its space \
             for good with `outrider point delete {point}`"
        ))
    }
}
