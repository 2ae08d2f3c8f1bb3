//! The checks after the last step: whatever was reported must be true.

use outrider_api::BackupKind;
use outrider_lab::{CheckpointOnMigration, WaitFor};

use super::{LabSoak, members, name};
use crate::soak::members::assert_no_panics;
use crate::soak::plan::VMS;
use crate::wait::{DEADLINE, eventually};

impl LabSoak {
    pub(super) async fn verify(&mut self) {
        self.go_on(true).await;
        let lab = &self.fabric.lab;
        lab.clear_faults().await.expect("cleared");
        lab.set_checkpoint_on_migration(CheckpointOnMigration::Travels).await.expect("set");
        self.fabric.settled().await;
        self.confirm_recovery().await;
        self.nothing_runs().await;
        for vm in (0..VMS).map(name) {
            self.remove_checkpoints(&vm).await;
            // What the steps left to be done again is done by the first backup.
            eventually(&format!("{vm} is backed up again"), async || {
                let job = self.fabric.operator.try_backup(&vm, BackupKind::Incremental).await;
                let job = self.fabric.operator.ended(&job.map_err(|e| e.to_string())?.job_id).await;
                if job.data_safe && job.host_clean { Ok(()) } else { Err(format!("{job:?}")) }
            })
            .await;
            let forgotten = self.forgotten_reference_points(&vm).await;
            self.fabric.assert_next_incremental_restores(&vm, 1).await;
            self.fabric.assert_clean_except(&vm, &forgotten).await;
            let jobs = self.fabric.operator.jobs(&vm).await;
            let points = self.fabric.operator.points(&vm).await;
            let safe = jobs.iter().filter(|job| job.kind == "backup" && job.data_safe);
            for job in safe.filter(|job| !self.deleted.contains(&job.point_id)) {
                let point = points.iter().find(|point| point.point_id == job.point_id);
                let point = point.unwrap_or_else(|| panic!("safe, and without a point: {job:?}"));
                let latest = point.taken_unix_ms + 1000 + self.clock_error_ms;
                assert!(latest >= job.created_unix_ms, "{point:?} {job:?}");
            }
            for point in &points {
                self.fabric.assert_exports_exactly(point).await;
                self.exact += 1;
            }
        }
        self.nothing_runs().await;
        eventually("there is no alarm", async || {
            let status = self.fabric.operator.status().await.map_err(|e| e.to_string())?;
            if status.alarms.is_empty() { Ok(()) } else { Err(format!("{:?}", status.alarms)) }
        })
        .await;
        assert_no_panics(&mut members(&mut self.fabric));
    }

    async fn nothing_runs(&self) {
        eventually("all jobs and cleanup tasks are done", async || {
            let status = self.fabric.operator.status().await.map_err(|e| e.to_string())?;
            match status.open_duties + status.jobs_running {
                0 => Ok(()),
                _ => Err(format!("{:?}", self.fabric.operator.jobs("").await.first())),
            }
        })
        .await;
    }

    /// Starts the VM if it is off, and removes what administrators left.
    async fn remove_checkpoints(&self, vm: &str) {
        let lab = &self.fabric.lab;
        let seen = self.fabric.seen(vm).await;
        if seen.enabled_state != 2 {
            lab.start_vm(vm).await.expect("it starts");
        }
        for checkpoint in seen.checkpoints.iter().rev().filter(|c| !c.recovery) {
            lab.delete_checkpoint(vm, checkpoint.id).await.expect("deleted");
            let merged = WaitFor::NoMerge { vm: vm.to_owned() };
            lab.wait(merged, DEADLINE).await.expect("merged");
        }
    }

    /// Waits for the points that stale coordinators did not know, and confirms their recovery.
    async fn confirm_recovery(&self) {
        eventually("all points that were listed are listed again", async || {
            let mut missing = &self.listed - &self.deleted;
            for vm in (0..VMS).map(name) {
                for point in self.fabric.operator.points(&vm).await {
                    missing.remove(&point.point_id);
                }
            }
            if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?}")) }
        })
        .await;
        if !self.listed.is_empty() {
            println!("confirming: {}", self.command(&["fabric", "confirm-recovery"]));
        }
    }

    /// The reference points that stale coordinators do not know, and report as orphans. Nothing proves
    /// that they are Outrider's, so their removal is left to an operator.
    async fn forgotten_reference_points(&self, vm: &str) -> Vec<uuid::Uuid> {
        if self.listed.is_empty() {
            return Vec::new();
        }
        let ask = || self.fabric.operator.cli(&["host", "orphans", "--json"]);
        let reported = tokio::task::block_in_place(ask).stdout.to_lowercase();
        let ids = self.fabric.seen(vm).await.reference_points.into_iter().map(|point| point.id);
        ids.filter(|id| reported.contains(&id.to_string())).collect()
    }
}
