//! Sweeps on real QEMU processes.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_proto::role::Role;
use outrider_proto::time::DAY;
use outrider_tests::config::{ConfigWriter, QemuHost};
use outrider_tests::idle_vm::IdleVm;
use outrider_tests::process::Process;
use outrider_tests::restores::OldFile;
use outrider_tests::{Fabric, eventually};
use rand::Rng;
use serde_json::Value;
use uuid::Uuid;

use super::{SweepMode, SweptHost, SweptJob, Victim, breakpoints, sweep, sweep_singly};

const HOST: &str = "kvm";
const CHANGE: &[u8] = b"newer than the point";
const CHANGE_OFFSET: usize = 4096;

/// A VM with a raw disk and without an operating system. Dropping it ends its QEMU.
pub(crate) struct SweptVm {
    pub(crate) name: String,
    pub(crate) uuid: Uuid,
    pub(crate) original: PathBuf,
    pub(crate) old_disk: OldFile,
    /// What the restored disk must hold.
    pub(crate) content: Vec<u8>,
}

impl SweptVm {
    pub(crate) fn create(name: &str, images: &Path) -> Self {
        let mut content = vec![0; 4 << 20];
        // No boot sector; zeros within a chunk, and as whole chunks.
        rand::rng().fill_bytes(&mut content[512..1_500_000]);
        let original = images.join(format!("{name}.raw"));
        std::fs::write(&original, &content).expect("a disk");
        Self {
            name: name.into(),
            uuid: Uuid::new_v4(),
            old_disk: OldFile::at(&original),
            original,
            content,
        }
    }

    pub(crate) fn change_original(&self) {
        let file = std::fs::File::options().write(true).open(&self.original);
        file.and_then(|file| file.write_all_at(CHANGE, CHANGE_OFFSET as u64)).expect("written");
    }

    pub(crate) fn assert_whole_or_hidden(&self) {
        let Ok(found) = std::fs::read(&self.original) else { return };
        let mut changed = self.content.clone();
        changed[CHANGE_OFFSET..][..CHANGE.len()].copy_from_slice(CHANGE);

        assert!(found == self.content || found == changed, "the disk mixes two states");
    }

    /// The disk is the same file as before, and no other file of the rollback lies beside it.
    pub(crate) async fn assert_rolled_back(&self) {
        assert!(!self.old_disk.is_deleted());
        self.assert_content(&self.original).await;

        let folder = std::fs::read_dir(self.original.with_file_name("")).expect("listed");
        let names = Vec::from_iter(folder.flatten().map(|entry| entry.file_name()));
        assert!(names.iter().all(|name| !name.to_string_lossy().contains("roll")), "{names:?}");
    }

    /// The processes that were started with this VM's random UUID.
    pub(crate) fn processes(&self) -> Vec<String> {
        let argument = format!("\0-uuid\0{}\0", self.uuid);
        let all = std::fs::read_dir("/proc").expect("listed").flatten();
        let own = all.filter(|process| {
            std::fs::read_to_string(process.path().join("cmdline"))
                .is_ok_and(|line| line.contains(&argument))
        });
        own.map(|process| process.file_name().to_string_lossy().into_owned()).collect()
    }

    fn signal(&self) -> Vec<String> {
        let processes = self.processes();
        for pid in &processes {
            // It may have ended meanwhile.
            let _ = Command::new("sh").args(["-c", "kill -KILL $0", pid]).output();
        }
        processes
    }

    /// Kills only the processes that run now. The agent may start another one at once, and killing that,
    /// too, would be a second crash.
    pub(crate) async fn kill(&self) {
        let killed = self.signal();

        eventually("QEMU has ended", async || {
            self.processes().into_iter().find(|pid| killed.contains(pid)).map_or(Ok(()), Err)
        })
        .await;
    }

    /// Kills QEMU first, so that only what was flushed counts.
    pub(crate) async fn assert_content(&self, image: &Path) {
        self.kill().await;
        let expected = self.original.with_extension("expected");
        std::fs::write(&expected, &self.content).expect("written");
        let compared =
            Command::new("qemu-img").args(["compare", "-U"]).args([&expected, image]).output();
        let compared = compared.expect("qemu-img runs");
        assert!(compared.status.success(), "{}: {compared:?}", image.display());
        std::fs::remove_file(expected).expect("removed");
    }

    pub(crate) async fn assert_restored_to(&self, image: &Path) {
        self.assert_content(image).await;
        let folder = self.original.with_file_name(&self.name);
        assert!(folder.is_dir(), "{} has the VM's definition", folder.display());
        assert!(!folder.join("outrider-restore.json").exists());
    }
}

impl Drop for SweptVm {
    fn drop(&mut self) {
        self.signal();
    }
}

struct PlainHost {
    agent: Process,
    vm: Option<(SweptVm, IdleVm)>,
    fabric: Fabric,
}

impl PlainHost {
    async fn start() -> Option<Self> {
        outrider_prerequisites::have(&["qemu-system-x86_64", "qemu-img", "qemu-nbd"])
            .then_some(())?;
        let fabric = Fabric::start(super::plan("hyperv")).await;
        let (dir, Fabric { plan, ca, addresses, .. }) = (fabric.dir(), &fabric);
        let [sockets, images] = ["vms", "images"].map(|name| dir.join(name));
        [&sockets, &images].into_iter().try_for_each(std::fs::create_dir).expect("folders");
        let writer =
            ConfigWriter { plan, fabric: ca.fabric(), dir, coordinators: addresses, realm: HOST };
        let config =
            writer.node_with_qemu(HOST, &QemuHost { sockets: &sockets, images: &images, more: "" });
        let identity = ca.issue(Role::Node, HOST, DAY).expect("issued");
        identity.save(&fabric.identity(Role::Node, HOST)).expect("saved");
        let agent = Process::start_with(breakpoints::agent(dir), "node", HOST, dir, &config);
        Some(Self { agent, vm: None, fabric })
    }
}

impl SweptHost for PlainHost {
    fn fabric(&self) -> &Fabric {
        &self.fabric
    }

    async fn prepare(&mut self, name: &str) -> api::RecoveryPoint {
        let (dir, operator) = (self.fabric.dir(), &self.fabric.operator);
        let vm = SweptVm::create(name, &dir.join("images"));
        let monitor = dir.join(format!("vms/{name}.qmp"));
        let process = IdleVm::start_as(name, vm.uuid, vm.original.clone(), &monitor).expect("QEMU");
        operator.placed_on(name, HOST).await;
        let point = operator.backed_up(name, BackupKind::Full).await;
        vm.change_original();
        self.vm = Some((vm, process));
        point
    }

    async fn kill(&mut self, victim: Victim, _step: &str) {
        if victim != Victim::Qemu {
            self.agent.kill();
        }
        if victim != Victim::Agent {
            self.vm.as_ref().expect("prepared").0.kill().await;
        }
        if victim != Victim::Qemu {
            self.agent.restart();
        }
    }

    fn has_definition(&self) -> bool {
        let (vm, _) = self.vm.as_ref().expect("prepared");
        self.fabric.dir().join(format!("vms/{}.json", vm.name)).exists()
    }

    async fn assert_whole_or_hidden(&self, _point: &api::RecoveryPoint) {
        self.vm.as_ref().expect("prepared").0.assert_whole_or_hidden();
    }

    async fn verify_rollback(&mut self, _point: &api::RecoveryPoint, victim: Victim) {
        let (vm, _process) = self.vm.take().expect("prepared");
        assert!(vm.processes().len() == 1 || victim != Victim::Agent, "it runs");

        vm.assert_rolled_back().await;
        let definition = self.fabric.dir().join(format!("vms/{}.json", vm.name));
        std::fs::remove_file(definition).expect("removed");
    }

    async fn verify(&mut self, _point: &api::RecoveryPoint, victim: Victim) {
        let (vm, _process) = self.vm.take().expect("prepared");
        if victim == Victim::Agent {
            assert_eq!(vm.processes().len(), 1, "it runs");

            // An attempt that finds QEMU ended cannot store the VM's state, and keeps its disk.
            let jobs = self.fabric.operator.jobs(&vm.name).await;
            let mut warnings = jobs.iter().flat_map(|job| &job.warnings);
            let is_kept = warnings.any(|text| text.contains("could not be stored"));
            assert_eq!(vm.old_disk.is_deleted(), !is_kept, "{jobs:?}");
        }
        let file = self.fabric.dir().join(format!("vms/{}.json", vm.name));
        let definition: Value =
            serde_json::from_slice(&std::fs::read(&file).expect("defined")).expect("JSON");
        vm.assert_restored_to(definition["disks"][0]["path"].as_str().expect("a disk").as_ref())
            .await;
        std::fs::remove_file(file).expect("removed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_go_on_when_the_agent_is_killed_at_every_step() {
    let Some(mut host) = PlainHost::start().await else { return };
    for kind in [SweptJob::Instant, SweptJob::InPlace] {
        sweep(&mut host, kind, Victim::Agent, SweepMode::OneJob).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes: .ci/full kills"]
async fn restores_go_on_after_any_single_crash() {
    let Some(mut host) = PlainHost::start().await else { return };
    sweep_singly(&mut host, &[Victim::Qemu, Victim::Host, Victim::Agent]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollbacks_go_on_when_the_agent_or_its_host_dies_at_every_step() {
    let Some(mut host) = PlainHost::start().await else { return };
    sweep(&mut host, SweptJob::Rollback, Victim::Agent, SweepMode::OneJob).await;
    sweep(&mut host, SweptJob::Rollback, Victim::Host, SweepMode::OneJob).await;
}
