//! A recovery point as a writable disk for NBD and iSCSI clients.

use std::path::Path;
use std::process::Stdio;

use outrider_api::BackupKind;
use outrider_lab::GuestWrite;
use outrider_prerequisites::{have, have_qemu_iscsi};
use outrider_proto::role::Role;
use outrider_tests::binary::outrider;
use outrider_tests::command::{done, refused, text};
use outrider_tests::fabric::{MIB, free_address};
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

const QEMU_TOOLS: [&str; 3] = ["qemu-img", "qemu-io", "qemu-nbd"];

fn start(command: &mut Command) -> Child {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("started")
}

/// Waits for a line with this text.
async fn prints(child: &mut Child, wanted: &str) {
    let mut lines = BufReader::new(child.stdout.as_mut().expect("piped")).lines();
    loop {
        let line = tokio::time::timeout(DEADLINE, lines.next_line()).await.expect(wanted);
        if line.expect("text").expect(wanted).contains(wanted) {
            return;
        }
    }
}

async fn gateway(fabric: &Fabric, args: &[&str]) -> Child {
    let mut command = Command::new(outrider());
    command.args(args).args(["--coordinators", &fabric.addresses[0], "--identity"]);
    let mut gateway = start(command.arg(fabric.identity(Role::Operator, "op")));
    prints(&mut gateway, "disk1.sock").await;
    gateway
}

async fn write(client: &mut Child, offset: usize, expected: &mut [u8]) {
    let line = format!("write -P 7 {offset} 1000\n");
    client.stdin.as_mut().expect("piped").write_all(line.as_bytes()).await.expect("sent");
    prints(client, "wrote 1000/1000").await;
    expected[offset..offset + 1000].fill(7);
}

/// Does not connect: `qemu-nbd` keeps running if its last client is one that never negotiated.
async fn closed(socket: &Path) {
    eventually("qemu-nbd has ended", async || {
        let sockets = std::fs::read("/proc/net/unix").expect("the kernel lists its sockets");
        match String::from_utf8_lossy(&sockets).contains(text(socket)) {
            true => Err("it listens".to_owned()),
            false => Ok(()),
        }
    })
    .await;
}

async fn stop(mut served: Child) {
    let pid = served.id().and_then(|id| rustix::process::Pid::from_raw(id.cast_signed()));
    rustix::process::kill_process(pid.expect("it runs"), rustix::process::Signal::TERM)
        .expect("signalled");
    assert!(served.wait().await.expect("it ends").success());
}

fn content(fabric: &Fabric, point: &str) -> Vec<u8> {
    let raw = fabric.dir().join("raw");
    let exported =
        done(fabric, &["export", "--format", "raw", "--point", point, "--to", text(&raw)]);
    std::fs::read(exported["files"][0].as_str().expect("a file")).expect("exported")
}

async fn assert_holds(fabric: &Fabric, url: &str, expected: &[u8]) {
    let file = fabric.dir().join("expected.raw");
    std::fs::write(&file, expected).expect("written");
    let compared = Command::new("qemu-img")
        .args(["compare", "-f", "raw", "-F", "raw", url, text(&file)])
        .output()
        .await;
    assert!(compared.as_ref().is_ok_and(|out| out.status.success()), "{compared:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_reads_the_point_and_keeps_its_writes_when_the_gateway_is_killed() {
    if !have(&QEMU_TOOLS) {
        return;
    }
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 8 * MIB).await;
    let other = fabric.operator.backed_up("web", BackupKind::Full).await;
    fabric.lab.guest_write(GuestWrite::at("web", 0, 300 << 10, 8192, 5)).await.expect("written");
    let point = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    assert!(point.stats.expect("measured").patch_saved_bytes > 0);
    let mut expected = content(&fabric, &point.point_id);
    let dir = tempfile::tempdir().expect("a short path");
    let socket = dir.path().join("disk1.sock");
    let url = format!("nbd+unix:///?socket={}", socket.display());
    let serve = |point, dir| ["point", "serve", "--point", point, "--overlay", text(dir)];
    let args = serve(&point.point_id, dir.path());

    let mut served = gateway(&fabric, &args).await;
    refused(&fabric, &args, "cannot serve");
    let mut stranger = tokio::net::UnixStream::connect(&socket).await.expect("it listens");
    stranger.write_all(b"GET / HTTP/1.1\r\n\r\n").await.expect("sent");
    drop(stranger);
    let mut client = start(Command::new("qemu-io").args(["-f", "raw", &url]));
    write(&mut client, 70_000, &mut expected).await;
    served.kill().await.expect("killed");
    served = gateway(&fabric, &args).await;
    // The same connection. The rest of this block is read from the point.
    write(&mut client, 3_000_000, &mut expected).await;
    assert!(client.wait().await.expect("it ends with its input").success());
    served.kill().await.expect("killed");
    closed(&socket).await;

    refused(&fabric, &serve(&other.point_id, dir.path()), "holds writes to recovery point");
    served = gateway(&fabric, &args).await;
    assert_holds(&fabric, &url, &expected).await;
    stop(served).await;
    closed(&socket).await;
    fabric.assert_exports_exactly(&point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_iscsi_initiator_needs_the_secret_and_outlasts_the_gateway() {
    if !have(&QEMU_TOOLS) || !have(&["iscsi-ls"]) || !have_qemu_iscsi() {
        return;
    }
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 8 * MIB).await;
    let point = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    let mut expected = content(&fabric, &point);
    let dir = tempfile::Builder::new().prefix("a, b").tempdir().expect("a short path");
    let serve =
        |at| ["point", "serve", "--point", &point, "--overlay", text(dir.path()), "--iscsi", at];
    refused(&fabric, &serve(&fabric.addresses[0]), "cannot offer an iSCSI target");

    let (portal, elsewhere) = (free_address().to_string(), free_address().to_string());
    let mut served = gateway(&fabric, &serve(&portal)).await;
    let secret = std::fs::read_to_string(dir.path().join("chap-secret")).expect("made");
    let disk = format!("{portal}/iqn.2026-12.invalid.outrider:{point}/1");
    let stranger =
        Command::new("qemu-img").args(["info", &format!("iscsi://{disk}")]).output().await;
    assert!(
        String::from_utf8_lossy(&stranger.expect("run").stderr).contains("Authentication failure")
    );
    let url = format!("iscsi://outrider%{secret}@{disk}");
    let mut client = start(Command::new("qemu-io").args(["-f", "raw", &url]));
    write(&mut client, 70_000, &mut expected).await;
    // Other initiators log in beside the first.
    assert_holds(&fabric, &url, &expected).await;
    let listed = format!("iscsi://outrider%{secret}@{portal}");
    let listed = Command::new("iscsi-ls").args(["-s", &listed]).output().await.expect("run");
    let listed = String::from_utf8_lossy(&listed.stdout);
    assert!(listed.contains("Lun:1") && !listed.contains("Lun:0"), "{listed}");
    served.kill().await.expect("killed");
    refused(&fabric, &serve(&elsewhere), &format!("at {portal}; use that address"));
    // Neither that nor Ctrl-C cuts an initiator off.
    stop(gateway(&fabric, &serve(&portal)).await).await;
    served = gateway(&fabric, &serve(&portal)).await;
    write(&mut client, 3_000_000, &mut expected).await;
    assert!(client.wait().await.expect("it ends with its input").success());
    assert_holds(&fabric, &url, &expected).await;
    stop(served).await;
    closed(&dir.path().join("disk1.sock")).await;

    served = gateway(&fabric, &serve(&portal)).await;
    assert_holds(&fabric, &url, &expected).await;
    // Without initiators, nothing outlives the gateway.
    served.kill().await.expect("killed");
    closed(&dir.path().join("iscsi.sock")).await;
    closed(&dir.path().join("disk1.sock")).await;
}
