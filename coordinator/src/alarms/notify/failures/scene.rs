//! What a leader knows of a fabric, and ways to harm it.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::alarm::Alarm;
use outrider_control::alarm_rules;
use outrider_control::clocks::ClockOffset;
use outrider_control::orphans::unfinished_writes::{BlockingWrites, UnfinishedWrite};
use outrider_control::orphans::{Checkpoint, CheckpointKind, DiskChain, SurveyLog, VmSurvey};
use outrider_control::protection::{Condition, ProtectionOverview, flaws};
use outrider_control::schedule::LeaderFacts;
use outrider_control::settings::OrphanLimits;
use outrider_proto::error_code::ErrorCode;
use outrider_proto::ids::{GroupId, PointId, VmKey};
use outrider_proto::rpc::StorageStatus;
use outrider_proto::time::{DAY_MS, HOUR_MS};
use outrider_raft::peers::{MemberFacts, PeerView};
use outrider_state::groups::change::GroupChange;
use outrider_state::groups::{BackupPolicy, Group};
use outrider_state::jobs::AttemptReport;
use outrider_state::levels::LEVEL;
use outrider_state::points::test_restores::TestRestorePolicy;
use outrider_state::testing::{World, attempt, backed_up, test_restore};
use outrider_state::{Change, Outcome};

use crate::alarms;
use crate::alarms::notify::POLL_INTERVAL;
use crate::alarms::notify::news::AlarmHistory;
use crate::config::AlertsConfig;
use crate::config::pace::NotificationTimes;

pub(super) struct Scene {
    pub(super) w: World,
    /// The VM that is harmed and judged.
    pub(super) vm: VmKey,
    /// The first recovery point of the first VM.
    pub(super) point: PointId,
    pub(super) live: LeaderFacts,
    pub(super) storage: BTreeMap<String, Option<StorageStatus>>,
    pub(super) members: [PeerView; 3],
    pub(super) host_clock_ms: i64,
    watch: SurveyLog,
    writes: BlockingWrites,
}

impl Scene {
    /// Three hosts, storage nodes and coordinators, and a VM whose daily backup has just run.
    pub(super) fn healthy() -> Self {
        let mut w = World::new();
        w.now = 100 * DAY_MS;
        let (host, folder) = Default::default();
        let proof = TestRestorePolicy {
            every_ms: 30 * DAY_MS,
            after_backup: false,
            host,
            folder,
            boot: true,
            since_ms: w.now,
        };
        let policy =
            BackupPolicy { every_ms: DAY_MS, test_restore: Some(proof), ..BackupPolicy::default() };
        let group = Group {
            patterns: vec!["vm*".into()],
            next_run_ms: Some(w.now + DAY_MS),
            ..Group::new("daily".into(), policy, w.now)
        };
        let create = GroupChange::Create {
            id: GroupId::random(),
            group: Box::new(group),
            take: false,
            keys: None,
        };
        w.apply(Change::Group(Box::new(create)));
        let (vm, point) = backed_up(&mut w, 1, "hv1");
        let attached = w.state.hosts.keys().map(|host| (host.clone(), 1)).collect();
        let storage = w.state.storage.nodes.keys().map(|node| (node.clone(), None)).collect();
        let members = [1, 2, 3].map(|id| PeerView {
            id,
            member: true,
            reachable: true,
            heard: Some(Duration::ZERO),
            facts: Some(MemberFacts {
                id,
                level: LEVEL,
                takes_part: true,
                applied: Some(10_000),
                ..MemberFacts::default()
            }),
            ..PeerView::default()
        });
        let live = LeaderFacts { attached, ..LeaderFacts::default() };
        Self {
            w,
            vm,
            point,
            live,
            storage,
            members,
            host_clock_ms: 0,
            watch: SurveyLog::default(),
            writes: BlockingWrites::default(),
        }
    }

    pub(super) fn is_protected(&self) -> bool {
        self.overview().vms[&self.vm].condition == Condition::Protected
    }

    fn overview(&self) -> ProtectionOverview {
        let outage = flaws::storage_outage(&self.w.state, |node| self.storage.contains_key(node));
        ProtectionOverview::new(&self.w.state, &outage, self.w.now)
    }

    /// The alarms in the first message to a receiver with the default settings.
    pub(super) fn sent_within_five_minutes(&mut self) -> Vec<Alarm> {
        let config = AlertsConfig::default();
        let (mut standing, pace) =
            (AlarmHistory::new(config.after), NotificationTimes::new(&config).expect("valid"));
        for passed in (0..).map(|n| POLL_INTERVAL * n).take_while(|passed| passed.as_secs() < 300) {
            standing.update(self.alarms(), passed);
            if let Some(news) = standing.news_for(&BTreeMap::new(), |_| true)
                && !pace.waits(false, self.w.now, None)
            {
                return news.began;
            }
            self.w.now += POLL_INTERVAL.as_secs() * 1000;
        }
        Vec::new()
    }

    fn alarms(&self) -> Vec<Alarm> {
        let (state, now) = (&self.w.state, self.w.now);
        let overview = self.overview();
        [
            alarms::rules::members::alarms(&self.members, 1, true, |free| free == 0),
            alarms::rules::members::key_files(&self.members, state),
            alarm_rules::fabric::alarms(state, &self.live, &self.storage, true),
            alarm_rules::of_vms(state, &overview, now),
            self.watch.alarms(
                state,
                &OrphanLimits { checkpoint_ms: DAY_MS, merge_ms: 4 * HOUR_MS },
                now,
            ),
            self.writes.alarms(),
            Vec::from_iter(ClockOffset { ms: self.host_clock_ms, error_ms: 1 }.alarm("host/hv1")),
        ]
        .concat()
    }

    pub(super) fn back_up(&mut self) -> PointId {
        let (job, epoch) = self.w.leased(&self.vm, "hv1");
        let Outcome::Committed(point) = self.w.commit(job, epoch) else { panic!("not committed") };
        self.w.finish(job, epoch, true, None);
        point
    }

    pub(super) fn fail(&mut self, error: &ErrorCode) {
        let job = self.w.backup(&self.vm).expect("created");
        attempt(&mut self.w, job, report(error), None);
    }

    pub(super) fn fail_proof(&mut self, error: &ErrorCode, data_safe: bool) {
        let job = self.w.create(&self.vm, test_restore(self.point, "hv1")).expect("created");
        attempt(&mut self.w, job, AttemptReport { data_safe, ..report(error) }, None);
    }

    /// A backup commits and cannot remove its checkpoint.
    pub(super) fn leave_checkpoint(&mut self) {
        let (job, epoch) = self.w.leased(&self.vm, "hv1");
        self.w.cleanup_task(job, epoch, "checkpoint");
        self.w.commit(job, epoch);
        self.w.finish(job, epoch, false, None);
    }

    pub(super) fn damage(&mut self, points: &[PointId]) {
        let points = points.iter().map(|point| (*point, 1)).collect();
        self.w.apply(Change::Damage { node: "s1".into(), points });
    }

    /// The host reports child files of the VM's disk, and when a checkpoint was made.
    pub(super) fn survey(&mut self, children: usize, checkpoint_ms: Option<u64>, merging: bool) {
        let checkpoint = checkpoint_ms.map(|created_ms| Checkpoint {
            id: "1".into(),
            name: String::new(),
            kind: CheckpointKind::Recovery,
            created_ms,
            ours: false,
        });
        let files = (0..=children).map(|n| format!("{n}.avhdx")).collect();
        let found = VmSurvey {
            vm: self.vm.clone(),
            name: "vm1".into(),
            checkpoints: Vec::from_iter(checkpoint),
            points: Vec::new(),
            foreign_bitmaps: Vec::new(),
            chains: vec![DiskChain { slot: "0".into(), files, broken: String::new() }],
            merging,
            unknown: None,
        };
        if let Some(vms) = self.watch.surveyed("hv1", vec![found], &self.w.state, self.w.now) {
            self.w.apply(Change::Stuck { host: "hv1".into(), vms });
        }
    }

    /// The host reports that the VM's disks are hidden.
    pub(super) fn hide_disks(&mut self) {
        let write = UnfinishedWrite {
            vm: self.vm.clone(),
            vm_name: "vm1".into(),
            files: Vec::new(),
            blocks_start: true,
            explanation: "free space on the volume".into(),
        };
        self.writes.reported("hv1", vec![write], &self.w.state);
    }

    /// What a storage node reports about itself.
    pub(super) fn node(&mut self) -> &mut StorageStatus {
        self.storage.get_mut("s1").expect("attached").get_or_insert_default()
    }

    /// What another coordinator reports about itself.
    pub(super) fn member(&mut self) -> &mut MemberFacts {
        self.members[1].facts.as_mut().expect("it answered")
    }
}

fn report(error: &ErrorCode) -> AttemptReport {
    let (error_code, message) = (error.code.to_owned(), error.meaning.to_owned());
    AttemptReport { host_clean: true, error_code, message, ..AttemptReport::default() }
}
