//! Volumes without LVM, on loop devices in a mount namespace of the test.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use outrider_format::segment::SegmentKind;
use outrider_prerequisites::{have, unsupported};
use outrider_proto::rpc::{BackupKind, Consistency};
use outrider_tests::binary::Program;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::process::Process;
use outrider_tests::{Fabric, Plan, corruption};

use super::{
    NAME, WRITER, assert_fails, assert_one_instant, config, export, fabric, held_backup, output,
    release,
};

struct Server {
    /// Keeps the namespace until its standard input is closed.
    namespace: Child,
    identity: PathBuf,
    fabric: Fabric,
}

impl Server {
    async fn start() -> Option<Self> {
        if !have(&["mkfs.ext4", "mkfs.xfs", "nsenter", "fsfreeze"]) {
            return None;
        }
        let mut unshare = Command::new("unshare");
        unshare.args([
            "--mount",
            "sh",
            "-c",
            "grep -qw xfs /proc/filesystems && [ -w /dev/loop-control ] && echo && exec cat",
        ]);
        let mut namespace =
            unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare starts");
        if namespace.stdout.as_mut().expect("piped").read_exact(&mut [0]).is_err() {
            namespace.wait().expect("it has ended");
            unsupported("the right to mount loop devices, and XFS in the kernel");
            return None;
        }
        let (fabric, identity) = fabric(Plan::default()).await;
        Some(Self { namespace, identity, fabric })
    }

    fn namespace(&self) -> String {
        format!("--mount=/proc/{}/ns/mnt", self.namespace.id())
    }

    fn sh(&self, script: &str) -> String {
        let mut shell = Command::new("nsenter");
        shell.args([&self.namespace(), "sh"]).env("FOLDER", self.fabric.dir());
        output(shell, &format!("cd \"$FOLDER\"\n{script}"))
    }

    async fn agent(&self, volumes: &[PathBuf]) -> Process {
        let (fabric, dir) = (&self.fabric, self.fabric.dir());
        let config =
            config(fabric, &self.identity, &dir.join("scratch"), &format!("volumes = {volumes:?}"));
        let program = Program::native().behind(vec!["nsenter".into(), self.namespace().into()]);
        let agent = Process::start_with(program, "node", NAME, dir, &config);
        fabric.operator.placed_on(NAME, NAME).await;
        done(fabric, &["group", "create", "servers", "--vm", NAME]);
        agent
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mounted_volumes_are_backed_up_at_one_instant_without_their_free_space() {
    let Some(server) = Server::start().await else { return };
    let fabric = &server.fabric;
    // The deleted files give XFS a tree of free extents with two levels.
    server.sh(&format!(
        "truncate -s 512M ext.img xfs.img; mkfs.ext4 -q ext.img; mkfs.xfs -q -b size=1024 xfs.img
        for it in ext xfs; do
            mkdir $it; mount -o loop $it.img $it; mkdir $it/files
            head -c 4M /dev/urandom | split -b 4096 -a 4 -d - $it/files/; sync -f $it; rm $it/files/*[02468]
        done
        {WRITER}
        touch writing ext/journal xfs/journal; (exec >/dev/null 2>&1; write ext xfs) &"
    ));
    let volumes = ["ext", "xfs"].map(|name| fabric.dir().join(name));
    let _agent = server.agent(&volumes).await;
    let before = server.sh("wc -l <xfs/journal");
    let point = fabric.operator.backed_up(NAME, BackupKind::Incremental).await;
    server.sh("rm writing");
    assert_eq!(point.consistency(), Consistency::FileSystem);
    assert!(point.stats.as_ref().is_some_and(|it| it.read_bytes < 160 << 20), "{point:?}");

    let [ext, xfs] = volumes.each_ref().map(|volume| export(fabric, text(volume)));
    let journal = |volume, image, options| {
        server.sh(&format!("mkdir -p back; mount -o {options} {image:?} back; diff -r {volume}/files back/files; cat back/journal; umount back"))
    };
    assert_one_instant(
        &[journal("ext", &ext, "loop"), journal("xfs", &xfs, "loop,nouuid")],
        &before,
    );
    server.sh(&format!("e2fsck -fn {ext:?}; xfs_repair -n {xfs:?}"));

    let to = fabric.dir().join("restored");
    server.sh("mkdir restored");
    done(
        fabric,
        &[
            "files",
            "restore",
            "--vm",
            NAME,
            "--disk",
            "2",
            "/files/0001",
            "--to-host",
            NAME,
            "--to",
            text(&to),
        ],
    );
    server.sh("cmp xfs/files/0001 \"$(find restored -name 0001)\"");
    let listed = cli(fabric, &["vm", "list"]).stdout;
    assert!(listed.contains(NAME) && !listed.contains("disks"), "{listed}");

    server.sh("umount --lazy xfs");
    let job = fabric.operator.backup(NAME, BackupKind::Incremental).await;
    assert_fails(fabric, &job, "neither a mount point nor a block device").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_is_backed_up_only_unchanged_and_restores_that_need_a_hypervisor_are_refused() {
    let Some(server) = Server::start().await else { return };
    let fabric = &server.fabric;
    let device = server.sh("head -c 25166336 /dev/urandom >raw.img; losetup --find --show raw.img");
    // It is detached when this handle is closed.
    let _attached = File::open(&device).expect("a device");
    server.sh(&format!("losetup --detach {device}"));
    let _agent = server.agent(&[device.clone().into()]).await;

    let job = held_backup(fabric).await;
    server.sh(&format!("dd if=/dev/urandom of={device} bs=512 count=1 conv=fsync"));
    release(fabric);
    assert_fails(fabric, &job, "a program wrote to the device").await;
    fabric.operator.backed_up(NAME, BackupKind::Incremental).await;
    server.sh(&format!("cmp raw.img {:?}", export(fabric, &device)));
    assert_eq!(done(fabric, &["vm", "show", NAME])["vm"]["kind"], "machine");
    done(fabric, &["verify", "restore", "--group", "servers"]);

    fabric.vm("web", "alpha", 4 << 20).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    let jobs = fabric.operator.jobs("").await.len();
    refused(fabric, &["restore", "--vm", NAME, "--to-host", "alpha"], "outrider export");
    refused(fabric, &["restore", "--vm", "web", "--to-host", NAME], "has no hypervisor");
    refused(
        fabric,
        &["disk", "restore", "--vm", NAME, "--disk", "1", "--to", text(fabric.dir())],
        "has no hypervisor",
    );
    assert_eq!(fabric.operator.jobs("").await.len(), jobs);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_image_is_written_only_to_a_free_device_that_is_large_enough() {
    let Some(server) = Server::start().await else { return };
    let fabric = &server.fabric;
    server.sh("mkdir files; head -c 3M /dev/urandom >files/data; truncate -s 41943552 ext.img; mkfs.ext4 -q -d files ext.img");
    let image = fabric.dir().join("ext.img");
    let import = ["point", "import", "--image", text(&image), "--name", NAME];
    assert_eq!(done(fabric, &import)["points"][0]["new"], true);
    assert_eq!(done(fabric, &import)["points"][0]["new"], false);
    assert!(cli(fabric, &["files", "ls", "--vm", NAME, "/"]).stdout.contains("data"));

    let device = server.sh("yes | head -c 8M >target; losetup --find --show target");
    let _attached = File::open(&device).expect("a device");
    server.sh(&format!("losetup --detach {device}"));
    let write = |to, option| ["disk", "write", "--vm", NAME, "--disk", "1", "--to", to, option];
    refused(fabric, &write(text(&image), "--overwrite"), "not a block device");
    refused(fabric, &write(&device, "--overwrite"), "use a larger one");
    server.sh(&format!(
        "yes | head -c 40M >>target; losetup --set-capacity {device}; cp target before"
    ));
    refused(fabric, &write(&device, "")[..8], "add --overwrite");
    assert_eq!(done(fabric, &write(&device, "--dry-run"))["written"], false);
    server.sh(&format!("cmp before {device}"));
    assert_eq!(done(fabric, &write(&device, "--overwrite"))["written"], true);
    server.sh(&format!("cmp -n 41943552 ext.img target; cmp -i 41943552 before target; mkdir back; mount {device} back"));
    refused(fabric, &write(&device, "--overwrite"), "mounted or in use");

    server.sh("umount back");
    assert!(corruption::corrupt(&fabric.storage_dir(0), SegmentKind::Data, 0) > 0);
    refused(fabric, &write(&device, "--overwrite"), "of no use until");
    server.sh(&format!("cmp -n 1048576 /dev/zero {device}"));
}
