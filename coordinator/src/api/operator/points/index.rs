//! Selects among recovery points that are listed outside the coordinators' state, such as those of a
//! folder, with the resolver that a fabric uses.

use std::collections::{BTreeMap, BTreeSet};

use outrider_api as api;
use outrider_postgres::{FetchAnswer, LogEntry};
use outrider_proto::ids::{ChunkId, JobId, PointId, VmIncarnation, VmKey};
use outrider_proto::{model, rpc};
use outrider_state::State;
use outrider_state::facts::{BackupKind, Consistency, RunStats};
use outrider_state::points::choice::{DoubtReason, PointDoubt};
use outrider_state::points::{Point, order};
use outrider_state::workloads::Lineage;

use crate::api::operator::names;
use crate::api::operator::names::NameError;

/// Recovery points by VM and by id.
#[derive(Debug)]
pub struct PointIndex {
    /// Has nothing but the names, the order and the suspicions of the points.
    state: State,
    points: BTreeMap<PointId, rpc::Point>,
}

/// Why a request does not decide on one point.
#[derive(Debug, thiserror::Error)]
pub enum UndecidedPoint {
    /// A name or the beginning of an id fits several VMs or points. The text names them.
    #[error("{0}")]
    Ambiguous(String),
    #[error(transparent)]
    Doubtful(Box<PointDoubt>),
}

impl PointIndex {
    /// Indexes the points that have a valid id and VM.
    pub fn new(listed: impl IntoIterator<Item = rpc::Point>) -> Self {
        let mut index = Self { state: State::default(), points: BTreeMap::new() };
        let (listed, workloads) = (Vec::from_iter(listed), &mut index.state.workloads);
        // A description is never rewritten, so the latest lineage decides for all earlier points.
        let mut newest_first = Vec::from_iter(&listed);
        newest_first.sort_by_key(|it| std::cmp::Reverse((it.commit_number, it.taken_unix_ms)));
        for lineage in newest_first.iter().filter_map(|point| Lineage::from_json(&point.lineage)) {
            workloads.adopt(lineage);
        }
        for mut point in listed {
            let vm = model::vm_key("Point", point.vm.as_ref());
            let (Ok(id), Ok(mut vm)) = (point.point_id.parse(), vm) else { continue };
            let origin = point.taken_of.parse().unwrap_or_else(|_| vm.clone());
            if let Some(lineage) = workloads.lineage(&origin) {
                workloads.place(&origin, point.taken_unix_ms, &mut vm, &mut point.vm_name);
                (point.vm, point.taken_of) = (Some((&vm).into()), origin.to_string());
                point.lineage = lineage.to_json();
            }
            index.state.points.insert(id, outline(id, vm, &point));
            if !point.suspicion.is_empty() {
                index.state.offsite.suspects.insert(id, (&point).into());
            }
            index.points.entry(id).or_insert(point);
        }
        index
    }

    /// What a request means. `doubt`: why points may be missing.
    ///
    /// # Errors
    /// There is no such point, or the file is in a gap.
    pub fn choose(
        &self,
        request: &rpc::ReadAccessRequest,
        doubt: Option<&str>,
    ) -> Result<FetchAnswer, tonic::Status> {
        super::read_access::find(&self.state, request, doubt, 0)
    }

    /// The base backups of a database, and all runs of its log.
    #[must_use]
    pub fn of_database(&self, name: &str) -> Vec<rpc::Point> {
        let keys = self.state.with_logs(Vec::from_iter(names::vms_of_points(&self.state, name)));
        let points = keys.iter().flat_map(|key| self.state.points.of(key));
        points.map(|point| self.points[&point.id].clone()).collect()
    }

    /// Takes a point out of the recovery windows, except for these of its WAL files.
    pub fn mark_damaged(&mut self, id: PointId, intact_files: Vec<u8>) {
        let _ = self.state.note_intact_files(id, 0, intact_files);
    }

    /// These points with the log of their base backups, and without superseded runs of WAL files.
    #[must_use]
    pub fn with_logs(&self, points: &[rpc::Point]) -> Vec<rpc::Point> {
        let ids = Vec::from_iter(points.iter().flat_map(|it| it.point_id.parse::<PointId>()));
        let mut all = BTreeSet::from_iter(self.state.log_of(&ids).into_iter().chain(ids));
        for (old, new) in self.state.superseded_runs(0) {
            if all.contains(&new) {
                all.remove(&old);
            }
        }
        let sorted = order::sorted(all.iter().filter_map(|id| self.state.points.get(id)));
        sorted.into_iter().map(|point| self.points[&point.id].clone()).collect()
    }

    /// The points in the order of their commits. If `vm` is not empty, those of all VMs that it may
    /// refer to.
    #[must_use]
    pub fn list(&self, vm: &str) -> Vec<rpc::Point> {
        let vms = names::vms_of_points(&self.state, vm);
        let wanted = self.state.points.values().filter(|p| vm.is_empty() || vms.contains(&p.vm));
        order::sorted(wanted).into_iter().map(|point| self.points[&point.id].clone()).collect()
    }

    /// A point by the beginning of its id, or the latest one of a VM if `id` is empty.
    ///
    /// # Errors
    /// [`UndecidedPoint`].
    pub fn find(&self, id: &str, vm: &str) -> Result<Option<&rpc::Point>, UndecidedPoint> {
        let found = match id {
            "" => names::point(&self.state, id, vm).and_then(|point| self.unless_changed(point)),
            // A folder holds few points, so any unique beginning will do.
            id => names::begun_with("recovery point", id, 1, self.points.keys().copied())
                .map(|id| id.filter(|id| names::point(&self.state, &id.to_string(), vm).is_ok())),
        };
        match found {
            Ok(id) => Ok(id.and_then(|id| self.points.get(&id))),
            Err(error @ (NameError::Ambiguous { .. } | NameError::AmbiguousCase(_))) => {
                Err(UndecidedPoint::Ambiguous(error.to_string()))
            }
            Err(NameError::DoubtfulPoint(doubt)) => Err(UndecidedPoint::Doubtful(doubt)),
            Err(_) => Ok(None),
        }
    }

    /// Outside the state, only the points themselves tell of an unusual change.
    fn unless_changed(&self, point: &Point) -> Result<Option<PointId>, NameError> {
        let is_clean = |point: &Point| {
            let listed = &self.points[&point.id];
            listed.change_warning.is_empty() && listed.suspicion.is_empty()
        };
        if is_clean(point) {
            return Ok(Some(point.id));
        }

        let earlier = self.state.history(&point.vm).into_iter().rfind(|other| is_clean(other));
        Err(PointDoubt::new(DoubtReason::UnusualChange, point, earlier).into())
    }
}

/// The newest sound point among those of one VM, as a coordinator lists them.
#[must_use]
pub fn latest_point(history: &[api::RecoveryPoint]) -> Option<&api::RecoveryPoint> {
    order::preferred(history, |point| {
        (u64::from(!point.damage.is_empty()), (!point.suspicion.is_empty()).then_some(()))
    })
}

/// A point with the fields that select it.
fn outline(id: PointId, vm: VmKey, point: &rpc::Point) -> Point {
    Point {
        id,
        vm,
        vm_name: point.vm_name.clone(),
        taken_ms: point.taken_unix_ms,
        committed_ms: point.committed_unix_ms,
        number: point.commit_number,
        job: JobId::from_bytes([0; 16]),
        incarnation: VmIncarnation(0),
        manifest: ChunkId::HOLE,
        consistency: Consistency::Crash,
        kind: BackupKind::Full,
        stats: RunStats::default(),
        reasons: [].into(),
        checkpoint: point.checkpoint_id.clone(),
        tracking_unproven: false,
        disks: point.disks.iter().cloned().map(outrider_control::wire::to_disk).collect(),
        hosts: [].into(),
        parent: None,
        log: LogEntry::from_json(&point.log).map(Into::into),
        taken_of: None,
        way_back: None,
        domain: None,
        omitted: point.omitted_disks(),
        content: point.content(),
        excluded_disks: Vec::new(),
        ancestry: None,
        group: None,
    }
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::key;

    use super::*;

    fn point(vm: u8, name: &str, commit_number: u64, taken_unix_ms: u64) -> rpc::Point {
        rpc::Point {
            point_id: PointId::random().to_string(),
            vm: Some((&key(vm)).into()),
            vm_name: name.into(),
            commit_number,
            taken_unix_ms,
            ..rpc::Point::default()
        }
    }

    #[test]
    fn the_latest_point_is_the_last_commit_whatever_the_clock_and_the_name_were() {
        let points = [point(1, "web", 1, 10), point(1, "web", 2, 9_000), point(1, "www", 3, 30)];
        let index = PointIndex::new(points.iter().rev().cloned());
        for vm in ["web", "www", &key(1).to_string(), &key(1).guid.to_string().to_uppercase()] {
            assert_eq!(index.find("", vm).expect("one VM"), Some(&points[2]), "{vm}");
            assert_eq!(index.list(vm), points);
        }
        assert_eq!(index.find(&points[1].point_id[..7], "").expect("one"), Some(&points[1]));
        assert_eq!(index.find("", "db").expect("none"), None);
    }

    #[test]
    fn a_name_of_two_vms_is_refused_with_both_ids() {
        let index = PointIndex::new([point(1, "web", 1, 1_000), point(2, "web", 2, 2_000)]);
        let refused = index.find("", "web").expect_err("two VMs").to_string();
        for part in [&key(1).to_string(), &key(2).to_string(), "1970-01-01T00:00:02Z"] {
            assert!(refused.contains(part), "{refused}");
        }
        assert_eq!(index.list("web").len(), 2);
    }

    #[test]
    fn restores_and_lists_pass_over_a_point_that_a_comparison_has_marked() {
        use outrider_state::Outcome;
        use outrider_state::points::comparisons::{Mismatch, MismatchFinding};
        use outrider_state::testing::World;

        let mut w = World::new();
        let vm = w.vm(1, "hv1");
        let [sound, marked] = [(); 2].map(|()| {
            let (job, epoch) = w.leased(&vm, "hv1");
            let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("it commits") };
            w.finish(job, epoch, true, None);
            point
        });
        let mismatch = Mismatch { slot: "d".into(), offset: 7, matched_ms: 0 };
        let finding = MismatchFinding { mismatch, point: PointId::random(), taken_ms: 0 };
        // Once all are marked, the last one is the best there is.
        for (mark, expected) in [(marked, sound), (sound, marked)] {
            w.state.comparisons.marked.insert(mark, finding.clone());
            let (state, name) = (&w.state, vm.to_string());
            let named = names::point(state, "", &name).map(|point| point.id).ok();
            assert_eq!(named, (mark == marked).then_some(sound), "a suspect one needs its id");
            assert_eq!(state.latest_before(&vm, u64::MAX - 1).map(|p| p.id), Some(expected));
            let listed = super::super::list::all_points(state, &name, false).expect("a VM");
            assert_eq!(latest_point(&listed).expect("a point").point_id, expected.to_string());
        }
    }

    #[test]
    fn a_damaged_point_is_the_latest_only_if_all_are_damaged() {
        let damaged = rpc::Point { damage: "lost".into(), ..point(1, "web", 2, 2) };
        let history: Vec<api::RecoveryPoint> = api::list(&[point(1, "web", 1, 1), damaged]);
        assert_eq!(latest_point(&history), Some(&history[0]));
        assert_eq!(latest_point(&history[1..]), Some(&history[1]));
    }
}
