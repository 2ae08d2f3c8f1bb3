//! Each WMI request of a job fails in turn, before its effect and after it. A failed read costs the job
//! nothing. After a failed change, the job completes or reports what is true, and the VM exists.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{
    DiskSource, Fault, FaultKind, GateSpec, GuestWrite, MigrationKind, VmState, WaitFor,
};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, in_place, planned};
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};

const VM: &str = "web";
const RUNNING: u16 = 2;
const WBEM_E_FAILED: u32 = 0x8004_1001;
const WBEM_E_PROVIDER_FAILURE: u32 = 0x8004_1004;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scenario {
    Backup,
    /// A backup whose VM migrates while it is read. The new host's requests fail.
    Migration,
    Copy,
    InstantRecovery,
    InPlace,
    InPlaceWithNewGuid,
    Rollback,
}

/// Which requests fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failures {
    /// Reads and changes, without an effect.
    Requests,
    /// Changes, after their effect.
    Answers,
}

macro_rules! sweeps {
    ($($module:ident: $scenario:ident,)*) => {$(
        mod $module {
            use super::{Failures, Scenario, sweep};

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn each_answer_is_lost() {
                Box::pin(sweep(Scenario::$scenario, Failures::Answers)).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "it runs hundreds of jobs: .ci/full wmi"]
            async fn each_request_fails() {
                Box::pin(sweep(Scenario::$scenario, Failures::Requests)).await;
            }
        }
    )*};
}

sweeps! {
    backup: Backup,
    migration: Migration,
    copy: Copy,
    instant_recovery: InstantRecovery,
    in_place: InPlace,
    in_place_with_new_guid: InPlaceWithNewGuid,
    rollback: Rollback,
}

/// Lets a later request fail in each round, until a job ends before its request.
async fn sweep(scenario: Scenario, failures: Failures) {
    let fabric = Fabric::start(Plan::default()).await;
    let disk = DiskSource::Empty { size: 4 * MIB, block_size: 1 << 20 };
    fabric.vm_with(VM, "alpha", vec![disk]).await;
    // The file of a running VM shows a write only if its block was allocated before.
    fabric.lab.guest_write(GuestWrite::at(VM, 0, 0, 4 * MIB, 1)).await.expect("written");
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    for position in 0.. {
        // The one code counts as an outage, and the other as a refusal.
        for code in [WBEM_E_PROVIDER_FAILURE, WBEM_E_FAILED] {
            let has_effect = failures == Failures::Answers;
            let fault = FaultKind::RequestFails {
                after: position,
                only_changes: has_effect,
                has_effect,
                code,
            };
            let round = Round { fabric: &fabric, point: &point, scenario, position, code };

            if !Box::pin(round.run(fault)).await {
                assert!(position > 0, "no request of {scenario:?} has failed");
                return;
            }
        }
    }
}

/// One job, with one failing request.
struct Round<'a> {
    fabric: &'a Fabric,
    point: &'a api::RecoveryPoint,
    scenario: Scenario,
    position: u32,
    code: u32,
}

impl Round<'_> {
    /// Returns whether the request has failed.
    async fn run(&self, fault: FaultKind) -> bool {
        let Self { fabric, scenario, position, code, .. } = *self;
        fabric.write(VM, MIB, u64::from(position) + u64::from(code)).await;
        let before = fabric.seen(VM).await;
        let content_before = content(&before);
        let calls = fabric.lab.call_log(None).await.expect("the lab answers");
        let last_call = calls.last().map_or(0, |call| call.order);

        let job_id = self.start(&before.host, fault).await;
        let job = self.ended(&job_id).await;
        fabric.lab.clear_faults().await.expect("cleared");

        let calls = fabric.lab.call_log(None).await.expect("the lab answers");
        let failed = calls.into_iter().find(|call| call.order > last_call && call.code == code);
        let request = failed.as_ref().map(|call| (&call.method, &call.path));
        eprintln!(
            "{scenario:?}, request {position}, {code:#X}, {request:?}: {} ({}) {:?}",
            job.state, job.reason, job.warnings
        );

        let is_change = |method: &str| {
            !method.starts_with("Get") && !["ExecQuery", "Associators"].contains(&method)
        };
        if !failed.as_ref().is_some_and(|call| is_change(&call.method)) {
            let is_good = job.state.starts_with("completed") && job.error_code.is_empty();
            assert!(is_good && job.host_clean, "no change has failed: {job:?}");
        }

        match scenario {
            Scenario::Backup | Scenario::Migration => self.check_backup(&job).await,
            Scenario::Copy | Scenario::InstantRecovery => self.check_copy(&job).await,
            Scenario::InPlace | Scenario::InPlaceWithNewGuid | Scenario::Rollback => {
                self.check_original(&job, content_before).await;
            }
        }
        failed.is_some()
    }

    async fn start(&self, host: &str, fault: FaultKind) -> String {
        let Self { fabric, point, .. } = *self;
        if self.scenario == Scenario::Migration {
            return self.start_migrating_backup(host, fault).await;
        }
        fabric.lab.set_fault(Fault::new(fault).on_host(host)).await.expect("in force");

        let copy = copy_to(point, host, &self.copy_name());
        let in_place = api::RestoreRequest { power_on: true, ..in_place(point) };
        let request = match self.scenario {
            Scenario::Backup | Scenario::Migration => {
                return fabric.operator.backup(VM, BackupKind::Incremental).await.job_id;
            }
            Scenario::Copy => api::RestoreRequest { highly_available: true, ..copy },
            Scenario::InstantRecovery => api::RestoreRequest { instant: true, ..copy },
            Scenario::InPlace => in_place,
            Scenario::InPlaceWithNewGuid => {
                // The VM gets another identity in each round.
                let replace = fabric.seen(VM).await.id.to_string();
                api::RestoreRequest { new_guid: true, replace, ..in_place }
            }
            Scenario::Rollback => {
                let request = api::RollbackRequest {
                    point_id: point.point_id.clone(),
                    again: true,
                    power_on: true,
                    ..Default::default()
                };
                let started = eventually("the rollback starts", async || {
                    fabric.operator.roll_back(request.clone()).await.map_err(|it| it.to_string())
                });
                return started.await.job_id;
            }
        };

        // The cleanup after the last round may still be running.
        let started = eventually("the job starts", async || {
            fabric.operator.restore(request.clone()).await.map_err(|refusal| refusal.to_string())
        });
        started.await.job_id
    }

    async fn start_migrating_backup(&self, host: &str, fault: FaultKind) -> String {
        let lab = &self.fabric.lab;
        let gate = GateSpec { vm: VM.into(), host: Some(host.into()), budget: MIB };
        let gate = lab.set_gate(gate).await.expect("a gate");
        let job = self.fabric.operator.backup(VM, BackupKind::Full).await;
        lab.wait(WaitFor::GateBlocked { gate }, DEADLINE).await.expect("the job reads");

        let new_host = self.fabric.other_host(host);
        lab.set_fault(Fault::new(fault).on_host(&new_host)).await.expect("in force");
        lab.migrate(VM, &new_host, MigrationKind::Live).await.expect("it moves");
        self.fabric.operator.placed_on(VM, &new_host).await;
        lab.release_gate(gate).await.expect("open");
        job.job_id
    }

    /// Waits for the end of the job, and shuts a VM down if the job asks for that.
    async fn ended(&self, job_id: &str) -> api::Job {
        let mut has_shut_down = false;
        eventually("the job ends", async || {
            let job = self.fabric.operator.job(job_id).await.map_err(|error| error.to_string())?;
            if job.ended_unix_ms != 0 {
                return Ok(job);
            }

            if !has_shut_down && job.reason.contains("shut the VM down once") {
                self.fabric.lab.stop_vm(&self.copy_name()).await.expect("shut down");
                has_shut_down = true;
            }
            Err(format!("{job:?}"))
        })
        .await
    }

    async fn check_backup(&self, job: &api::Job) {
        let fabric = self.fabric;
        assert_eq!(job.data_safe, !job.point_id.is_empty(), "{job:?}");
        if job.data_safe {
            fabric.assert_exports_exactly(&fabric.operator.point(VM, &job.point_id).await).await;
        }

        eventually("every cleanup task has ended", async || {
            let status = fabric.operator.status().await.map_err(|error| error.to_string())?;
            let jobs = fabric.operator.jobs(VM).await;
            let is_idle = jobs.iter().all(|job| job.ended_unix_ms != 0);
            (status.open_duties == 0 && is_idle).then_some(()).ok_or_else(|| format!("{jobs:?}"))
        })
        .await;
        fabric.assert_clean(VM).await;
        assert_eq!(fabric.seen(VM).await.enabled_state, RUNNING);
    }

    async fn check_copy(&self, job: &api::Job) {
        let fabric = self.fabric;
        assert_eq!(fabric.seen(VM).await.enabled_state, RUNNING, "the original is untouched");
        assert!(!job.host_clean || planned(fabric).await.is_empty(), "{job:?}");

        let copies = self.vms_named(&self.copy_name()).await;
        assert_eq!(copies.len(), usize::from(job.data_safe), "{job:?}");
        for copy in copies {
            fabric.assert_disks_are(&copy, self.point).await;
            assert_power_is_reported(&copy, job);

            fabric.lab.delete_vm(&copy.id.to_string()).await.expect("deleted");
            for file in copy.disks.iter().flat_map(|disk| &disk.chain) {
                std::fs::remove_file(file).expect("a file of the copy");
            }
        }
    }

    async fn check_original(&self, job: &api::Job, content_before: blake3::Hash) {
        let fabric = self.fabric;
        let vms = self.vms_named(VM).await;
        let [vm] = &vms[..] else { panic!("exactly one VM exists: {vms:?} after {job:?}") };
        assert!(!job.host_clean || planned(fabric).await.is_empty(), "{job:?}");

        if job.state.starts_with("completed") {
            fabric.assert_disks_are(vm, self.point).await;
        } else {
            assert_eq!(content(vm), content_before, "{job:?}");
        }
        let is_role_reported = job.warnings.iter().any(|note| note.contains("highly available"));
        assert!(vm.owner.is_some() || is_role_reported, "{job:?}");
        assert_eq!(vm.cluster_failures, 0, "the VM was stopped without the cluster");

        assert_power_is_reported(vm, job);
        if vm.enabled_state != RUNNING {
            fabric.lab.start_vm(VM).await.expect("it can start");
        }
    }

    async fn vms_named(&self, name: &str) -> Vec<VmState> {
        let mut vms = self.fabric.lab.state().await.expect("the lab answers").vms;
        vms.retain(|vm| vm.name == name);
        vms
    }

    fn copy_name(&self) -> String {
        format!("copy-{}-{:x}", self.position, self.code)
    }
}

/// Each job was to leave its VM running.
fn assert_power_is_reported(vm: &VmState, job: &api::Job) {
    let report = format!("{} {}", job.reason, job.warnings.join(" "));
    assert!(vm.enabled_state == RUNNING || report.contains("start"), "the VM is off: {job:?}");
}

fn content(vm: &VmState) -> blake3::Hash {
    let disk = outrider_disk::open_disk(vm.disks[0].chain.last().expect("a file")).expect("a disk");
    let mut bytes = vec![0; disk.info().size as usize];
    disk.read_at(0, &mut bytes).expect("readable");
    blake3::hash(&bytes)
}
