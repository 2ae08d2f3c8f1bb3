//! Boot checks of restored VMs, on real QEMU processes. The disks have a boot sector that prints
//! text, or none.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::{
    BootCheck, BootEvidence, BootReport, BootTest, NetworkMapping, NewVm, RestoreTarget,
};
use outrider_proto::ids::{FabricId, VmGuid};
use serde_json::json;

use super::harness::DEADLINE;
use super::harness::Host;
use super::harness::MIB;
use super::harness::lease;
use super::harness::qemu;
use super::harness::qemu_is_missing;
use crate::Qemu;
use crate::monitor::wire::Command;

/// A boot sector that writes a zero-terminated text to the first serial port, and halts.
/// It turns interrupts off, because the firmware's timer also writes to that port, and would split the text.
fn says(text: &str) -> Vec<u8> {
    let mut code = vec![
        0xfa, 0x31, 0xc0, 0x8e, 0xd8, 0xfc, // cli; xor ax,ax; mov ds,ax; cld
        0xbe, 0x17, 0x7c, // mov si,text
        0xac, 0x84, 0xc0, 0x74, 0x06, // lodsb; test al,al; jz end
        0xba, 0xf8, 0x03, 0xee, 0xeb, 0xf5, // mov dx,3f8h; out dx,al; jmp lodsb
        0xf4, 0xeb, 0xfd, // end: hlt; jmp end
    ];
    code.extend(text.bytes());
    code.push(0);
    boot_sector(code)
}

/// A boot sector that shows an unchanging picture of 640 x 480 in two colors.
fn draws() -> Vec<u8> {
    boot_sector(vec![
        0xb8, 0x02, 0x4f, 0xbb, 0x01, 0x01, 0xcd, 0x10, // mode 101h by the VESA BIOS
        0xb8, 0x00, 0xa0, 0x8e, 0xc0, 0x31, 0xff, 0xb9, 0xff,
        0xff, // es:di = a000:0, cx = ffffh
        0xb0, 0x0f, 0xfc, 0xf3, 0xaa, // mov al,15; cld; rep stosb
        0xf4, 0xeb, 0xfd,
    ])
}

fn boot_sector(mut code: Vec<u8>) -> Vec<u8> {
    code.resize(510, 0);
    code.extend([0x55, 0xaa]);
    code
}

/// A VM that a restore has defined on a host, with the file of its console.
struct Restored {
    agent: Arc<Qemu>,
    vm: VmGuid,
    console: PathBuf,
}

impl Restored {
    async fn new(folder: &Path, boot_sector: &[u8], more: &[&str]) -> Self {
        let host = Host::new(folder, FabricId::random());
        let agent = host.agent().await;
        let (disk, console) = (folder.join("d.raw"), folder.join("web.console"));
        let mut content = boot_sector.to_vec();
        content.resize(usize::try_from(MIB).expect("small"), 0);
        std::fs::write(&disk, content).expect("written");
        let socket = |id: &str, name: &str| {
            format!("socket,id={id},path={},server=on,wait=off", folder.join(name).display())
        };
        let mut argv: Vec<String> =
            [&*qemu().to_string_lossy(), "-name", "old", "-machine", "q35,accel=tcg,graphics=off"]
                .map(str::to_owned)
                .to_vec();
        let node = json!({ "driver": "raw", "node-name": "d0", "file": { "driver": "file", "filename": "/old.raw" } });
        let all = [
            "-m",
            "64",
            "-display",
            "none",
            "-nodefaults",
            "-chardev",
            &socket("outrider", "old.qmp"),
            "-mon",
            "chardev=outrider,mode=control",
            "-blockdev",
            &node.to_string(),
            "-device",
            "virtio-blk-pci,id=disk0,drive=d0",
            "-netdev",
            "tap,fd=99,id=n0",
            "-device",
            "virtio-net-pci,netdev=n0,romfile=,mac=52:54:00:00:00:01",
            "-chardev",
            &format!("file,id=c,append=on,path={}", folder.join("old.console").display()),
            "-serial",
            "chardev:c",
        ];
        argv.extend(all.iter().chain(more).map(|s| (*s).to_owned()));
        let definition = json!({
            "format": "outrider-qemu-vm/1", "name": "old", "uuid": VmGuid::random().to_string(), "argv": argv, "cwd": "/",
            "qmp": folder.join("old.qmp"), "qga": folder.join("old.qga"),
            "disks": [{ "slot": "disk0", "path": "/old.raw", "format": "raw", "size": MIB }],
        });
        let file = folder.join("vm.json");
        std::fs::write(&file, definition.to_string()).expect("written");
        let new = NewVm {
            definition: file,
            folder: folder.to_owned(),
            name: "web".into(),
            disks: vec![("disk0".into(), disk)],
            // QEMU itself verifies the rewritten adapters.
            networks: NetworkMapping { disconnect: true, ..NetworkMapping::default() },
            ..NewVm::default()
        };
        let vm = agent.define_vm(&lease(), &new).await.expect("defined").vm;
        Self { agent, vm, console }
    }

    async fn boot(&self, check: BootCheck) -> BootReport {
        assert_eq!(self.agent.boot_obstacle(&check), None);
        self.agent.boot_vm(&lease(), self.vm, &check).await.expect("it starts")
    }

    async fn end(&self) {
        self.agent.stop_vm(&lease(), self.vm).await.expect("it ends");
    }
}

fn check() -> BootCheck {
    BootCheck { timeout: DEADLINE, text: None, screen: false, port: None }
}

fn brief() -> BootCheck {
    BootCheck { timeout: Duration::from_secs(5), ..check() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_boot_is_detected_on_the_console_and_never_reported_without_evidence() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let good = Restored::new(&dir.path().join("good"), &says("hello\r\nweb login: "), &[]).await;
    // Output of an earlier VM of the same name is not a sign.
    std::fs::write(&good.console, "old login: \n").expect("written");
    let other = BootCheck { text: Some("database is up".into()), ..brief() };
    let seen = good.boot(other).await;
    assert_eq!(seen.evidence, None, "only the text counts: {seen:?}");
    assert!(seen.sentence("web").contains("database is up"), "{seen:?}");
    good.end().await;
    let seen = good.boot(check()).await;
    let Some(BootEvidence::Console(line)) = &seen.evidence else { panic!("{seen:?}") };
    assert!(line.starts_with("web login:"), "{seen:?}");
    assert!(seen.elapsed < DEADLINE);
    good.end().await;

    let bad = Restored::new(&dir.path().join("bad"), &[0; 512], &[]).await;
    let seen = bad.boot(BootCheck { timeout: Duration::from_secs(20), ..check() }).await;
    assert_eq!(seen.evidence, None, "{seen:?}");
    assert!(seen.ended.is_none(), "it runs: {seen:?}");
    let reported = seen.sentence("web");
    for part in ["not seen to boot", "no login prompt", "no guest agent", "No bootable device"] {
        assert!(reported.contains(part), "{part}: {reported}");
    }
    bad.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_screen_counts_only_when_asked_for_and_never_with_firmwares_own_words() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let vga = ["-device", "VGA"];
    let screen = BootCheck { screen: true, ..check() };
    let good = Restored::new(&dir.path().join("good"), &draws(), &vga).await;
    let seen = good.boot(brief()).await;
    assert_eq!(seen.evidence, None, "nobody asked for the screen: {seen:?}");
    let picture = std::fs::read(seen.screenshot.expect("a picture for the report")).expect("kept");
    assert!(picture.starts_with(b"\x89PNG") || picture.starts_with(b"P6"), "a picture");
    let seen = good.boot(screen.clone()).await;
    assert_eq!(seen.evidence, Some(BootEvidence::Screen { width: 640, height: 480 }), "{seen:?}");
    let kept = good.agent.save_screenshot(good.vm, &dir.path().join("web.1")).await.expect("kept");
    assert_eq!(kept.with_extension(""), dir.path().join("web.1"));
    assert!(std::fs::metadata(kept).expect("a file").len() > 0);
    good.end().await;
    let bad = Restored::new(&dir.path().join("bad"), &[0; 512], &vga).await;
    let seen = bad.boot(BootCheck { timeout: Duration::from_secs(20), ..screen }).await;
    assert_eq!(seen.evidence, None, "{seen:?}");
    assert!(seen.sentence("web").contains("firmware"), "{seen:?}");
    bad.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_ends_while_it_is_watched_is_reported_at_once() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let resets = boot_sector(vec![
        0xe4, 0x64, // in al,64h
        0xb0, 0xfe, 0xe6,
        0x64, // mov al,feh; out 64h,al: the keyboard controller resets the machine
        0xf4, 0xeb, 0xfd,
    ]);
    let vm = Restored::new(dir.path(), &resets, &["-no-reboot"]).await;
    let seen = vm.boot(check()).await;
    assert_eq!(seen.evidence, None, "{seen:?}");
    assert!(seen.elapsed < DEADLINE, "{seen:?}");
    let reported = seen.sentence("web");
    assert!(reported.contains("did not boot") && reported.contains("its QEMU ended"), "{reported}");
    // What is removed after a test restore. The files of other VMs stay.
    let other = dir.path().join("web2.log");
    std::fs::write(&other, "another VM").expect("written");
    vm.agent.discard_vm(&lease(), vm.vm).await.expect("removed");
    let files = std::fs::read_dir(dir.path()).expect("a folder").flatten();
    let names: Vec<_> = files.map(|f| f.file_name().to_string_lossy().into_owned()).collect();
    assert!(!names.iter().any(|name| name.starts_with("web.")), "{names:?}");
    assert!(other.exists());
}

/// The guest is stood in for by a second IP stack of QEMU on the VM's hub, which has a static address
/// and hands connections to this test.
#[tokio::test(flavor = "multi_thread")]
async fn a_port_counts_only_while_the_guest_accepts_connections_on_it() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let vm = Restored::new(dir.path(), &says("web login: "), &[]).await;
    vm.agent.start_vm(&lease(), vm.vm).await.expect("it starts");
    let machine = vm.agent.fleet.find(vm.vm).expect("it runs");
    for device in [
        json!({ "type": "user", "id": "guest", "net": "10.9.0.0/24", "host": "10.9.0.50", "dns": "10.9.0.51" }),
        json!({ "type": "hubport", "id": "cable", "hubid": 1000, "netdev": "guest" }),
    ] {
        machine.qmp.execute(<Command>::new("netdev_add", device)).await.expect("added");
    }
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let number = socket.local_addr().expect("an address").port();
    let port = format!("10.9.0.50:{number}").parse().ok();
    let seen = vm.boot(BootCheck { port, timeout: Duration::from_secs(2), ..check() }).await;
    assert!(seen.evidence.is_none() && seen.sentence("web").contains("no connection"), "{seen:?}");
    let _listening = socket.listen(8).expect("it listens");
    assert_eq!(
        vm.boot(BootCheck { port, ..check() }).await.evidence,
        Some(BootEvidence::Port(number))
    );
    let line = json!({ "command-line": "info network" });
    let left = machine
        .qmp
        .execute(Command::<serde_json::Value>::new("human-monitor-command", line))
        .await
        .expect("answered");
    assert!(!left.to_string().contains("outrider-probe"), "{left}");
    vm.end().await;
}
