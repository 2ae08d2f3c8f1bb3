//! Replays random histories, and compares their runs and days with a diary that was written at the
//! time. The diary knows only what the test did, and reads no membership or result from the state.

use std::collections::{BTreeMap, BTreeSet};

use outrider_api::RunResult;
use outrider_proto::ids::{GroupId, JobId, VmKey};
use outrider_proto::time::{DAY_MS, HOUR};
use outrider_state::facts::BackupKind;
use outrider_state::groups::change::{GroupChange, GroupEdit};
use outrider_state::groups::runs::OmissionReason;
use outrider_state::groups::{BackupPolicy, Group};
use outrider_state::pruning::outdated;
use outrider_state::testing::sighting;
use outrider_state::{Change, Outcome, State};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::results::{RunTally, of_day};
use super::{all, request_reason};
use crate::testing::{TestLeader, backup};

const DAYS: usize = 25;

/// What became of a member in one run.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fate {
    BackedUp,
    Failed,
    Cancelled,
    LeftOut(OmissionReason),
}

#[derive(Debug)]
struct DiaryEntry {
    day: u64,
    group: GroupId,
    group_name: String,
    /// By the names that they had.
    fates: BTreeMap<String, Fate>,
}

#[derive(Debug, Default)]
struct Member {
    name: String,
    group: Option<GroupId>,
    is_paused: bool,
    is_gone: bool,
    other_job: Option<JobId>,
}

struct History {
    leader: TestLeader,
    rng: StdRng,
    groups: Vec<(GroupId, String)>,
    members: BTreeMap<VmKey, Member>,
    /// For names that were not used yet.
    serial: u8,
    diary: Vec<DiaryEntry>,
}

impl History {
    fn new(seed: u64, vms: usize) -> Self {
        let mut history = Self {
            leader: TestLeader::with_storage(),
            rng: StdRng::seed_from_u64(seed),
            groups: Vec::new(),
            members: BTreeMap::new(),
            serial: 0,
            diary: Vec::new(),
        };
        history.add_group();
        history.add_group();
        for _ in 0..vms {
            history.add_vm();
        }
        history
    }

    fn state(&self) -> &State {
        &self.leader.w.state
    }

    fn apply(&mut self, change: Change) {
        let outcome = self.leader.w.apply(change.clone());
        assert!(!matches!(outcome, Outcome::Refused(_)), "{change:?}: {outcome:?}");
    }

    fn new_name(&mut self, prefix: &str) -> String {
        self.serial += 1;
        format!("{prefix}{}", self.serial)
    }

    fn edit_group(&mut self, id: GroupId, edit: GroupEdit) {
        self.apply(Change::Group(Box::new(GroupChange::Edit { id, edit: Box::new(edit) })));
    }

    fn add_group(&mut self) {
        let name = self.new_name("group");
        let now = self.leader.w.now;
        let policy = BackupPolicy { every_ms: DAY_MS, ..BackupPolicy::default() };
        let group = Group { next_run_ms: Some(now), ..Group::new(name.clone(), policy, now) };
        self.groups.push((self.leader.w.group(group), name));
    }

    fn add_vm(&mut self) {
        let name = self.new_name("vm");
        let key = self.leader.w.vm(self.serial, "hv1");
        self.members.insert(key.clone(), Member { name, ..Member::default() });
        self.move_vm(&key);
    }

    fn member(&mut self, key: &VmKey) -> &mut Member {
        self.members.get_mut(key).expect("a member")
    }

    fn move_vm(&mut self, key: &VmKey) {
        let (id, _) = self.groups[self.rng.random_range(0..self.groups.len())];
        let add = [key.clone()].into();
        self.edit_group(id, GroupEdit { add, take: true, ..GroupEdit::default() });
        self.member(key).group = Some(id);
    }

    fn pause(&mut self, key: &VmKey, is_paused: bool) {
        self.apply(Change::PauseVm { vm: key.clone(), by: is_paused.then(|| "ann".to_owned()) });
        self.member(key).is_paused = is_paused;
    }

    fn change_something(&mut self) {
        let place = self.rng.random_range(0..self.members.len());
        let key = self.members.keys().nth(place).expect("a member").clone();
        if let Some(job) = self.member(&key).other_job.take() {
            return self.apply(Change::Cancel { job, by: "ann".to_owned() });
        }
        if self.member(&key).is_gone {
            self.apply(Change::ForgetVm { vm: key.clone() });
            self.members.remove(&key);
            return self.add_vm();
        }

        match self.rng.random_range(0..12) {
            0 => {
                self.apply(Change::VmGone { vm: key.clone() });
                self.member(&key).is_gone = true;
            }
            1 => self.member(&key).other_job = self.leader.w.backup(&key).ok(),
            2 => {
                let name = self.new_name("renamed");
                self.apply(Change::VmSeen(Box::new(sighting(&key, &name))));
                self.member(&key).name = name;
            }
            3 => {
                self.groups[0].1 = self.new_name("renamed");
                let (id, name) = self.groups[0].clone();
                self.edit_group(id, GroupEdit { name: Some(name), ..GroupEdit::default() });
            }
            4 => {
                let (id, _) = self.groups.remove(0);
                self.apply(Change::Group(Box::new(GroupChange::Delete { id })));
                self.add_group();
            }
            5 | 6 => self.pause(&key, true),
            7 | 8 => self.pause(&key, false),
            _ => self.move_vm(&key),
        }
    }

    fn pass_night(&mut self) {
        self.leader.pass(24 * HOUR);
        let day = self.leader.w.now / DAY_MS;
        self.leader.dispatch();

        for (group, group_name) in self.groups.clone() {
            let members = self.members.iter().filter(|(_, member)| member.group == Some(group));
            let keys = Vec::from_iter(members.map(|(key, _)| key.clone()));
            let mut fates = BTreeMap::new();
            for key in keys {
                fates.insert(self.member(&key).name.clone(), self.settle(&key, group));
            }
            if !fates.is_empty() {
                self.diary.push(DiaryEntry { day, group, group_name, fates });
            }
        }
    }

    /// Ends the VM's backup of this night, if it should have one.
    fn settle(&mut self, key: &VmKey, group: GroupId) -> Fate {
        match *self.member(key) {
            Member { is_paused: true, is_gone, other_job, .. } => {
                // A backup by hand makes up for no earlier run.
                if !is_gone && other_job.is_none() {
                    self.back_up_by_hand(key, group);
                }
                return Fate::LeftOut(OmissionReason::Paused);
            }
            Member { is_gone: true, .. } => return Fate::LeftOut(OmissionReason::NoHost),
            Member { other_job: Some(_), .. } => return Fate::LeftOut(OmissionReason::Busy),
            _ => {}
        }

        match self.rng.random_range(0..20) {
            0 => {
                let job = self.state().jobs.active(key).expect("a job of the run").id;
                self.apply(Change::Cancel { job, by: "ann".to_owned() });
                Fate::Cancelled
            }
            1 => {
                self.work_on(key, false);
                Fate::Failed
            }
            2 => {
                self.work_on(key, false);
                self.back_up_by_hand(key, group);
                Fate::BackedUp
            }
            _ => {
                self.work_on(key, true);
                Fate::BackedUp
            }
        }
    }

    fn back_up_by_hand(&mut self, key: &VmKey, group: GroupId) {
        let why = request_reason("ann", false);
        let job = backup(key.clone(), Some(group), BackupKind::Incremental, &why);
        self.apply(Change::CreateJob(Box::new(job)));
        self.work_on(key, true);
    }

    fn work_on(&mut self, key: &VmKey, succeeds: bool) {
        let world = &mut self.leader.w;
        let job = world.state.jobs.active(key).expect("a job").id;
        let Outcome::Leased(epoch) = world.lease(job, "hv1") else { panic!("not leased") };
        if succeeds {
            world.commit(job, epoch);
        }
        world.finish(job, epoch, true, None);
    }

    fn prune(&mut self, before_ms: u64) {
        loop {
            let batch = outdated(self.state(), before_ms);
            if batch.jobs.is_empty() && batch.runs.is_empty() {
                return;
            }
            self.apply(Change::Prune(Box::new(batch)));
        }
    }

    /// Returns the results of the days.
    fn compare(&self, first_day: u64) -> Vec<RunResult> {
        let state = self.state();
        let diary = Vec::from_iter(self.diary.iter().filter(|entry| entry.day >= first_day));
        assert_eq!(all(state).len(), diary.len());

        let mut results = Vec::new();
        for day in BTreeSet::from_iter(diary.iter().map(|entry| entry.day)) {
            let mut runs = all(state);
            runs.retain(|run| run.started_ms / DAY_MS == day);
            let entries = Vec::from_iter(diary.iter().filter(|entry| entry.day == day));

            for entry in &entries {
                let run = runs.iter().find(|run| run.group == entry.group).expect("a run");
                let mut told = BTreeMap::new();
                for (_, omission) in run.omissions(state) {
                    told.insert(omission.vm_name.clone(), Fate::LeftOut(omission.reason));
                }
                assert_eq!(run.left_out(), told.len() as u64);
                for job in run.backups.iter().map(super::RunBackup::latest) {
                    let fate = match super::results::of_job(state, job) {
                        RunResult::Succeeded => Fate::BackedUp,
                        RunResult::Failed => Fate::Failed,
                        RunResult::Cancelled => Fate::Cancelled,
                        other => panic!("{other:?}: {job:?}"),
                    };
                    told.insert(job.vm_name.clone(), fate);
                }

                assert_eq!(told, entry.fates, "day {day}");
                assert_eq!(run.record.expect("recorded").1.group_name, entry.group_name);
                assert_eq!(RunTally::of(state, run).result(), worst(entry.fates.values()));
            }

            let expected = worst(entries.iter().flat_map(|entry| entry.fates.values()));
            assert_eq!(of_day(state, String::new(), &runs, false).result, Some(expected));
            results.push(expected);
        }
        results
    }
}

fn worst<'f>(fates: impl Iterator<Item = &'f Fate>) -> RunResult {
    let mishaps = Vec::from_iter(fates.filter(|fate| **fate != Fate::BackedUp));
    if mishaps.is_empty() {
        RunResult::Succeeded
    } else if mishaps.contains(&&Fate::Failed) {
        RunResult::Failed
    } else if mishaps.contains(&&Fate::Cancelled) {
        RunResult::Cancelled
    } else {
        RunResult::Warnings
    }
}

#[test]
fn runs_and_days_are_told_as_they_were_whatever_happens_later() {
    let mut seen_results = BTreeSet::new();
    for seed in 0..20 {
        println!("seed {seed}");
        let mut history = History::new(seed, 4);
        for _ in 0..DAYS {
            history.change_something();
            history.change_something();
            history.pass_night();
        }
        seen_results.extend(history.compare(0));

        let first_day = history.leader.w.now / DAY_MS - 10;
        history.prune(first_day * DAY_MS);
        let stored = serde_json::to_vec(history.state()).expect("JSON");
        history.leader.w.state = serde_json::from_slice(&stored).expect("reads back");
        history.compare(first_day);
    }
    assert_eq!(seen_results.len(), 4, "{seen_results:?}");
}

#[test]
fn members_that_stay_paused_are_stored_once_and_pruned_with_their_runs() {
    let mut history = History::new(0, 100);
    for key in Vec::from_iter(history.members.keys().cloned()) {
        history.pause(&key, true);
    }
    let mut size_after = |nights: usize| {
        for _ in 0..nights {
            history.leader.pass(24 * HOUR);
            history.leader.dispatch();
        }
        serde_json::to_vec(&history.state().runs).expect("JSON").len()
    };

    let first_size = size_after(1);
    let size_per_run = (size_after(50) - first_size) / 100;
    assert!(size_per_run < 300, "{size_per_run} bytes");
    assert_eq!(all(history.state()).iter().map(super::Run::left_out).sum::<u64>(), 51 * 100);

    history.prune(history.leader.w.now + 1);
    assert!(serde_json::to_vec(&history.state().runs).expect("JSON").len() < 100);
}

#[test]
fn backups_go_on_while_a_member_cannot_record_runs_and_their_day_is_not_green() {
    let mut history = History::new(0, 1);
    history.leader.w.state.members.level = outrider_state::levels::FLOOR;
    history.leader.dispatch();
    let key = history.members.keys().next().expect("a member").clone();
    history.work_on(&key, true);

    let state = history.state();
    assert!(state.runs.is_empty());
    let day = of_day(state, String::new(), &all(state), false);
    assert_eq!((day.result, day.counts.succeeded), (Some(RunResult::Unknown), 1));
    assert_eq!(of_day(state, String::new(), &[], false).result, None);
    assert_eq!(of_day(state, String::new(), &[], true).result, Some(RunResult::Unknown));
}
