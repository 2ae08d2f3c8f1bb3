//! Sweeps on the simulated cluster.

use std::path::Path;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_tests::Fabric;
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{files_of_restores, planned};

use super::{SweepMode, SweptHost, SweptJob, Victim, breakpoints, sweep, sweep_singly};

pub(super) const HOST: &str = "alpha";

pub(super) struct SimulatedHost {
    pub(super) fabric: Fabric,
    vm: String,
    spoilt_content: Vec<u8>,
}

impl SimulatedHost {
    pub(super) async fn start() -> Self {
        let mut fabric = Fabric::start(super::plan(HOST)).await;
        let agent = breakpoints::agent(fabric.dir());
        fabric.agent(HOST).start_as(agent);
        Self { fabric, vm: String::new(), spoilt_content: Vec::new() }
    }
}

/// `None` if the file cannot be opened.
fn content_of(file: &Path) -> Option<Vec<u8>> {
    let disk = outrider_disk::open_disk(file).ok()?;
    let mut content = vec![0; usize::try_from(disk.info().size).ok()?];
    disk.read_at(0, &mut content).ok().map(|()| content)
}

impl SweptHost for SimulatedHost {
    fn fabric(&self) -> &Fabric {
        &self.fabric
    }

    async fn prepare(&mut self, name: &str) -> api::RecoveryPoint {
        self.vm = name.into();
        self.fabric.vm(name, HOST, 4 * MIB).await;
        let point = self.fabric.operator.backed_up(name, BackupKind::Full).await;
        self.fabric.write(name, MIB, 7).await;

        // The file shows all writes only once it is closed.
        self.fabric.lab.stop_vm(name).await.expect("stopped");
        let disk = &self.fabric.seen(name).await.disks[0].chain[0];
        self.spoilt_content = content_of(disk).expect("a disk");
        self.fabric.lab.start_vm(name).await.expect("started");
        point
    }

    async fn kill(&mut self, victim: Victim, _step: &str) {
        self.fabric.agent(HOST).kill();
        if victim == Victim::Host {
            self.fabric.lab.crash_host(HOST).await.expect("crashed");
            self.fabric.lab.start_host(HOST).await.expect("started");
        }
        self.fabric.agent(HOST).restart();
    }

    async fn assist(&mut self, job: &api::Job) {
        // The reason may be outdated, so the export's record decides.
        let records = files_of_restores(&self.fabric).into_iter();
        let mut records = records.filter(|file| file.ends_with("outrider-loan.json"));
        let is_exported = |file| {
            std::fs::read_to_string(file).is_ok_and(|text| text.contains("\"returned\": false"))
        };
        if job.reason.contains("shut the VM down") && records.any(is_exported) {
            // It may be off already.
            let _ = self.fabric.lab.stop_vm(&self.vm).await;
        }
    }

    async fn assert_whole_or_hidden(&self, point: &api::RecoveryPoint) {
        let vm = self.fabric.seen(&self.vm).await;
        let base_file = &vm.disks[0].chain[0];

        // A merge of an empty checkpoint may be under way, which changes no data.
        let Some(content) = content_of(base_file) else { return };
        if content != self.spoilt_content {
            self.fabric.assert_disks_are(&vm, point).await;
            assert!(vm.generation_changes > 0, "the guest would not notice: {vm:?}");
        }
    }

    async fn verify_rollback(&mut self, point: &api::RecoveryPoint, victim: Victim) {
        // An agent that is killed after its last report leaves the record.
        for file in files_of_restores(&self.fabric) {
            if file.extension().is_some_and(|extension| extension == "json") {
                let _ = std::fs::remove_file(file);
            }
        }

        let vm = self.fabric.seen(&self.vm).await;
        assert!(vm.checkpoints.is_empty() && vm.generation_changes > 0, "{vm:?}");
        self.verify(point, victim).await;
    }

    async fn verify(&mut self, point: &api::RecoveryPoint, victim: Victim) {
        let fabric = &self.fabric;
        let vm = fabric.seen(&self.vm).await;
        assert!(vm.owner.is_some() && vm.start_action == 3, "its settings are kept: {vm:?}");
        assert!(vm.enabled_state == 2 || victim == Victim::Host, "it runs: {vm:?}");
        fabric.assert_disks_are(&vm, point).await;
        assert_eq!(planned(fabric).await, []);
        let mut files = files_of_restores(fabric);
        files.retain(|file| {
            file.extension().is_some_and(|e| e == "vhdx" || e == "copied" || e == "json")
        });
        assert_eq!(files, vm.disks[0].chain, "only the restored disk is left");
        let _ = fabric.lab.stop_vm(&self.vm).await;
        fabric.lab.delete_vm(&self.vm).await.expect("removed");
        std::fs::remove_file(&files[0]).expect("removed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_go_on_when_the_agent_is_killed_at_every_step() {
    let mut host = SimulatedHost::start().await;
    for kind in [SweptJob::Instant, SweptJob::InPlace] {
        sweep(&mut host, kind, Victim::Agent, SweepMode::OneJob).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes: .ci/full kills"]
async fn restores_go_on_after_any_single_crash() {
    sweep_singly(&mut SimulatedHost::start().await, &[Victim::Host, Victim::Agent]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollbacks_go_on_when_the_agent_or_its_host_dies_at_every_step() {
    let mut host = SimulatedHost::start().await;
    sweep(&mut host, SweptJob::QuickRollback, Victim::Agent, SweepMode::OneJob).await;
    sweep(&mut host, SweptJob::Rollback, Victim::Host, SweepMode::OneJob).await;
}
