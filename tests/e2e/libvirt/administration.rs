//! The administrator's tools work before, during and after a backup, and each next point equals what
//! was written to the disk.

mod images;
mod ledger;
mod random;
mod restores;
mod site;

use outrider_api::BackupKind;
use outrider_tests::binary::Program;
use outrider_tests::eventually;
use rand::RngExt;

use super::daemon::IMAGES;
use super::fixture::{LibvirtFabric, SLOW};
use super::tracked_vm::TrackedVm;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Nothing,
    ExternalSnapshot,
    /// Merges the top image into the one below it.
    Commit,
    Pull,
    /// Takes an internal snapshot, writes, reverts to it, and deletes it.
    InternalSnapshotAndRevert,
    Resize,
    ManagedSave,
    /// Turns the domain off if it runs, and starts it otherwise.
    TogglePower,
    KillQemu,
    Clone,
    Redefine,
    RestartDaemon,
    Migrate,
}

use Operation::*;

impl TrackedVm<'_> {
    async fn perform(&mut self, operation: Operation) {
        println!("{operation:?}");
        let (name, daemon, tag) = (self.name, self.daemon(), self.random.random::<u32>());
        let needs_running = matches!(operation, Commit | Pull | ManagedSave | KillQemu | Migrate);
        if needs_running && !self.is_running() {
            self.virsh("start VM");
        }
        match operation {
            Nothing => {}
            ExternalSnapshot => {
                drop(
                    self.virsh(&format!("snapshot-create-as VM s{tag} --disk-only --no-metadata")),
                );
            }
            Commit if self.virsh("dumpxml VM").contains("<backingStore type") => {
                self.virsh("blockcommit VM vda --active --shallow --pivot");
            }
            Commit => {}
            Pull => drop(self.virsh("blockpull VM vda --wait")),
            InternalSnapshotAndRevert => {
                let then = self.content.clone();
                self.virsh("snapshot-create-as VM internal");
                if !self.is_running() {
                    self.until_untracked().await;
                }
                self.write();
                self.virsh("snapshot-revert VM internal");
                self.content = then;
                self.virsh("snapshot-delete VM internal");
            }
            Resize => {
                let size = self.content.len() + (1 << 20);
                self.content.resize(size, 0);
                match self.is_running() {
                    true => self.virsh(&format!("blockresize VM vda {size}B")),
                    false => daemon.run(&[
                        "qemu-img",
                        "resize",
                        &daemon.disk(name, "vda"),
                        &size.to_string(),
                    ]),
                };
            }
            ManagedSave => {
                self.virsh("managedsave VM");
                self.virsh("start VM");
            }
            TogglePower => {
                drop(self.virsh(if self.is_running() { "destroy VM" } else { "start VM" }));
            }
            KillQemu => {
                daemon.run(&[
                    "sh",
                    "-c",
                    &format!("kill -KILL $(cat /run/libvirt/qemu/{name}.pid)"),
                ]);
                eventually("libvirt sees the end", async || {
                    daemon.try_virsh(&format!("start {name}"))
                })
                .await;
                eventually("inconsistent bitmaps are removed", async || {
                    let disks =
                        self.virsh(r#"qemu-monitor-command VM '{"execute":"query-block"}'"#);
                    if disks.contains(r#""inconsistent":true"#) { Err(disks) } else { Ok(()) }
                })
                .await;
            }
            Clone => {
                self.turn_off();
                let clone = format!("clone{tag}");
                daemon.run(&[
                    "virt-clone",
                    "--connect",
                    "qemu:///system",
                    "-o",
                    name,
                    "-n",
                    clone.as_str(),
                    "--auto-clone",
                ]);
                self.fabric.known(&clone, self.host, "off").await;
                self.virsh(&format!("undefine {clone} --remove-all-storage"));
            }
            Redefine => {
                let file = format!("{IMAGES}/{name}.xml");
                std::fs::write(self.fabric.image(&file), self.virsh("dumpxml VM --inactive"))
                    .expect("written");
                self.virsh("undefine VM");
                self.virsh(&format!("define {file}"));
            }
            RestartDaemon => daemon.restart().await,
            Migrate => self.migrate(if tag % 2 == 0 { "--undefinesource" } else { "" }),
        }
        self.fabric.known(name, self.host, if self.is_running() { "running" } else { "off" }).await;
    }

    fn turn_off(&self) {
        if self.is_running() {
            self.virsh("destroy VM");
        }
    }

    /// Waits until the agent has noticed an internal snapshot of a domain that is off. libvirt runs no
    /// hook when it reverts such a domain.
    async fn until_untracked(&self) {
        eventually("the bitmaps are removed", async || {
            let daemon = self.daemon();
            let info = daemon.run(&["qemu-img", "info", "-U", &daemon.disk(self.name, "vda")]);
            if info.contains("outrider-") { Err(info) } else { Ok(()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revert_works_without_the_agent() {
    let Some(mut fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut vm = TrackedVm::install(&fabric, "web", 8, 6).await;
    // The XML escapes this name.
    vm.virsh(&format!(
        r#"snapshot-create-as VM odd --disk-only --no-metadata --diskspec "vda,file={IMAGES}/it's a&b.qcow2""#
    ));
    // A snapshot of the running VM, and one that was taken while it was off.
    for (commands, state) in [
        ("snapshot-create-as VM s; snapshot-revert VM s", "running"),
        ("destroy VM; snapshot-create-as VM s; start VM; snapshot-revert VM s", "shut off"),
    ] {
        vm.write();
        vm.back_up().await;
        vm.write();
        vm.back_up_incrementally("nothing").await;
        let TrackedVm { content, random, .. } = vm;
        fabric.agents[0].kill();
        fabric.hosts[0].virsh(&commands.replace(" VM", " web"));
        assert_eq!(fabric.hosts[0].virsh("domstate web"), state);
        fabric.hosts[0].virsh("snapshot-delete web s");
        fabric.agents[0].restart();
        fabric.agents[0].ready().await;
        fabric.known("web", 0, state.trim_start_matches("shut ")).await;
        vm = TrackedVm { fabric: &fabric, name: "web", host: 0, content, random };
    }
    vm.back_up().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_reload_for_the_hook_is_reported_and_retried() {
    let Some(mut fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut vm = TrackedVm::install(&fabric, "web", 8, 7).await;
    vm.write();
    vm.back_up().await;

    // A daemon that has never seen the hook, and whose process the agent cannot find.
    fabric.agents[0].kill();
    let daemon = &fabric.hosts[0];
    daemon.run(&["rm", "-r", "/etc/libvirt/hooks"]);
    daemon.restart().await;
    daemon.run(&["mv", "/run/libvirtd.pid", "/run/hidden.pid"]);
    let config = fabric.fabric.dir().join("node-kvm1.toml");
    let doctor_reports = async |text: &str| {
        eventually(&format!("the doctor reports {text}"), async || {
            let mut doctor = Program::native().behind(daemon.runner()).command();
            let output =
                doctor.args(["node", "doctor", "--json", "--config"]).arg(&config).output();
            let json: serde_json::Value =
                serde_json::from_slice(&output.expect("it runs").stdout).expect("JSON");
            let findings = json["findings"].as_array().expect("findings");
            let hook = findings.iter().find(|finding| finding["what"] == "hook");
            let hook = hook.expect("a finding about the hook").to_string();
            if hook.contains(text) { Ok(()) } else { Err(hook) }
        })
        .await;
    };
    fabric.agents[0].restart();
    doctor_reports("could not reload libvirtd").await;

    daemon.run(&["mv", "/run/hidden.pid", "/run/libvirtd.pid"]);
    doctor_reports(r#""good""#).await;
    fabric.agents[0].kill();
    let blocks = daemon.virsh("qemu-monitor-command web query-named-block-nodes");
    assert!(blocks.contains("outrider-"), "the revert needs the hook only with a bitmap: {blocks}");
    daemon.virsh("snapshot-create-as web s; snapshot-revert web s");
    assert_eq!(daemon.virsh("domstate web"), "running");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_point_after_an_operation_equals_the_disk() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut vm = TrackedVm::install(&fabric, "web", 8, 1).await;
    let definition = vm.virsh("dumpxml VM --inactive");
    vm.back_up().await;
    assert_eq!(vm.virsh("dumpxml VM --inactive"), definition, "a backup does not change the VM");
    for (operations, stays_incremental) in [
        (&[Nothing][..], true),
        (&[ExternalSnapshot, Commit], true),
        (&[ExternalSnapshot], true),
        (&[Commit], false),
        (&[ManagedSave, Redefine, RestartDaemon], true),
        (&[InternalSnapshotAndRevert], false),
        (&[Clone], true),
        (&[ExternalSnapshot], true),
        (&[InternalSnapshotAndRevert], false),
        (&[TogglePower], true),
        (&[ExternalSnapshot, Pull], false),
        (&[Resize], false),
        // The save stores the bitmap, so the crash leaves it inconsistent.
        (&[ManagedSave, KillQemu, Resize], false),
        (&[Nothing], true),
    ] {
        for operation in operations {
            vm.write();
            vm.perform(*operation).await;
        }
        vm.write();
        match stays_incremental {
            true => vm.back_up_incrementally(&format!("{operations:?}")).await,
            false => drop(vm.back_up().await),
        }
    }

    // A revert works right after a backup, too.
    let then = vm.content.clone();
    vm.virsh("snapshot-create-as VM kept");
    vm.write();
    let point = vm.back_up().await;
    assert!(point.reasons.iter().any(|reason| reason.contains("internal snapshots")), "{point:?}");
    vm.virsh("snapshot-revert VM kept");
    vm.content = then;
    vm.virsh("managedsave VM");
    assert_eq!(vm.back_up().await.consistency, "crash", "the point lacks the memory");
    vm.virsh("start VM");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes; .ci/full runs it"]
async fn a_backup_yields_to_the_administrator_and_continues() {
    let Some(fabric) = LibvirtFabric::start(1, SLOW).await else { return };
    let mut vm = TrackedVm::install(&fabric, "web", 14, 2).await;

    // Without an interruption, the point shows the disk as it was when the job began.
    let then = vm.content.clone();
    let job = fabric.in_mid_backup("web").await;
    vm.write();
    vm.perform(RestartDaemon).await;
    vm.write();
    let job = fabric.operator().done(&job.job_id).await;
    assert!(vm.disk_of(&job.point_id) == then, "{job:?}");

    for operation in
        [ExternalSnapshot, ManagedSave, InternalSnapshotAndRevert, TogglePower, TogglePower]
    {
        vm.write();
        let job = fabric.in_mid_backup("web").await;
        vm.perform(operation).await;
        let job = fabric.operator().done(&job.job_id).await;
        assert!(vm.disk_of(&job.point_id) == vm.content, "{operation:?}: {job:?}");
    }

    // libvirt refuses these during a backup job, so the administrator aborts it: one command follows at
    // once, the other after the agent has noticed.
    for (operation, is_late) in [(Resize, false), (Commit, true)] {
        vm.write();
        let job = fabric.in_mid_backup("web").await;
        vm.virsh("domjobabort VM");
        if is_late {
            eventually("the backup waits", async || {
                let now = fabric.operator().job(&job.job_id).await.map_err(|e| e.to_string())?;
                if now.reason.contains("has to wait") { Ok(()) } else { Err(format!("{now:?}")) }
            })
            .await;
        }
        vm.perform(operation).await;
        let job = fabric.operator().done(&job.job_id).await;
        assert!(vm.disk_of(&job.point_id) == vm.content, "{operation:?}: {job:?}");
    }
    assert!(vm.daemon().disk("web", "vda").ends_with("/web.qcow2"), "the snapshot is merged");
    vm.write();
    vm.back_up_incrementally("an aborted job").await;
    assert!(vm.virsh("domjobinfo VM").contains("None"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migrated_vm_can_be_saved_and_migrated_again_after_a_backup() {
    let Some(fabric) = LibvirtFabric::start(2, "").await else { return };
    let mut vm = TrackedVm::install(&fabric, "web", 8, 5).await;
    // Only its owner can open an image that libvirt has made.
    vm.perform(ExternalSnapshot).await;
    vm.back_up().await;
    for operation in [Migrate, Migrate, ManagedSave] {
        vm.write();
        vm.perform(operation).await;
        vm.back_up_incrementally(&format!("{operation:?}")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_agent_ends_the_backup_job_of_its_predecessor() {
    let Some(mut fabric) = LibvirtFabric::start(1, SLOW).await else { return };
    let content = TrackedVm::install(&fabric, "web", 12, 3).await.content;
    let job = fabric.in_mid_backup("web").await;
    fabric.agents[0].restart();
    let job = fabric.operator().done(&job.job_id).await;
    assert!(
        std::fs::read(fabric.export(&job.point_id).join("web.raw")).expect("a disk") == content
    );
    assert!(fabric.hosts[0].virsh("domjobinfo web").contains("None"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_was_backed_up_through_a_second_monitor_keeps_its_history() {
    let Some(mut fabric) = LibvirtFabric::start(1, "").await else { return };
    let monitor = format!(
        "socket,id=outrider,path={}/web.qmp,server=on,wait=off",
        fabric.socket_folder("sockets")
    );
    let TrackedVm { content, random, .. } = TrackedVm::install(&fabric, "web", 8, 4).await;
    let arguments =
        format!("--qemu-commandline=-chardev {monitor} -mon chardev=outrider,mode=control");
    fabric.hosts[0].virsh("destroy web");
    fabric.hosts[0].run(&["virt-xml", "--connect", "qemu:///system", "web", "--edit", &arguments]);
    let [through_monitor, through_libvirt] =
        ["qemu", "libvirt"].map(|kind| fabric.agent_config("kvm1", kind, ""));
    fabric.known("web", 0, "off").await;
    fabric.agents[0].restart_with(&through_monitor);
    fabric.hosts[0].virsh("start web");
    fabric.known("web", 0, "running").await;
    fabric.operator().backed_up("web", BackupKind::Full).await;

    fabric.agents[0].restart_with(&through_libvirt);
    fabric.agents[0].ready().await;
    let mut vm = TrackedVm { fabric: &fabric, name: "web", host: 0, content, random };
    vm.write();
    vm.back_up_incrementally("the change of the backend").await;
    assert_eq!(fabric.operator().points("web").await.len(), 2);

    // Such a host has no hook, so its agent has to make way for a revert.
    fabric.agents[0].restart_with(&through_monitor);
    fabric.agents[0].ready().await;
    let daemon = &fabric.hosts[0];
    daemon.run(&["rm", "/etc/libvirt/hooks/qemu.d/outrider"]);
    daemon.virsh("snapshot-create-as web first");
    eventually("the stored bitmap is removed", async || {
        let disks = daemon.virsh("qemu-monitor-command web query-block");
        if disks.contains("outrider-") { Err(disks) } else { Ok(()) }
    })
    .await;
    let point = fabric.operator().backed_up("web", BackupKind::Incremental).await;
    assert!(point.reasons.iter().any(|reason| reason.contains("snapshot-revert")), "{point:?}");
    fabric.agents[0].kill();
    daemon.virsh("snapshot-create-as web second; snapshot-revert web second");
    assert_eq!(daemon.virsh("domstate web"), "running");
}
