//! Can all that is shown as good be restored from the bucket, and does all that is shown as immutable
//! survive every credential? A fault is excused only until the product has had to look: one that a
//! listing shows until the next copy or maintenance, any other until a complete verification.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_api as api;
use outrider_proto::ids::{PointId, TargetId};
use outrider_proto::rpc;
use outrider_proto::rpc::target_job::Work;
use outrider_repository::ReadBackend;
use outrider_state::offsite::Repository;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::contents::Contents;
use super::server::{Access, ObjectVersion};
use crate::story::{BUCKET, BucketFault};
use crate::world::World;

const RESTORABLE: &str = "a copy that is shown as good can be restored from its target";
const IMMUTABLE: &str = "a copy that is shown as immutable survives every credential";
const STATUS: &str = "a VM has the off-site copy that its status shows";
const KEPT: &str = "a pack stays while a root names it";
const EMPTIED: &str = "a full target can be emptied";
const ENDS: &str = "verification and maintenance end around unreadable objects";
const REPAIRED: &str = "restores and repairs use every intact copy of a record";
const REPORTED: &str = "an alarm tells what has happened to a target's objects";

const POLL_INTERVAL: Duration = Duration::from_millis(600);
/// How long an operator waits for a run on the target during a story, and at its end.
const STORY_TIMEOUT: Duration = Duration::from_secs(8);
const FINAL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct AuditLedger {
    /// The points that a storage node was ever told to copy, and to remove.
    copied: BTreeSet<PointId>,
    expired: BTreeSet<PointId>,
    /// The points that may have been judged last before a fault that listings show.
    outdated: BTreeSet<PointId>,
    /// Locks were lost without a trace in listings. A copy checks only a sample of them.
    are_locks_outdated: bool,
    /// The target of the last complete verification.
    verified: Option<TargetId>,
    /// What each maintenance of a bucket that refuses all uploads has to delete, by its job.
    pub(super) garbage: BTreeMap<String, Vec<String>>,
    has_faults: bool,
}

impl AuditLedger {
    pub(super) fn fault(&mut self, fault: BucketFault) {
        use BucketFault::{Archive, Delete, LoseLocks, Move};
        if matches!(fault, Archive { is_listed: true, .. } | Delete(_) | Move) {
            self.outdated.clone_from(&self.copied);
        }
        self.are_locks_outdated |= fault == LoseLocks;
        self.garbage.clear();
        self.has_faults = true;
    }
}

impl World {
    pub(super) fn target_job_began(&self, job: &rpc::TargetJob) {
        let mut ledger = self.bucket.ledger.borrow_mut();
        match &job.work {
            Some(Work::Copy(point)) => ledger.copied.extend(point.point_id.parse::<PointId>()),
            Some(Work::Maintain(work)) => {
                self.check_expiry(&work.expired);
                ledger.expired.extend(work.expired.iter().flat_map(|id| id.parse::<PointId>()));
                let server = self.bucket.server.lock();
                // While a root may be missing, no pack is deleted.
                let has_all_roots = server.short_listings.is_none()
                    && !server.attacked.iter().any(|key| key.starts_with("points/"));
                if server.quota == Some(0) && has_all_roots && !self.claims.was_state_lost() {
                    let garbage = Contents::actual(&server).garbage(self.clocks.true_ms());
                    ledger.garbage.insert(job.job_id.clone(), garbage);
                }
            }
            _ => {}
        }
    }

    pub(super) fn target_job_ended(&self, job: &str, outcome: &rpc::TargetJobOutcome) {
        if outcome.findings.is_some()
            && let Some(pack) = Contents::actual(&self.bucket.server.lock()).lost_pack()
        {
            self.recorder.fail(KEPT, format!("{pack} was deleted"));
        }
        let garbage = self.bucket.ledger.borrow_mut().garbage.remove(job).unwrap_or_default();
        let could_work = outcome.failure.is_empty() || outcome.failure.contains("is full");
        if !garbage.is_empty() && could_work && self.network.is_healthy() {
            let left = Contents::actual(&self.bucket.server.lock()).garbage(self.clocks.true_ms());
            if let Some(pack) = garbage.iter().find(|pack| left.contains(pack)) {
                self.recorder.fail(EMPTIED, format!("{pack} stays. {}", outcome.failure));
            }
        }
    }

    /// Called after each step. An old state shows what was true in its time, until the end of the story.
    pub(in crate::world) fn audit_copies(&self) {
        if self.has_one_history() {
            self.check_shown_copies();
        }
    }

    /// `target verify --percent 100 --wait`, or `target maintain --wait`.
    pub(in crate::world) async fn check_target(&self, verify: bool) -> Result<(), Status> {
        self.run_on_target(verify, STORY_TIMEOUT).await?;
        if self.has_one_history() {
            self.target_checked(verify).await;
        }
        Ok(())
    }

    /// The end of a story: the target is judged with its faults, and again once all of it can be read.
    pub(in crate::world) async fn settle_target(&self) {
        self.bucket.server.lock().short_listings = None;
        self.restore_from_bucket().await;
        if self.shown_repository().is_none() {
            return;
        }
        let has_faults = self.bucket.ledger.borrow().has_faults;
        for &verify in if has_faults { &[true, true, false][..] } else { &[false] } {
            if let Err(status) = self.run_on_target(verify, FINAL_TIMEOUT).await {
                return self.recorder.fail(ENDS, status.message().to_owned());
            }
            self.target_checked(verify).await;
            self.bucket_fault(BucketFault::Recall);
        }
        self.check_repairs();
    }

    fn has_one_history(&self) -> bool {
        !self.claims.was_state_lost()
            && self.coordinators.log.leaders().len() == 1
            && self.network.is_healthy()
    }

    fn shown_repository(&self) -> Option<(TargetId, Repository)> {
        let (id, mut target) = self.coordinators.state()?.offsite.targets.pop_first()?;
        Some((id, target.repositories.pop_first()?.1))
    }

    /// Also waits for the jobs that follow from the run, and for the alarms.
    async fn run_on_target(&self, verify: bool, timeout: Duration) -> Result<(), Status> {
        let request = api::RunTargetRequest {
            maintain: !verify,
            verify_percent: verify.then_some(100),
            ..Default::default()
        };
        self.ask(async move |it| it.run_target(BUCKET, request).await).await?;
        let (deadline, mut idle_polls) = (Instant::now() + timeout, 0);
        while idle_polls < 3 {
            sleep(POLL_INTERVAL).await;
            let target = self.listed_targets().await?.pop().unwrap_or_default();
            let is_busy = target.maintenance_requested
                || target.verification_requested
                || target.jobs.iter().any(|job| job.kind != "repair");
            idle_polls = if is_busy { 0 } else { idle_polls + 1 };
            if is_busy && Instant::now() > deadline {
                return Err(Status::deadline_exceeded(format!(
                    "{:?} {}",
                    target.jobs, target.failure
                )));
            }
        }
        Ok(())
    }

    async fn target_checked(&self, is_verified: bool) {
        {
            let (mut ledger, mut server) =
                (self.bucket.ledger.borrow_mut(), self.bucket.server.lock());
            (ledger.outdated, ledger.are_locks_outdated) = Default::default();
            if is_verified {
                ledger.verified = self.shown_repository().map(|(id, _)| id);
                server.versions().for_each(|it| it.is_verified = !it.is_listed_as_archived());
            }
        }
        self.check_shown_copies();
        self.check_alarms(is_verified).await;
        self.check_recovery_status().await;
    }

    fn check_shown_copies(&self) {
        // The first listing takes several commands, of which a later one names the damaged copies.
        let listed = self.shown_repository().filter(|(_, shown)| shown.maintenance.is_some());
        let Some((target, shown)) = listed else { return };
        let (ledger, mut server) = (self.bucket.ledger.borrow(), self.bucket.server.lock());
        if server.has_lost_marks && ledger.verified != Some(target) {
            server.versions().for_each(|version| version.is_verified = false);
        }
        let known = Contents { ignores_hidden_faults: true, ..Contents::actual(&server) };
        for (id, copy) in shown.copies.iter().filter(|(id, _)| !ledger.outdated.contains(id)) {
            let (label, locked_until_ms) = (self.claims.label(*id), copy.immutable_until_ms);
            if shown.damaged.contains(id) {
                self.recorder.reach("an off-site copy was shown as damaged");
            } else if !ledger.expired.contains(id) && !known.is_complete(*id) {
                self.recorder.fail(RESTORABLE, format!("{label} cannot"));
            } else if locked_until_ms > self.clocks.true_ms() && !ledger.are_locks_outdated {
                self.recorder.reach("an off-site copy was shown as immutable");
                if !(Contents { locked_until_ms, ..known }).is_complete(*id) {
                    self.recorder.fail(IMMUTABLE, format!("{label} can be destroyed earlier"));
                }
            }
        }
    }

    /// The bucket has the copy that `vm list` shows for each VM, locked for as long as it shows.
    async fn check_recovery_status(&self) {
        let before = self.shown_repository();
        let listed = self.listed_vms().await;
        if before != self.shown_repository() {
            return;
        }
        let (Some((_, shown)), Ok(listed)) = (before, listed) else { return };
        let (ledger, server) = (self.bucket.ledger.borrow(), self.bucket.server.lock());
        for vm in listed {
            let Some(status) = vm.recovery.filter(|status| status.copy_unix_ms > 0) else {
                continue;
            };
            self.recorder.reach("a VM was shown with an off-site copy");
            let locked_until_ms = Some(status.immutable_until_unix_ms)
                .filter(|until_ms| *until_ms > self.clocks.true_ms())
                .unwrap_or(0);
            let contents =
                Contents { server: &server, ignores_hidden_faults: true, locked_until_ms };
            let is_there = |id: &PointId| {
                contents.is_complete(*id) || locked_until_ms == 0 && ledger.expired.contains(id)
            };
            // The locked copy may be older than the newest one.
            let mut own =
                shown.copies.iter().filter(|(_, copy)| copy.taken_ms <= status.copy_unix_ms);
            let has_newest = shown.copies.iter().any(|(id, copy)| {
                copy.taken_ms == status.copy_unix_ms
                    && (Contents { locked_until_ms: 0, ..contents }.is_complete(*id)
                        || ledger.expired.contains(id))
            });
            if !has_newest || !own.any(|(id, _)| is_there(id)) {
                self.recorder.fail(STATUS, format!("{} shows {status:?}", vm.name));
            }
        }
    }

    async fn check_alarms(&self, is_verified: bool) {
        let Some(status) = self.status().await else {
            return;
        };
        let server = self.bucket.server.lock();
        // A listing may have omitted the very object.
        if server.short_listings.is_some() {
            return;
        }
        let any = |holds: fn(&[ObjectVersion]) -> bool| server.objects.values().any(|it| holds(it));
        let is_raised = |code| status.alarm_list.iter().any(|alarm| alarm.code == code);
        for (code, is_needed) in [
            (
                "target-tampered",
                any(|it| {
                    it[0].is_flawless() && !it[0].is_foreign && it.iter().any(|v| v.is_foreign)
                }),
            ),
            ("target-archived", any(|it| it[0].is_listed_as_archived())),
            ("target-unreadable", is_verified && any(|it| it[0].access == Access::Failing)),
        ] {
            if is_needed && !is_raised(code) {
                self.recorder.fail(REPORTED, format!("{code} is not raised"));
            } else if is_raised(code) && !self.bucket.ledger.borrow().has_faults {
                self.recorder.fail(REPORTED, format!("{code} is raised without a fault"));
            }
        }
    }

    /// The product's reader has to find every point whose records are anywhere in the bucket.
    async fn restore_from_bucket(&self) {
        let server = self.bucket.server.lock().clone();
        let contents = Contents::actual(&server);
        for point in contents.points() {
            let Some(records) = contents.gather(point) else { continue };
            let repository = self.open_snapshot(server.clone()).await;
            let restore = async { repository.reader(&[point]).await?.get(&records).await };
            if let Err(error) = Box::pin(restore).await {
                self.recorder.fail(REPAIRED, format!("{}: {error}", self.claims.label(point)));
            }
        }
    }

    fn check_repairs(&self) {
        let Some((_, shown)) = self.shown_repository() else { return };
        let (ledger, server) = (self.bucket.ledger.borrow(), self.bucket.server.lock());
        for id in shown.damaged.difference(&ledger.expired).filter(|id| !shown.copies[*id].deleted)
        {
            if Contents::actual(&server).gather(*id).is_some() || self.intact_points().contains(id)
            {
                self.recorder.fail(REPAIRED, format!("{} stays damaged", self.claims.label(*id)));
            }
        }
    }
}
