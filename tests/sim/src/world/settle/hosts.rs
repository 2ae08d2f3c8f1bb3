//! The end of a story on the hosts: no VM was harmed, each can be backed up, and nothing is left on it.

use std::rc::Rc;
use std::time::Duration;

use outrider_proto::ids::VmKey;
use outrider_state::State;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::world::vms::Instance;
use crate::world::{World, agent};

/// Time in which a healed fabric backs up a VM.
const MAX_BACKUP_TIME: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CLEAN: &str = "nothing is left on a host";

impl World {
    /// Follows the log of an agent that has seen a recovery of which nothing else is left.
    pub(super) fn reset_newer_generations(self: &Rc<Self>, state: &State) {
        for host in self.hosts() {
            let file = agent::folder(host).join("generation");
            let seen =
                std::fs::read_to_string(&file).ok().and_then(|text| text.trim().parse().ok());
            if seen > Some(state.generation) {
                self.recorder.tell(format!("operator: deletes the generation of {host}"));
                self.stop_agent(host);
                std::fs::remove_file(file).expect("removed");
                self.start_agent(host);
            }
        }
    }

    /// Called when all jobs have ended.
    pub(super) async fn check_hosts(&self, state: &State) {
        let instances = self.vms.instances.lock().clone();
        for (place, vm) in instances.iter().enumerate() {
            self.check_is_unharmed(vm, state);
            let Some(host) = &vm.host else { continue };
            let key = self.vms.key_on(host, vm.definition.guid);
            // The others are held back as clones, or were forgotten.
            if state
                .vms
                .get(&key)
                .is_some_and(|known| known.host == vm.host && known.gone_since_ms.is_none())
            {
                self.check_backup(&key, &vm.name).await;
                self.check_is_clean(&self.vms.get(place));
            }
        }
        self.check_backup(&self.vms.create(), "a new VM").await;
    }

    fn check_is_unharmed(&self, vm: &Instance, state: &State) {
        let (name, exists) = (&vm.name, vm.host.is_some());
        if (exists || vm.is_being_replaced) && !vm.image.exists() {
            self.recorder
                .fail("an agent removes only what is its own", format!("{name} has lost its disk"));
        }
        if self.claims.may_have_forgotten_jobs() {
            return;
        }
        if vm.is_being_replaced && !self.claims.has_unclean_restore() {
            self.recorder
                .fail("a restore leaves the old VM or the new one", format!("{name} is gone"));
        }
        let is_owed = state.cleanup_tasks.values().any(|task| task.vm.guid == vm.definition.guid);
        if exists && !is_owed && !vm.checkpoints.is_empty() {
            self.recorder
                .fail(CLEAN, format!("no cleanup task covers {:?} of {name}", vm.checkpoints));
        }
    }

    /// After a backup. Hyper-V's reference points have no names, so only the state knows which are Outrider's.
    fn check_is_clean(&self, vm: &Instance) {
        let Instance { name, checkpoints, reference_points, .. } = vm;
        let is_excused = self.shape.clustered && self.claims.may_have_forgotten_jobs();
        if !checkpoints.is_empty() || reference_points.len() != 1 && !is_excused {
            self.recorder.fail(
                CLEAN,
                format!("{name} has {checkpoints:?} and {reference_points:?} after a backup"),
            );
        }
    }

    /// The new point has to be readable, whatever the faults have done to its base.
    async fn check_backup(&self, vm: &VmKey, name: &str) {
        let before = self.coordinators.state().unwrap_or_default();
        let deadline = Instant::now() + MAX_BACKUP_TIME;
        let mut request = Err(Status::not_found("no request"));
        while Instant::now() < deadline {
            if request.is_err() {
                request = self.back_up(vm.to_string()).await;
            }
            sleep(POLL_INTERVAL).await;
            let is_idle = |state: &State| state.jobs.unfinished().all(|job| job.vm != *vm);
            let Some(state) = self.coordinators.state().filter(is_idle) else { continue };
            let new = state
                .points
                .of(vm)
                .map(|point| point.id)
                .find(|id| !before.points.contains_key(id));
            let Some(point) = new else { continue };
            return match self.read(point).await {
                Ok(disk) => _ = self.claims.check_disk(point, &disk),
                Err(error) => self.recorder.fail(
                    "a complete point is readable",
                    format!("the last one of {name}: {error}"),
                ),
            };
        }
        let alarms = self.status().await.map(|status| status.alarms).unwrap_or_default();
        let text = format!("{name} gets no recovery point: {request:?}\n{}", alarms.join("\n"));
        self.recorder.fail("backups work again", text);
    }
}
