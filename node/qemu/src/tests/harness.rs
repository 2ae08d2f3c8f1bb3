//! Starts real QEMU processes without a guest, and agents for them.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::CheckpointRequest;
use outrider_hypervisor::config::{ByteCount, QemuConfig};
use outrider_hypervisor::lease::Lease;
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::{FabricId, JobId, LeaseEpoch, VmGuid};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::Qemu;
use crate::image::scratch_key::ScratchKey;
use crate::monitor::commands;
use crate::monitor::qmp::Qmp;
use crate::monitor::wire;
use crate::names;

pub(super) const PLAIN: CheckpointRequest =
    CheckpointRequest { quiesce: false, truncate_logs: false };
pub(super) const NAME: &str = "Outrider 0b7f-job 1 4";
pub(super) const MIB: u64 = 1 << 20;
pub(super) const DEADLINE: Duration = Duration::from_secs(60);

/// The emulator of this machine, or the one in `OUTRIDER_QEMU`.
pub(super) fn qemu() -> OsString {
    std::env::var_os("OUTRIDER_QEMU").unwrap_or_else(|| "qemu-system-x86_64".into())
}

/// The emulator of the VM at the target of a migration. `OUTRIDER_QEMU_TARGET` may name one of
/// another version.
fn qemu_at_target() -> OsString {
    std::env::var_os("OUTRIDER_QEMU_TARGET").unwrap_or_else(qemu)
}

/// Whether QEMU or its tools are missing. The test is then reported as skipped.
pub(super) fn qemu_is_missing() -> bool {
    !outrider_prerequisites::have(&[&qemu().to_string_lossy(), "qemu-img", "qemu-io", "qemu-nbd"])
}

pub(super) fn lease() -> Lease {
    let clock = Arc::new(SystemClock::new());
    let lease = Lease::granted(
        JobId::random(),
        LeaseEpoch(1),
        Duration::from_secs(3600),
        false,
        clock.clone(),
    );
    lease.renew(clock.monotonic());
    lease
}

/// A host: a folder of sockets and an agent's view of it.
pub(super) struct Host {
    pub(super) folder: PathBuf,
    pub(super) fabric: FabricId,
}

impl Host {
    pub(super) fn new(folder: &Path, fabric: FabricId) -> Self {
        std::fs::create_dir_all(folder).expect("a folder");
        Self { folder: folder.to_owned(), fabric }
    }

    pub(super) async fn agent(&self) -> Arc<Qemu> {
        self.agent_with(|_| {}).await
    }

    pub(super) async fn agent_with(&self, change: impl FnOnce(&mut QemuConfig)) -> Arc<Qemu> {
        let mut config = QemuConfig {
            sockets: self.folder.clone(),
            images: vec![self.folder.clone()],
            scratch: None,
            scratch_limit: ByteCount(1 << 30),
            freeze: Duration::from_secs(5),
            guest_agent: Duration::from_millis(500),
            max_read_rate: None,
            read_depth: 2,
        };
        change(&mut config);
        let scratch = self.folder.join("scratch");
        let started =
            Qemu::start(config, &scratch, &scratch, self.fabric, TaskGroup::new("test")).await;
        Arc::new(started.expect("an agent"))
    }
}

/// A QEMU process and its second monitor.
pub(super) struct Vm {
    pub(super) child: Child,
    pub(super) control: Qmp,
    _tasks: TaskGroup,
    pub(super) guid: VmGuid,
}

impl Drop for Vm {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Vm {
    /// Starts a VM with these images, in this order (qcow2 by extension, otherwise raw).
    pub(super) async fn start(host: &Host, guid: VmGuid, images: &[&Path], more: &[&str]) -> Self {
        let control = host.folder.join("web.control");
        let arrives = more.contains(&"-incoming");
        let mut command = Command::new(if arrives { qemu_at_target() } else { qemu() });
        // A machine type that all versions support, so that a VM can move between two of them.
        command.args(["-name", "web", "-machine", "pc-q35-7.2,accel=tcg", "-m", "64"]);
        command.args(["-display", "none", "-nodefaults", "-S", "-uuid", &guid.to_string()]);
        for (id, path) in [("outrider", host.folder.join("web.qmp")), ("control", control.clone())]
        {
            let _ = std::fs::remove_file(&path);
            let socket = format!("socket,id={id},path={},server=on,wait=off", path.display());
            command.args(["-chardev", &socket, "-mon", &format!("chardev={id},mode=control")]);
        }
        for (i, image) in images.iter().enumerate() {
            let format =
                if image.extension().is_some_and(|e| e == "qcow2") { "qcow2" } else { "raw" };
            let node = json!({
                "driver": format, "node-name": format!("d{i}"),
                "file": { "driver": "file", "filename": image },
            });
            command.args(["-blockdev", &node.to_string()]);
            command.args(["-device", &format!("virtio-blk-pci,id=disk{i},drive=d{i}")]);
        }
        let child = command.args(more).stdout(Stdio::null()).spawn().expect("QEMU starts");
        let tasks = TaskGroup::new("control");
        let control = until("QEMU listens", || async {
            Qmp::connect(&control, &tasks.spawner()).await.ok().map(|(qmp, _)| qmp)
        })
        .await;
        Self { child, control, _tasks: tasks, guid }
    }

    /// Starts a VM whose second disk is a new LUKS container of 4 MiB.
    pub(super) async fn start_with_luks(
        host: &Host,
        guid: VmGuid,
        plain_image: &Path,
        locked_image: &Path,
    ) -> Self {
        let key = ScratchKey::random();
        let header = key.container_header(locked_image).expect("a header");
        std::fs::write(locked_image, [header, vec![0; 4 << 20]].concat()).expect("written");

        let key_file = locked_image.with_extension("key");
        std::fs::write(&key_file, key.passphrase()).expect("written");
        let secret = format!("secret,id=key,file={}", key_file.display());
        let node = format!(
            "driver=luks,node-name=d1,key-secret=key,file.driver=file,file.filename={}",
            locked_image.display()
        );

        let options =
            ["-object", &secret, "-blockdev", &node, "-device", "virtio-blk-pci,id=disk1,drive=d1"];
        Self::start(host, guid, &[plain_image], &options).await
    }

    pub(super) async fn ask(&self, command: &'static str, arguments: Value) -> Value {
        self.control.execute(wire::Command::new(command, arguments)).await.expect(command)
    }

    /// Simulates a write by the guest.
    pub(super) async fn write(&self, disk: usize, byte: u8, offset: u64, len: u64) {
        let line = format!(
            "qemu-io -d /machine/peripheral/disk{disk}/virtio-backend \"write -P {byte} {offset} {len}\""
        );
        let said = self.ask("human-monitor-command", json!({ "command-line": line })).await;
        // The command prints its result to QEMU's standard output, and returns only errors.
        assert_eq!(said.as_str().map(str::trim), Some(""), "{said}");
    }

    /// Everything of Outrider in this QEMU: nodes, exports, the NBD server, bitmaps.
    pub(super) async fn ours(&self) -> Vec<String> {
        let nodes = self.ask("query-named-block-nodes", json!({ "flat": true })).await;
        let mut found = Vec::new();
        for node in nodes.as_array().expect("nodes") {
            let name = node["node-name"].as_str().unwrap_or_default();
            if names::parse_node(name).is_some() {
                found.push(name.to_owned());
            }
            for bitmap in node["dirty-bitmaps"].as_array().into_iter().flatten() {
                found.extend(bitmap["name"].as_str().map(|b| format!("{name}/{b}")));
            }
        }
        found.extend(crate::checkpoint::exports::export_ids(&self.control).await.expect("exports"));
        found
    }

    pub(super) async fn end(mut self) {
        let _ = self.control.execute(commands::quit()).await;
        let _ = tokio::task::block_in_place(|| self.child.wait());
    }
}

pub(super) async fn until<T, F: Future<Output = Option<T>>>(
    what: &str,
    mut look: impl FnMut() -> F,
) -> T {
    let until = Instant::now() + DEADLINE;
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(Instant::now() < until, "stuck: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub(super) fn qcow2(path: &Path, size: u64) {
    let made = Command::new("qemu-img")
        .args(["create", "-q", "-f", "qcow2"])
        .arg(path)
        .arg(size.to_string())
        .status();
    assert!(made.is_ok_and(|s| s.success()));
}

pub(super) async fn seen(agent: &Arc<Qemu>, guid: VmGuid) {
    until("the agent sees the VM", || async { agent.fleet.find(guid) }).await;
}
