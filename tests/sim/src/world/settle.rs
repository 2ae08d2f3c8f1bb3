//! The end of every story: the faults stop, an operator does what the alarms say, and the fabric has to
//! heal. Then every point is read back.

mod hosts;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use outrider_api as api;
use outrider_proto::ids::{JobId, LeaseEpoch, PointId, WriterId};
use outrider_proto::layout::Layout;
use outrider_proto::role::Role;
use outrider_proto::seal::{DomainKeys, Sealer};
use outrider_state::State;
use outrider_state::jobs::Job;
use outrider_storage_client::{JobAccess, Limits, StoreClient};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::World;
use super::vms::HOSTS;
use crate::storage::DiskFault;
use crate::storage::backup::read_back;
use crate::story::Command;

/// The operator looks at the fabric ever less often. All rounds together outlast the longest timer of
/// a storage node: that of its comparison of root records.
const MIN_ROUND_TIME: Duration = Duration::from_secs(2);
const MAX_ROUNDS: u32 = 40;
/// Time that is skipped between two rounds: longer than `delete_delay`, and than any retry.
const ROUND_SKIP: Duration = Duration::from_secs(4 * 86_400);
/// Time in which a leader reads the locks of a node that has attached.
const LOCK_READ_BACK_TIME: Duration = Duration::from_secs(1);
/// How long garbage collection may wait for a backup that waits for space. The storage client repeats a
/// refusal for some seconds without asking the node.
const MAX_DEADLOCK_TIME: Duration = Duration::from_secs(14);

impl World {
    pub(super) async fn settle(self: &Rc<Self>) {
        self.imports.interrupt();
        self.heal();
        self.bucket.add_space();
        self.recorder.tell("all faults end, and all machines are switched on".to_owned());
        let nodes = self.nodes.borrow().clone();
        for node in &nodes {
            self.storage.disk_fault(node, DiskFault::Free).await;
            self.remount(node, None).await;
        }
        if nodes.is_empty() {
            self.start_new_node().await;
        }
        self.start_all().await;
        let mut obstacle = ("the fabric heals", String::new());
        let mut is_verified = false;
        let mut has_read_points = false;
        for round in 0..MAX_ROUNDS {
            sleep(MIN_ROUND_TIME + Duration::from_millis(400) * round).await;
            match self.repair_coordinators(round).await {
                Ok(()) => {}
                Err(_) if round > 8 && self.is_destroyed() => return,
                Err(why) => {
                    obstacle = ("the coordinators can be recovered", why);
                    is_verified = false;
                    continue;
                }
            }
            let Some(state) = self.coordinators.state() else { continue };
            let domains = state.keys.iter().flat_map(|keys| keys.domains.keys());
            let domains: Vec<_> = domains.map(|domain| domain.to_bytes()).collect();
            self.oracle.keys_known(&Vec::from_iter(self.nodes.borrow().iter().cloned()), &domains);
            self.reset_newer_generations(&state);
            self.cancel_jobs_of_stopped_vms(&state).await;
            if !is_verified {
                self.end_retirements_and_changes().await;
                self.check_locks_are_listed().await;
                if !std::mem::replace(&mut has_read_points, true) {
                    self.check_good_points(false).await;
                }
                is_verified = self.verify_and_delete_damaged().await;
                obstacle =
                    ("every job ends", "the verification of the storage nodes does not".to_owned());
                continue;
            }
            if state.storage.layout.moves.is_empty() {
                self.check_protection(&state).await;
            }
            self.claims.settled(&state);
            self.pause_groups(&state).await;
            match self.unsettled(&state).or(self.unmet_copy_policy(&state).await) {
                None => {
                    self.read_all(&state).await;
                    self.settle_target().await;
                    self.check_later_copies();
                    self.check_good_points(true).await;
                    return self.check_hosts(&state).await;
                }
                Some(found) => obstacle = found,
            }
            is_verified = !self.oracle.has_lost_data() || round % 4 != 0;
            if round % 2 == 0 {
                self.skip(ROUND_SKIP);
            }
            if let Ok(gc) = self.gc_status(true).await {
                self.give_up_lost_point(&gc.next).await;
            }
        }
        let alarms = self.status().await.map(|status| status.alarms).unwrap_or_default();
        let gc = self.gc_status(false).await.unwrap_or_default();
        let text = format!(
            "{}\ngarbage collection: {} {}\n{}",
            obstacle.1,
            gc.state,
            gc.reason,
            alarms.join("\n")
        );
        self.recorder.fail(obstacle.0, text);
    }

    /// Whether the faults have left neither a point nor a state backup to recover from.
    fn is_destroyed(&self) -> bool {
        self.intact_points().is_empty()
            && !self.nodes.borrow().iter().any(|node| self.oracle.ledger(node).has_state_backup())
    }

    /// The operator sets up a machine that the story has not used.
    async fn start_new_node(self: &Rc<Self>) {
        let name = format!("s{}", self.storage.names().len() + 1);
        self.recorder.tell(format!("operator: sets up {name}"));
        self.add_node(&name);
        self.switch_on(&name).await;
    }

    /// The points that are not deleted, and of which the faults have left everything.
    pub(super) fn intact_points(&self) -> BTreeSet<PointId> {
        let nodes = Vec::from_iter(self.nodes.borrow().iter().cloned());
        self.oracle.must_be_readable(&nodes).into_iter().map(PointId::from_bytes).collect()
    }

    pub(super) async fn status(&self) -> Option<api::FabricStatus> {
        self.ask(async move |it| it.fabric_status().await).await.ok().filter(|status| !status.stale)
    }

    /// Follows the recovery guide. The error says why the coordinators are not in order yet.
    pub(super) async fn repair_coordinators(self: &Rc<Self>, round: u32) -> Result<(), String> {
        let log = &self.coordinators.log;
        let mut leaders = log.leaders();
        leaders.sort_by_key(|id| {
            (log.database(*id).applied.state.generation, log.database(*id).group)
        });
        if let [old @ .., _] = &leaders[..]
            && !old.is_empty()
        {
            self.recorder
                .tell("operator: stops the coordinators from before the last recovery".to_owned());
            let groups: Vec<u64> = old.iter().map(|id| log.database(*id).group).collect();
            let old =
                self.coordinators.ids().filter(|id| groups.contains(&log.database(*id).group));
            old.for_each(|id| _ = self.coordinators.stop(id));
            return Err("several coordinators lead".to_owned());
        }
        let status = self.status().await;
        let has_alarm =
            |code: &str| status.iter().flat_map(|s| &s.alarm_list).any(|alarm| alarm.code == code);
        if has_alarm("fabric-lost") {
            self.recorder.reach("a lost fabric was noticed");
        }
        if status.is_none() || has_alarm("fabric-lost") {
            // A takeover, and a leader that has just begun, get the time that they need.
            if round % 3 == 2 {
                self.operate(Command::Recover).await;
            }
            return Err("no coordinator leads a state that the storage nodes accept".to_owned());
        }
        let is_attached = |name: &String| {
            let mut nodes = status.iter().flat_map(|status| &status.storage);
            nodes.any(|node| node.name == *name && node.online)
        };
        if let Some(node) = self.nodes.borrow().iter().find(|node| !is_attached(node)) {
            return Err(format!("{node} does not attach"));
        }
        if has_alarm("no-layout") {
            self.start_new_node().await;
            return Err("there is no layout".to_owned());
        }
        if has_alarm("clock-behind") {
            self.operate(Command::ConfirmClock).await;
        }
        if has_alarm("recovery-unconfirmed") {
            self.operate(Command::ConfirmRecovery).await;
        }
        // An old state may list machines that were taken away.
        let listed = status.into_iter().flat_map(|status| status.storage);
        for node in listed.filter(|node| self.removed.borrow().contains(&node.name)) {
            if let Some(state) = self.coordinators.state()
                && !state.storage.desired.of(&node.name).removing
            {
                let remaining = self.nodes.borrow().clone();
                for node in remaining {
                    self.operate(Command::Drain { node, cancel: true }).await;
                }
                let replicas = u8::try_from(self.nodes.borrow().len()).unwrap_or(u8::MAX);
                self.operate(Command::ApplyLayout {
                    replicas: replicas.min(state.storage.replicas().0),
                    min_durable: 0,
                })
                .await;
                self.operate(Command::RemoveNode { node: node.name, force: true, lose_data: true })
                    .await;
            }
        }
        Ok(())
    }

    /// Jobs wait for retired hosts, and an unusual change holds a point that may be damaged.
    async fn end_retirements_and_changes(&self) {
        for host in HOSTS {
            let _ = self.retire_host(host.to_owned(), true).await;
        }
        for vm in self.coordinators.state().iter().flat_map(|state| state.vms.keys()) {
            let _ = self.clear_change(vm.to_string()).await;
        }
    }

    async fn check_locks_are_listed(&self) {
        sleep(LOCK_READ_BACK_TIME).await;
        let Some(state) = self.coordinators.state() else { return };
        for point in self.claims.locked_points(false) {
            if !state.retention.locks.contains_key(&point) {
                let text =
                    format!("the state does not list the lock of {}", self.claims.label(point));
                self.recorder.fail("a lock ends no sooner than its time", text);
            }
        }
    }

    /// Returns whether all nodes have read their data.
    async fn verify_and_delete_damaged(&self) -> bool {
        let Ok(reply) = self.verify_storage(0).await else { return false };
        let intact = self.intact_points();
        let damaged =
            reply.damaged_points.iter().filter_map(|point| point.point_id.parse::<PointId>().ok());
        for point in damaged.filter(|point| !intact.contains(point)) {
            self.recorder
                .tell(format!("operator: deletes the damaged point {}", self.claims.label(point)));
            let _ = self.operate_on_point(point, Command::Release { point: 0 }).await;
            self.delete_or_wait(point).await;
        }
        reply.nodes.iter().all(|node| node.state == "done" || node.state == "offline")
    }

    /// Follows the advice of `storage gc status`.
    async fn give_up_lost_point(&self, advice: &str) {
        let point = advice.split(['`', ' ']).rev().find_map(|word| word.parse::<PointId>().ok());
        if let Some(point) = point {
            self.delete_or_wait(point).await;
        }
    }

    async fn delete_or_wait(&self, point: PointId) {
        if self.operate_on_point(point, Command::Delete { point: 0, last: true }).await.is_err() {
            // It may be locked.
            self.skip(ROUND_SKIP * 40);
        }
    }

    /// The invariant that the fabric does not meet yet, and why.
    fn unsettled(&self, state: &State) -> Option<(&'static str, String)> {
        let (layout, retention) = (&state.storage.layout, &state.retention);
        if let Some(job) = state.jobs.unfinished().next() {
            return Some((
                "every job ends",
                format!("{} of {}: {:?}", job.work.name(), job.vm_name, job.stage),
            ));
        }
        if !layout.moves.is_empty() {
            return Some(("copies return to their number", format!("moves are open: {layout:?}")));
        }
        if let Some(point) = retention.deleted.keys().chain(retention.removing.keys()).next() {
            return Some((
                "space comes back",
                format!("{} is not removed", self.claims.label(*point)),
            ));
        }
        if let Some(id) = self.intact_points().into_iter().find(|id| !state.points.contains_key(id))
        {
            let label = self.claims.label(id);
            return Some(("a complete point is readable", format!("{label} is not listed")));
        }
        if let Some(id) = self.bucket.lacks(state, &self.intact_points()) {
            let text = format!("{} is due or listed as copied", self.claims.label(id));
            return Some(("off-site copies are made", text));
        }
        let listed = state.points.values().map(|point| point.id.to_bytes());
        let listed =
            Vec::from_iter(listed.chain(retention.superseded.keys().map(|id| id.to_bytes())));
        let unsettled = self.oracle.unsettled(&layout.nodes, layout.replicas.into(), &listed);
        unsettled.map(|why| ("copies return to their number, and space comes back", why))
    }

    /// A VM is protected only if one of its points can be read.
    async fn check_protection(&self, state: &State) {
        'vms: for vm in self.listed_vms().await.unwrap_or_default() {
            if vm.condition != "protected" {
                continue;
            }
            self.recorder.reach("a VM was called protected");
            for point in state.points.values().filter(|point| vm.vm == point.vm.to_string()) {
                if self.read(point.id).await.is_ok() {
                    continue 'vms;
                }
            }
            let text = format!("no point of {} can be read", vm.name);
            self.recorder.fail("nothing is called protected that is not", text);
        }
    }

    /// Scheduled backups would go on creating and expiring points with each skip.
    async fn pause_groups(&self, state: &State) {
        for group in state.groups.values().filter(|group| group.paused.is_none()) {
            let _ = self.pause_group(group.name.clone(), true).await;
        }
    }

    /// QEMU hosts cannot tell a deleted VM from one that is off, so its job waits for an operator.
    async fn cancel_jobs_of_stopped_vms(&self, state: &State) {
        let is_gone =
            |job: &&Job| state.vms.get(&job.vm).is_some_and(|vm| vm.gone_since_ms.is_some());
        for job in state.jobs.unfinished().filter(is_gone).filter(|_| !self.shape.clustered) {
            let job_id = job.id.to_string();
            let _ = self.order(async move |it| it.cancel_job(&job_id).await).await;
        }
    }

    async fn read_all(&self, state: &State) {
        let intact = self.intact_points();
        for point in state.points.values() {
            match self.read(point.id).await {
                Ok(disk) => _ = self.claims.check_disk(point.id, &disk),
                Err(error) if intact.contains(&point.id) => {
                    let text = format!("{}: {error}", self.claims.label(point.id));
                    self.recorder.fail("a complete point is readable", text);
                }
                Err(_) => {}
            }
        }
    }

    /// Reads a point as `outrider export` does.
    pub(super) async fn read(
        &self,
        point: PointId,
    ) -> Result<Vec<u64>, Box<dyn std::error::Error>> {
        self.read_file(point, "").await
    }

    pub(super) async fn read_file(
        &self,
        point: PointId,
        file: &str,
    ) -> Result<Vec<u64>, Box<dyn std::error::Error>> {
        let access = self.read_access(point.to_string()).await?;
        let (_layout, seen) = watch::channel(Layout::try_from(&access.layout.unwrap_or_default())?);
        let client = StoreClient::over(
            self.storage.transport("operator", Role::Operator),
            seen,
            Limits::default(),
        );
        let store = client.open_job(JobAccess {
            job: JobId::random(),
            ticket: access.ticket.into(),
            lease_epoch: LeaseEpoch(0),
        });
        let keys = DomainKeys::try_from(&access.keys.unwrap_or_default())?;
        let sealer =
            Sealer::new(Arc::new(keys), WriterId::of(self.coordinators.fabric(), "operator"));
        Ok(read_back(&store, &sealer, access.point.unwrap_or_default().manifest_id.parse()?, file)
            .await?)
    }

    /// Called each time that an attempt is refused for lack of space: garbage collection, which would
    /// free some, must not wait for this attempt in turn. `since` tells how long it has.
    pub(super) async fn check_waiting_backup(&self, job: &str, since: &mut Option<Instant>) {
        self.recorder.reach("a backup waited for space");
        let is_awaited = self.gc_status(false).await.is_ok_and(|gc| {
            gc.state == "waiting for jobs"
                && matches!(&gc.waits_for[..], [only] if only.contains(job))
        });
        let is_deadlocked = is_awaited
            && self.network.is_healthy()
            && self.nodes.borrow().iter().all(|node| self.storage.is_running(node))
            && self.coordinators.log.leaders().len() == 1;
        *since = is_deadlocked.then(|| since.unwrap_or_else(Instant::now));
        if since.is_some_and(|since| since.elapsed() > MAX_DEADLOCK_TIME) {
            let text = "garbage collection waits for a backup that waits for space";
            self.recorder.fail("space comes back", text.to_owned());
        }
    }
}
