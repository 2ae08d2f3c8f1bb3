//! The sweeps of [`crate::faults::kills`] on a real libvirtd.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_tests::restores::in_place;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, eventually};

use super::daemon::IMAGES;
use super::fixture::LibvirtFabric;
use crate::faults::kills::qemu::SweptVm;
use crate::faults::kills::{
    SweepMode, SweptHost, SweptJob, Victim, breakpoints, sweep, sweep_singly,
};

const CLUSTER_BYTES: usize = 64 << 10;

struct LibvirtHost {
    vm: Option<SweptVm>,
    writes: usize,
    fabric: LibvirtFabric,
}

impl LibvirtHost {
    async fn start() -> Option<Self> {
        let mut fabric = LibvirtFabric::start(1, "").await?;
        let agent = breakpoints::agent(fabric.fabric.dir()).behind(fabric.hosts[0].runner());
        fabric.agents[0].start_as(agent);
        Some(Self { vm: None, writes: 0, fabric })
    }

    /// Writes and flushes a cluster through the disk device, if the restored VM runs.
    fn write_as_guest(&mut self) {
        let vm = self.vm.as_mut().expect("prepared");
        self.writes += 1;
        let offset = self.writes * CLUSTER_BYTES;
        let write = format!(
            "qemu-monitor-command {} --hmp 'qemu-io -d /machine/peripheral/virtio-disk0/virtio-backend \
             \"write -q -f -P 7 {offset} {CLUSTER_BYTES}\"'",
            vm.name
        );
        if self.fabric.hosts[0].try_virsh(&write).is_ok() {
            vm.content[offset..][..CLUSTER_BYTES].fill(7);
        }
    }
}

impl SweptHost for LibvirtHost {
    fn fabric(&self) -> &Fabric {
        &self.fabric.fabric
    }

    async fn prepare(&mut self, name: &str) -> api::RecoveryPoint {
        let fabric = &self.fabric;
        let vm = SweptVm::create(name, &fabric.image(""));
        let xml = format!(
            "<domain type='qemu'><name>{name}</name><uuid>{}</uuid><memory unit='MiB'>16</memory>\
             <os><type arch='x86_64'>hvm</type></os><devices><controller type='usb' model='none'/>\
             <disk type='file'><driver type='raw'/><source file='{IMAGES}/{name}.raw'/><target dev='vda'/></disk>\
             </devices></domain>",
            vm.uuid
        );
        std::fs::write(fabric.image("domain.xml"), xml).expect("written");
        fabric.hosts[0]
            .virsh(&format!("define {IMAGES}/domain.xml; autostart {name}; start {name}"));
        fabric.known(name, 0, "running").await;
        let point = fabric.operator().backed_up(name, BackupKind::Full).await;
        vm.change_original();
        (self.vm, self.writes) = (Some(vm), 0);
        point
    }

    async fn kill(&mut self, victim: Victim, step: &str) {
        // Not near the end of the copy, where the guest's flush would stand in for the agent's.
        if step == "before send block-stream" || step.ends_with("unlink outrider.restore.json") {
            self.write_as_guest();
        }
        let kills = |process| victim == process || victim == Victim::Host;
        if kills(Victim::Agent) {
            self.fabric.agents[0].kill();
        }
        if kills(Victim::Libvirtd) {
            self.fabric.hosts[0].kill().await;
        }
        if kills(Victim::Qemu) {
            self.vm.as_ref().expect("prepared").kill().await;
        }
        if kills(Victim::Agent) {
            self.fabric.agents[0].restart();
        }
    }

    async fn assert_whole_or_hidden(&self, _point: &api::RecoveryPoint) {
        self.vm.as_ref().expect("prepared").assert_whole_or_hidden();
    }

    async fn verify_rollback(&mut self, _point: &api::RecoveryPoint, victim: Victim) {
        let vm = self.vm.take().expect("prepared");
        let daemon = &self.fabric.hosts[0];
        let name = &vm.name;
        assert_eq!(daemon.virsh("list --all --autostart --uuid"), vm.uuid.to_string());
        if matches!(victim, Victim::Agent | Victim::Libvirtd) {
            self.fabric.known(name, 0, "running").await;
        }

        vm.assert_rolled_back().await;
        eventually("it is removed", async || daemon.try_virsh(&format!("undefine {name}"))).await;
    }

    async fn verify(&mut self, _point: &api::RecoveryPoint, victim: Victim) {
        let (vm, daemon) = (self.vm.take().expect("prepared"), &self.fabric.hosts[0]);
        let name = &vm.name;
        assert_eq!(daemon.virsh("list --all --name"), *name, "no other domain is left");
        assert_eq!(daemon.virsh("list --all --autostart --name"), *name);
        if matches!(victim, Victim::Agent | Victim::Libvirtd) {
            assert_eq!(daemon.virsh(&format!("domstate {name}")), "running");
        }
        assert!(vm.old_disk.is_deleted(), "the replaced disk is removed");
        vm.assert_restored_to(&self.fabric.image(&daemon.disk(name, "vda"))).await;
        eventually("it is removed", async || daemon.try_virsh(&format!("undefine {name}"))).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_has_all_its_data_before_its_header_drops_the_recovery_point() {
    let Some(mut host) = LibvirtHost::start().await else { return };
    let point = host.prepare("web").await;
    let mut breakpoints = breakpoints::Breakpoints::set(host.fabric().dir());
    let request = api::RestoreRequest { instant: true, ..in_place(&point) };
    host.fabric().operator.restore(request).await.expect("it starts");
    let detaching = async { while breakpoints.next().await.name != "after send blockpull" {} };
    tokio::time::timeout(4 * DEADLINE, detaching).await.expect("a block pull");
    // The agent stays at its next breakpoint, so it neither flushes nor repairs the image.
    let daemon = &host.fabric.hosts[0];
    let image = daemon.disk("web", "vda");
    eventually("the header has no backing file", async || {
        let info = daemon.try_run(&["qemu-img", "info", "-U", &image])?;
        if info.contains("backing file") { Err(info) } else { Ok(()) }
    })
    .await;
    host.vm.as_ref().expect("prepared").assert_content(&host.fabric.image(&image)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instant_recovery_goes_on_when_the_agent_is_killed_at_every_step() {
    let Some(mut host) = LibvirtHost::start().await else { return };
    sweep(&mut host, SweptJob::Instant, Victim::Agent, SweepMode::OneJob).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes: .ci/full kills"]
async fn restores_go_on_when_the_host_crashes_at_every_step() {
    let Some(mut host) = LibvirtHost::start().await else { return };
    for kind in [SweptJob::InPlace, SweptJob::Instant] {
        sweep(&mut host, kind, Victim::Host, SweepMode::OneJob).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes about an hour: .ci/full kills"]
async fn restores_go_on_after_any_single_crash() {
    let Some(mut host) = LibvirtHost::start().await else { return };
    sweep_singly(&mut host, &[Victim::Libvirtd, Victim::Host, Victim::Qemu, Victim::Agent]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollbacks_go_on_when_the_agent_or_its_host_dies_at_every_step() {
    let Some(mut host) = LibvirtHost::start().await else { return };
    sweep(&mut host, SweptJob::Rollback, Victim::Agent, SweepMode::OneJob).await;
    sweep(&mut host, SweptJob::Rollback, Victim::Host, SweepMode::OneJob).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_that_is_refreshed_during_a_rollback_finds_its_volume_again() {
    let Some(LibvirtHost { fabric, .. }) = LibvirtHost::start().await else { return };
    let host = &fabric.hosts[0];
    super::in_place::shell(&fabric, "head -c 1M /dev/urandom >web.raw");
    let xml = "<domain type='qemu'><name>web</name><memory unit='MiB'>16</memory>\
        <os><type arch='x86_64'>hvm</type></os><devices><disk type='volume'><driver type='raw'/>\
        <source pool='vms' volume='web.raw'/><target dev='vda'/></disk></devices></domain>";
    std::fs::write(fabric.image("domain.xml"), xml).expect("written");
    host.virsh(&format!("pool-create-as vms dir --target {IMAGES}"));
    host.virsh(&format!("define {IMAGES}/domain.xml; start web"));
    fabric.known("web", 0, "running").await;
    let point = fabric.operator().backed_up("web", BackupKind::Full).await;
    super::switches::guest_write(host, 0, "-P 7 0 64k");

    let mut steps = breakpoints::Breakpoints::set(fabric.fabric.dir());
    let job = SweptJob::Rollback.start(fabric.operator(), &point).await;
    let step = steps.until("committed").await;
    host.virsh("pool-refresh vms");
    drop((step, steps));

    fabric.operator().done(&job.job_id).await;
    assert_eq!(host.virsh("domstate web"), "running");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_that_is_paused_for_its_way_back_goes_on_when_the_server_is_lost() {
    for kind in [SweptJob::Rollback, SweptJob::InPlace] {
        let Some(mut host) = LibvirtHost::start().await else { return };
        let point = host.prepare("web").await;

        let mut steps = breakpoints::Breakpoints::set(host.fabric.fabric.dir());
        kind.start(host.fabric.operator(), &point).await;
        let step = steps.until("after send suspend").await;
        host.fabric.fabric.coordinators[0].kill();
        drop((step, steps));

        for expected in ["paused", "running"] {
            eventually(expected, async || match host.fabric.hosts[0].virsh("domstate web") {
                state if state == expected => Ok(()),
                state => Err(state),
            })
            .await;
        }
    }
}
