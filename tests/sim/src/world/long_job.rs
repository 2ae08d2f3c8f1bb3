//! Jobs of three days. No clock skips here: every timer of the product sees all of that time.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use outrider_api as api;
use outrider_client::JobProgress;
use outrider_proto::ids::{ChunkId, VmGuid};
use outrider_proto::page::FANOUT;
use outrider_proto::ticket;
use outrider_proto::time::HOUR;
use outrider_settings::group::GroupSettings;
use outrider_settings::schedule::ScheduleChanges;
use tokio::time::{Instant, sleep};

use super::World;
use super::clocks::millis;
use super::vms::{HOSTS, LARGE_BLOCKS, LONG_RESTORE_RATE};
use crate::runtime;
use crate::storage::backup::{CHUNKS_PER_LEAF, INCOMPRESSIBLE};
use crate::story::{Command, Shape};

const SHAPE: &str = r#"{"seed": 1, "coordinators": 1, "nodes": 1, "replicas": 1, "min_durable": 1,
    "pgs": 1, "vms": 1, "clustered": true, "delete_delay_minutes": 0}"#;
const VM: &str = "large";
const GROUP: &str = "nightly";
/// Garbage collection waits for the attempts that it finds running, so it sweeps at these times.
const MIGRATION_HOUR: u64 = 26;
const RETURN_HOUR: u64 = 2 * MIGRATION_HOUR;
const OUTAGE_HOUR: u64 = 48;
const RESTART_HOUR: u64 = 62;
const LAST_HOUR: u64 = 100;
/// Longer than a read, so that a request meets the outage.
const OUTAGE_TIME: Duration = Duration::from_secs(90 * 60);
/// A read takes about an hour here, and an attempt needs several to know its rate.
const WARM_UP_TIME: Duration = Duration::from_secs(7 * 3600);
/// At the rate of the restore, even its manifest takes long.
const MANIFEST_TIME: Duration = HOUR;
/// An idle fabric sleeps so long at once.
const IDLE_STEP: Duration = Duration::from_secs(300);

/// What `outrider job show` has shown at one time.
#[derive(Debug)]
struct ProgressSample {
    at_ms: u64,
    attempt_age_ms: u64,
    progress: JobProgress,
}

#[test]
fn a_backup_and_a_restore_of_three_days_complete_and_tell_how_long_they_will_take() {
    run(|| async {
        let world = World::start(Shape { long_jobs: true, ..shape() }).await;
        let place = world.protect_large_vm().await;

        world.outgrow_backup_window().await;
        let backup = Box::pin(world.back_up_for_days(place)).await;
        Box::pin(world.restore_for_days(place, &backup)).await;

        world.consult_oracle();
        assert_eq!(world.recorder.report(BTreeSet::new()).failure, None);
    });
}

/// With the default leases, and at each second between two heartbeats.
#[test]
fn a_short_outage_of_the_leader_ends_no_attempt() {
    run(|| async {
        let world = World::start(shape()).await;
        world.protect_large_vm().await;
        sleep(Duration::from_secs(100)).await;

        for seconds in 15..25 {
            world.restart_leader().await;
            sleep(Duration::from_secs(seconds)).await;
        }

        let job = world.first_job(api::JobType::Backup).await;
        assert_eq!(attempt_ends(&job), [""]);
    });
}

fn run<F: Future<Output = ()>>(story: impl FnOnce() -> F + Send) {
    if let Err(failure) = runtime::run(1, story) {
        panic!("{failure}");
    }
}

fn shape() -> Shape {
    serde_json::from_str(SHAPE).expect("a shape")
}

impl World {
    /// Returns its place. Its first backup begins within a minute.
    async fn protect_large_vm(&self) -> usize {
        self.stop_agent(HOSTS[2]);
        let place = self.vms.add(VM.to_owned(), VmGuid::random(), large_disk());
        self.vms.place(place, Some(HOSTS[0]));

        let schedule = ScheduleChanges {
            rules: Some(vec!["daily at 00:01".to_owned()]),
            hours: Some(vec!["00:00-06:00".to_owned()]),
            stop_at_end: Some(true),
            zone: Some("UTC".to_owned()),
            ..Default::default()
        };
        let name_patterns = Some(vec![VM.to_owned()]);
        let changes = GroupSettings { name_patterns, schedule, ..Default::default() };
        self.create_or_edit_group(GROUP.to_owned(), changes).await.expect("a group");
        place
    }

    /// The backup stops with its window, and the operator follows the advice of the alarm.
    async fn outgrow_backup_window(&self) {
        pass(HOUR * 7).await;
        let alarms = self.status().await.expect("a status").alarms;
        let advice = format!("`outrider group edit {GROUP} --stop-at-end=false`");
        assert!(alarms.iter().any(|alarm| alarm.contains(&advice)), "{alarms:#?}");

        let schedule = ScheduleChanges { stop_at_end: Some(false), ..Default::default() };
        let changes = GroupSettings { schedule, ..Default::default() };
        self.create_or_edit_group(GROUP.to_owned(), changes).await.expect("edited");
    }

    async fn back_up_for_days(self: &Rc<Self>, place: usize) -> api::Job {
        let mut samples = Vec::new();
        let mut has_collected = false;
        for hour in 1..=LAST_HOUR {
            let Some(sample) = self.sample_after_an_hour(api::JobType::Backup).await else { break };

            // That run has marked while a day of this backup was stored, and in no recovery point.
            let gc = self.gc_status(false).await.expect("a status");
            let is_recent = sample.at_ms.saturating_sub(gc.last_unix_ms) < millis(HOUR * 2);
            has_collected |= hour == RETURN_HOUR + 1 && is_recent && gc.freed_bytes > 0;
            samples.push(sample);

            match hour {
                MIGRATION_HOUR => self.vms.place(place, Some(HOSTS[1])),
                RETURN_HOUR => self.vms.place(place, Some(HOSTS[0])),
                _ => self.disturb(hour).await,
            }
        }

        let job = self.first_job(api::JobType::Backup).await;
        assert_eq!(
            attempt_ends(&job),
            ["lost: its backup window closed", "moved", "moved", "done"]
        );
        check_result(&job, &job.attempts[1..]);
        check_progress(&samples, job.ended_unix_ms, Duration::ZERO);
        assert!(has_collected, "no garbage was collected beside the unfinished backup");
        job
    }

    async fn restore_for_days(self: &Rc<Self>, place: usize, backup: &api::Job) {
        self.pause_group(GROUP.to_owned(), true).await.expect("paused");
        self.vms.instances.lock()[place].disk.fill(1);
        let point = backup.point_id.parse().expect("a point");
        self.operate_on_point(point, Command::Restore { point: 0 }).await.expect("accepted");
        pass(MANIFEST_TIME).await;

        let mut samples = Vec::new();
        for hour in 1..=LAST_HOUR {
            let Some(sample) = self.sample_after_an_hour(api::JobType::Restore).await else {
                break;
            };
            samples.push(sample);
            self.disturb(hour).await;
        }

        let job = self.first_job(api::JobType::Restore).await;
        assert_eq!(attempt_ends(&job), ["done"]);
        assert_eq!(Some(self.vms.get(place).disk), self.claims.disk_of(point));
        check_result(&job, &job.attempts);
        check_progress(&samples, job.ended_unix_ms, MANIFEST_TIME + count_time());
    }

    /// `None` if the job has ended.
    async fn sample_after_an_hour(&self, job_type: api::JobType) -> Option<ProgressSample> {
        pass(HOUR).await;
        let job = self.first_job(job_type).await;
        if job.has_ended() {
            return None;
        }

        let at_ms = self.clocks.true_ms();
        let attempt_age_ms = at_ms - job.attempts.last().expect("it has begun").started_unix_ms;
        let progress = JobProgress::of(&job, at_ms).expect("it shows its progress");
        Some(ProgressSample { at_ms, attempt_age_ms, progress })
    }

    async fn disturb(self: &Rc<Self>, hour: u64) {
        match hour {
            OUTAGE_HOUR => {
                self.storage.crash("s1").await;
                pass(OUTAGE_TIME).await;
                self.storage.start("s1").await;
            }
            RESTART_HOUR => self.restart_leader().await,
            _ if hour % 12 == 1 && hour < OUTAGE_HOUR => self.make_garbage().await,
            _ => {}
        }
    }

    async fn restart_leader(self: &Rc<Self>) {
        self.coordinators.stop(1);
        sleep(Duration::from_secs(5)).await;
        self.start_coordinator(1);
    }

    /// Makes two recovery points of the small VM, and deletes the first.
    async fn make_garbage(self: &Rc<Self>) {
        for _ in 0..2 {
            self.operate(Command::Backup { vm: 0 }).await;
            sleep(Duration::from_secs(1)).await;
        }
        self.operate(Command::Delete { point: 1, last: false }).await;
    }

    async fn first_job(&self, job_type: api::JobType) -> api::Job {
        let query = api::JobQuery { vm: VM.to_owned(), ..Default::default() };
        let reply = self.ask(async move |it| it.list_jobs(query)).await.expect("a list");
        let jobs = reply.jobs.into_iter().filter(|job| job.job_type == job_type);
        jobs.min_by_key(|job| job.created_unix_ms).expect("a job")
    }
}

/// As on a real disk, its chunks take far longer to restore than its pages.
fn large_disk() -> Vec<u64> {
    INCOMPRESSIBLE.take(LARGE_BLOCKS).collect()
}

/// How long the leaf pages from which a restore counts its data take up its bandwidth limit. That is 3% of
/// the restore here, because each page lists only two chunks among its holes.
fn count_time() -> Duration {
    let page_bytes = LARGE_BLOCKS / CHUNKS_PER_LEAF * FANOUT * size_of::<ChunkId>();
    Duration::from_secs(page_bytes as u64 / LONG_RESTORE_RATE)
}

async fn pass(time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        runtime::oversleep(IDLE_STEP).await;
        sleep(Duration::from_millis(1)).await;
    }
}

fn attempt_ends(job: &api::Job) -> Vec<&str> {
    job.attempts.iter().map(|attempt| attempt.end.as_str()).collect()
}

fn check_result(job: &api::Job, attempts: &[api::JobAttempt]) {
    assert!(job.data_safe && job.host_clean, "{job:#?}");
    assert!(job.ended_unix_ms - attempts[0].started_unix_ms > millis(HOUR * 72), "{job:#?}");

    for attempt in attempts {
        let took_ms = attempt.ended_unix_ms - attempt.started_unix_ms;
        assert!(took_ms > millis(ticket::VALIDITY), "it needed new tickets: {job:#?}");
    }
}

/// An attempt reads no data during `setup_time`. The time left may be too high by that share of its age.
fn check_progress(samples: &[ProgressSample], ended_ms: u64, setup_time: Duration) {
    let total_bytes = samples[0].progress.total_bytes;
    assert!(samples.is_sorted_by_key(|sample| sample.progress.done_bytes), "{samples:?}");
    assert!(samples.iter().all(|sample| sample.progress.total_bytes == total_bytes));

    // The estimate does not include the merge.
    let reading = samples.partition_point(|sample| sample.progress.done_bytes < total_bytes);
    let end_ms = samples.get(reading).map_or(ended_ms, |sample| sample.at_ms);
    for sample in &samples[..reading] {
        if sample.attempt_age_ms < millis(WARM_UP_TIME) {
            continue;
        }
        let true_ms = end_ms - sample.at_ms;
        let shown_ms = millis(sample.progress.time_left.expect("an estimate"));
        let tolerance_ms = true_ms / 5 + millis(HOUR);
        let reading_ms = sample.attempt_age_ms - millis(setup_time);
        let highest_ms = true_ms * sample.attempt_age_ms / reading_ms + tolerance_ms;
        let is_close = shown_ms + tolerance_ms > true_ms && shown_ms < highest_ms;
        assert!(is_close, "{sample:?}, truly {true_ms} ms");
    }
}
