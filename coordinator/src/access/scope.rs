//! Limits users to the VMs of some protection groups. They see and change only what belongs to
//! these VMs.

use std::collections::BTreeSet;

use outrider_proto::ids::{GroupId, PointId, VmKey};
use outrider_state::groups::change::{GroupChange, GroupEdit};
use outrider_state::jobs::{RestoreKind, Work};
use outrider_state::retention::RetentionChange;
use outrider_state::scans::ScanChange;
use outrider_state::{Change, State};

/// The groups to which a caller is scoped. Empty: there is no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope(pub BTreeSet<GroupId>);

impl Scope {
    pub fn is_confined(&self) -> bool {
        !self.0.is_empty()
    }

    /// The part of the state that the caller may see.
    pub fn visible(&self, state: State) -> State {
        if self.is_confined() { state.excerpt(&self.0) } else { state }
    }

    /// Whether the caller may see the VMs of a group. `None`: those without a group.
    pub fn shows(&self, group: Option<GroupId>) -> bool {
        !self.is_confined() || group.is_some_and(|group| self.0.contains(&group))
    }

    fn holds(&self, state: &State, vm: &VmKey) -> bool {
        state.group_of(vm).is_some_and(|(group, _)| self.0.contains(&group))
    }

    /// Whether the caller may read a recovery point.
    fn covers_point(&self, state: &State, point: &PointId) -> bool {
        let vm = state.points.get(point).map(|point| &point.vm);
        self.0.is_empty() || vm.is_some_and(|vm| self.holds(state, vm))
    }

    /// Whether the caller may make a change. What is not known to concern these VMs only is refused.
    pub fn covers(&self, state: &State, change: &Change) -> bool {
        if self.0.is_empty() {
            return true;
        }
        match change {
            Change::Many(all) => all.iter().all(|change| self.covers(state, change)),
            Change::Audited(act) => {
                act.change.as_deref().is_none_or(|change| self.covers(state, change))
            }
            Change::CreateJob(new) => match &new.work {
                Work::Backup { .. } | Work::Cleanup { .. } | Work::WayBack(_) => {
                    self.holds(state, &new.vm)
                }
                Work::Standby(_) => false,
                Work::Restore(restore) => {
                    // The host's refusal to overwrite another VM would reveal its id.
                    let mut replaced = state.vms.iter().filter(|(key, vm)| {
                        let is_there =
                            vm.gone_since_ms.is_none() && vm.host.as_ref() == Some(&restore.host);
                        key.guid.to_string() == restore.options.replace
                            || restore.options.overwrite && is_there && vm.name == restore.name
                    });
                    let attach_to = match &restore.kind {
                        RestoreKind::Disk(disk) => disk.attach_to.as_ref(),
                        _ => None,
                    };
                    self.covers_point(state, &restore.point)
                        && attach_to.is_none_or(|vm| self.holds(state, vm))
                        && replaced.all(|(vm, _)| self.holds(state, vm))
                }
            },
            Change::PauseVm { vm, .. } => self.holds(state, vm),
            Change::Cancel { job, .. } => {
                state.jobs.get(*job).is_some_and(|job| self.holds(state, &job.vm))
            }
            Change::Scans(change) => {
                let holds = |vm| self.holds(state, state.listed_instance(vm));
                match &**change {
                    ScanChange::Start(new) => new.vms.iter().all(|(vm, _)| holds(vm)),
                    ScanChange::Cancel { scan, .. } => {
                        state.scans.get(*scan).is_some_and(|scan| scan.workloads().all(holds))
                    }
                    _ => false,
                }
            }
            Change::Retention(change) => {
                matches!(&**change, RetentionChange::Read { point, .. } if self.covers_point(state, point))
            }
            Change::Group(change) => match &**change {
                GroupChange::Edit { id, edit } => {
                    let pause = GroupEdit { pause: edit.pause.clone(), ..GroupEdit::default() };
                    self.0.contains(id) && **edit == pause
                }
                GroupChange::Create { .. } | GroupChange::Delete { .. } => false,
            },
            // Their own login. Only administrators manage others, and those are never scoped.
            Change::Users(_) => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use outrider_control::protection::ProtectionOverview;
    use outrider_proto::ids::{JobId, TargetId};
    use outrider_state::facts::BackupKind;
    use outrider_state::groups::change::PauseChange;
    use outrider_state::jobs::NewJob;
    use outrider_state::offsite::OffsiteCopy;
    use outrider_state::testing::{World, backed_up};

    use super::*;

    #[test]
    fn an_excerpt_judges_its_vms_like_the_whole_and_has_no_trace_of_others() {
        let mut w = World::new();
        let ((own, _), (other, _)) = (backed_up(&mut w, 1, "hv1"), backed_up(&mut w, 2, "hv1"));
        let mine = w.group_with("mine", &own);
        w.group_with("theirs", &other);
        for vm in [&own, &other] {
            w.place(vm, "hv2");
            let (failed, epoch) = w.leased(vm, "hv2");
            w.finish(failed, epoch, true, None);
            let (running, epoch) = w.leased(vm, "hv2");
            w.cleanup_task(running, epoch, "checkpoint");
        }
        let copies = w.state.points.values();
        let copies =
            copies.map(|p| (p.id, OffsiteCopy::new(p.vm.clone(), p.manifest, 0))).collect();
        let target = w.state.offsite.targets.entry(TargetId::random()).or_default();
        target.repositories.entry(String::new()).or_default().copies = copies;
        let excerpt = w.state.excerpt(&[mine].into());
        let judged = |state| ProtectionOverview::of(state, w.now).vms.remove(&own);
        assert_eq!(judged(&excerpt), judged(&w.state));
        let jobs = (excerpt.jobs.iter().count(), excerpt.jobs.unfinished().count());
        assert_eq!((jobs, excerpt.points.len(), excerpt.moves.latest().count()), ((3, 1), 1, 1));
        let text = serde_json::to_string(&excerpt).expect("JSON");
        for trace in ["vm2", "theirs", &other.guid.to_string()] {
            assert!(!text.contains(trace), "{trace}: {text}");
        }
    }

    #[test]
    fn changes_reach_the_vms_of_the_groups_and_nothing_else() {
        let mut world = World::new();
        let (own, other) = (world.vm(1, "hv1"), world.vm(2, "hv1"));
        let mine = world.group_with("mine", &own);
        let theirs = world.group_with("theirs", &other);
        let backup = |vm: &VmKey| {
            let why = String::new();
            let point = PointId::random();
            let work = Work::Backup { kind: BackupKind::Full, why, point };
            Change::CreateJob(Box::new(NewJob {
                id: JobId::random(),
                work,
                vm: vm.clone(),
                group: None,
                traceparent: String::new(),
                scheduled: false,
            }))
        };
        let edit =
            |id, edit| Change::Group(Box::new(GroupChange::Edit { id, edit: Box::new(edit) }));
        let pause = || GroupEdit {
            pause: Some(PauseChange::End { next_run_ms: None }),
            ..GroupEdit::default()
        };
        let scope = Scope(BTreeSet::from([mine]));
        let covers = |change: &Change| scope.covers(&world.state, change);
        for good in [backup(&own), edit(mine, pause())] {
            assert!(covers(&good), "{good:?}");
        }
        for bad in [
            backup(&other),
            edit(theirs, pause()),
            edit(mine, GroupEdit { take: true, ..pause() }),
            Change::Group(Box::new(GroupChange::Delete { id: mine })),
            Change::Many(vec![backup(&own), backup(&other)]),
            Change::ForgetVm { vm: own.clone() },
            Change::Cancel { job: JobId::random(), by: String::new() },
        ] {
            assert!(!covers(&bad), "{bad:?}");
            assert!(Scope::default().covers(&world.state, &bad));
        }
        assert!(!scope.covers_point(&world.state, &PointId::random()), "an unknown point");
    }

    #[test]
    fn the_points_of_the_groups_can_be_read() {
        let mut world = World::new();
        let (own, own_point) = backed_up(&mut world, 1, "hv1");
        let (_, other_point) = backed_up(&mut world, 2, "hv1");
        let scope = Scope(BTreeSet::from([world.group_with("mine", &own)]));
        let read =
            |point| Change::Retention(Box::new(RetentionChange::Read { point, until_ms: 1 }));
        assert!(scope.covers(&world.state, &read(own_point)));
        assert!(!scope.covers(&world.state, &read(other_point)));
    }
}
