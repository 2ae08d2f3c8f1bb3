//! One machine with the layouts of installers, most of which have no snapshots.

use outrider_api::{BackupKind, Job};
use outrider_prerequisites::have;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::{Fabric, Plan};

use super::guest::{self, Guest, GuestPlan};
use super::sh;
use crate::machine::{
    NAME, WRITER, assert_fails, assert_one_instant, ended, export, fabric, held_backup, release,
};

/// With time for an emulated agent that shares its processor with the writer.
const LEASE_MS: [u64; 3] = [120_000, 5000, 100_000];
const MODULES: [&str; 6] = ["loop", "btrfs", "raid1", "dm_crypt", "ecb", "xts"];
const IMAGES: [&str; 8] = ["vda", "vdb", "vdc", "vdd", "vde", "vdf", "vdg", "spare"];
const VOLUMES: [&str; 8] = ["/", "/full", "/lvm", "/raid", "/crypt", "/jail", "/xfs", "/btrfs"];

/// The system partition has no fallback loader.
const DISKS: &str = r"truncate -s 96M vda spare; truncate -s 32M vdb vdc; truncate -s 8M vdd vde
truncate -s 24M vdf; truncate -s 9M vdg
printf '%s\n' 'label: gpt' 'start=2048, size=49152, type=uefi' 'start=51207, size=131072' |
    sfdisk -q vda
mkdir -p esp/EFI/debian esp/loader/entries; mv linux initrd esp
cp /usr/lib/systemd/boot/efi/systemd-bootx64.efi esp/EFI/debian/grubx64.efi
printf '%s\n' 'linux /linux' 'initrd /initrd' 'options console=ttyS0 quiet no_timer_check' \
    >esp/loader/entries/linux.conf
mkfs.fat -C boot 24576; mcopy -si boot esp/* ::; dd if=boot of=vda seek=2048 conv=notrunc
TEST_DIR=1 TEST_DEV=1 QA_CHECK_FS=1 mkfs.xfs -q vdb; mkfs.btrfs -q --mixed vdc";

const SETUP: &str = r#"
export ROOT=/m
volume() { mkdir $2; mkfs.ext4 -q -O has_journal,extent $1; mount -t ext4 $1 $2; }
volume /dev/vda2 /m; cd /m; mkdir -p boot/efi xfs btrfs
mount -t vfat /dev/vda1 boot/efi; mount -t xfs /dev/vdb xfs; mount -t btrfs /dev/vdc btrfs
echo md0 >/sys/module/md_mod/parameters/new_array
(cd /sys/block/md0/md; echo none >metadata_version; echo raid1 >level; echo 2 >raid_disks
for it in vdd:0 vde:1; do
    cat /sys/block/${it%:*}/dev >new_dev; echo ${it#*:} >dev-${it%:*}/slot
done
echo 8192 >component_size; echo active >array_state)
volume /dev/md0 raid
lvm vgcreate -s 1m used /dev/vdg; lvm lvcreate -l 100%FREE -n data used; volume /dev/used/data full
lvm vgcreate -s 1m free /dev/vdf; for it in data crypt; do lvm lvcreate -l 8 -n $it free; done
key=$(echo | sha256sum | head -c 64)
dmsetup create crypt --table "0 16384 crypt aes-xts-plain64 $key 0 /dev/free/crypt 0"
volume /dev/free/data lvm; volume /dev/mapper/crypt crypt
truncate -s 6M xfs/image; losetup /dev/loop0 xfs/image; volume /dev/loop0 jail
for it in bin dev etc lib lib64 proc run sys tmp usr/lib; do
    mkdir -p $it; mount --bind /$it $it
done
mount -t tmpfs firmware sys/firmware; mkdir sys/firmware/efi
"#;

const AT_BOOT: &str = "mkdir /m; mount -t ext4 /dev/vda2 /m; cd /m; md5sum -c sums; poweroff -f";

struct Server {
    guest: Guest,
    fabric: Fabric,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; `.ci/full machines` runs it"]
async fn volumes_in_use_are_backed_up_exactly_and_the_machine_boots_from_its_export() {
    let Some(tools) = guest::tools().filter(|_| have(&["sfdisk", "mkfs.btrfs"])) else { return };
    let (fabric, _) = fabric(Plan { lease_ms: LEASE_MS, ..Plan::default() }).await;
    let initrd = tools.initramfs(AT_BOOT, |_| Ok(())).expect("an initramfs");
    std::fs::write(fabric.dir().join("plain"), initrd).expect("written");
    sh(&fabric, &format!("gzip -1 <plain >initrd; cp {:?} linux", tools.installation.kernel));
    sh(&fabric, DISKS);
    let settings = "restore_in_place = ['/full']";
    let plan = GuestPlan { name: NAME, images: &IMAGES, setup: SETUP, settings };
    let server = Server { guest: Guest::boot_with(&tools, &fabric, plan, &MODULES).await, fabric };
    done(&server.fabric, &["group", "create", "servers", "--vm", NAME]);

    let doctor = server.guest.sh("chroot /m outrider node doctor --config /etc/node.toml");
    assert_eq!(doctor.matches("meanwhile; a trial has worked").count(), 8, "{doctor}");
    assert!(doctor.contains("snapshot; a trial") && !doctor.contains("in no backup"), "{doctor}");
    server.writes_during_the_backup_are_in_its_point().await;
    server.files_go_back();
    server.the_whole_disk_boots(text(&tools.installation.qemu));
    server.a_gap_in_the_trace_gives_no_point().await;
    server.data_in_no_backup_is_noticed().await;
    server.a_device_is_backed_up_only_unchanged().await;
}

impl Server {
    async fn backup(&self) -> Job {
        let job = self.fabric.operator.backup(NAME, BackupKind::Incremental).await;
        let job = ended(&self.fabric, &job).await;
        assert!(job.data_safe && job.host_clean, "{job:?}");
        job
    }

    fn is_incomplete(&self) -> bool {
        done(&self.fabric, &["vm", "show", NAME]).to_string().contains("\"incomplete\"")
    }

    /// Restarts the agent with these lines in `[machine]`.
    fn configure(&self, lines: &str) {
        self.guest.sh(&format!(
            "sed -i '/^volumes/d; /^exclude/d' /etc/node.toml; echo \"{lines}\" >>/etc/node.toml
            old=$(cat /agent.pid); kill $old; while [ -e /proc/$old ]; do sleep 1; done"
        ));
    }

    async fn writes_during_the_backup_are_in_its_point(&self) {
        let Self { guest, fabric } = self;
        let folders = VOLUMES.map(|it| format!("/m{it}")).join(" ");
        let each = |script| guest.sh(&format!("for it in {folders}; do cd $it; {script}; done"));
        each("seq 100000 >rows; seq 90000 >still; seq 80000 >gone; sync; rm gone; touch journal");
        guest.sh("cd /m/full; mkdir site; echo old >site/page; ln -s page site/link
            chown -hR 12:34 site; chmod 640 site/page; touch -d '2001-02-03 04:05' site/page");
        let writer = WRITER.replace("sleep 0.25", "sleep 0.5");
        guest.sh(&format!("{writer}\ntouch writing; (exec >/dev/null 2>&1; write {folders}) &"));
        let job = held_backup(fabric).await;
        each(
            "dd if=/dev/urandom of=rows bs=4k count=2 seek=63 conv=notrunc oflag=direct
            seq 70000 >new; md5sum rows still new >sums",
        );
        guest.sh("printf 'new loader' | dd of=/dev/vda conv=notrunc,fsync");
        let before = guest.sh("wc -l </m/btrfs/journal");
        release(fabric);
        let job = ended(fabric, &job).await;
        guest.sh("rm writing");
        assert!(job.data_safe && job.host_clean && job.warnings.is_empty(), "{job:?}");
        assert!(!self.is_incomplete());
        let point = fabric.operator.point(NAME, &job.point_id).await;
        assert_eq!(point.consistency, "file system");
        assert_one_instant(&VOLUMES.map(|it| self.checked_journal(it)), &before);
    }

    /// The tools of its file system find the volume clean, and its files intact.
    fn checked_journal(&self, volume: &str) -> String {
        let (fabric, image) = (&self.fabric, export(&self.fabric, volume));
        let extract = match volume {
            "/xfs" => {
                sh(fabric, &format!("dd if={image:?} of=spare bs=1M conv=notrunc"));
                let journal = self.guest.sh("mkdir /back; mount -t xfs -o nouuid /dev/vdh /back
                    cd /back; md5sum -cs sums; cat journal; cd /; umount /back");
                sh(fabric, "xfs_repair -nf spare");
                return journal;
            }
            "/btrfs" => {
                format!("btrfs check --check-data-csum {image:?}; btrfs restore {image:?} .")
            }
            _ => format!("e2fsck -fn {image:?}; debugfs -R 'rdump / .' {image:?}"),
        };
        sh(fabric, &format!("cd $(mktemp -dp .); ({extract}; md5sum -c sums) >&2; cat journal"))
    }

    fn files_go_back(&self) {
        let Self { guest, fabric } = self;
        let restore = |to| {
            let files = ["files", "restore", "--vm", NAME, "--disk", "6", "/site"];
            [&files[..], &["--into-vm", "--to", to, "--in-place"]].concat()
        };
        let show = |folder| {
            guest.sh(&format!(
                "cd {folder}/site; stat -c '%u:%g %a %Y' . page; stat -c %u:%g link; cat link"
            ))
        };
        let original = show("/m/full");
        guest.sh("cd /m/full; rm site/*; echo new >site/page; ln -s ../raid out");
        done(fabric, &restore("/full")[..10]);
        assert_eq!(show("/m/full/outrider-*"), original);
        assert_eq!(guest.sh("cat /m/full/site/page"), "new");
        for (to, why) in
            [("/raid", "restore_in_place"), ("/full/out", "within"), ("/full/../raid", "within")]
        {
            let run = cli(fabric, &restore(to));
            assert!((run.stdout + &run.stderr).contains(why), "{to}");
        }
        guest.sh("[ ! -e /m/raid/site ]");
        done(fabric, &restore("/full"));
        assert_eq!(show("/m/full"), original);
    }

    fn the_whole_disk_boots(&self, qemu: &str) {
        let (fabric, to) = (&self.fabric, self.fabric.dir().join("whole"));
        done(fabric, &["export", "--vm", NAME, "--format", "raw", "--to", text(&to)]);
        let boot_code = sh(fabric, "head -c 10 whole/vda.raw");
        assert_eq!(boot_code.trim(), "new loader", "it was written during the first round");

        self.guest.sh(&format!(
            "outrider disk write --identity /etc/operator --coordinators {} --vm {NAME} \
             --disk /dev/vda --to /dev/vdh --overwrite",
            fabric.addresses.join(",")
        ));
        // The two fallback loaders have different times. Byte 37 marks FAT as mounted.
        let script = format!(
            "cmp -n 1M whole/vda.raw spare; cmp -i 25M whole/vda.raw spare
            dd if=whole/vda.raw of=boot bs=1M skip=1 count=24; mcopy -i boot ::EFI/BOOT/* loader
            cmp loader esp/EFI/debian/grubx64.efi; cp spare metal
            dd if=/dev/zero of=boot bs=1 seek=37 count=1 conv=notrunc; fsck.fat -n boot
            timeout 400 {qemu} -machine q35 -m 256 -nodefaults -display none -no-reboot \
                -drive if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE.fd \
                -drive if=virtio,format=raw,file=metal -serial stdio </dev/null"
        );
        let console = sh(fabric, &script);
        assert_eq!(console.matches(": OK").count(), 3, "{console}");
    }

    async fn a_gap_in_the_trace_gives_no_point(&self) {
        let Self { guest, fabric } = self;
        self.configure("volumes = ['/raid']");
        guest.sh("mount -t tracefs tracefs /sys/kernel/tracing
            dd if=/dev/urandom of=/m/raid/rows bs=1M count=4 conv=fsync");
        let job = held_backup(fabric).await;
        let rows = guest.sh("cd /sys/kernel/tracing/instances/outrider-*/events/block
            echo 0 >block_bio_queue/enable
            dd if=/dev/urandom of=/m/raid/rows bs=1M count=4 conv=notrunc,fsync 2>/dev/null
            echo 1 >block_bio_queue/enable; md5sum </m/raid/rows");
        release(fabric);
        let job = ended(fabric, &job).await;
        assert!(job.data_safe, "{job:?}");
        assert!(sh(fabric, "cat *.console").contains("may have missed a write"));
        let image = export(fabric, "/raid");
        assert_eq!(sh(fabric, &format!("debugfs -R 'cat rows' {image:?} | md5sum")), rows);
        assert_eq!(guest.sh("ls /sys/kernel/tracing/instances"), "");
        assert!(self.is_incomplete(), "the other volumes are not excluded");
    }

    async fn data_in_no_backup_is_noticed(&self) {
        self.configure(
            "exclude = ['/dev/vda', '/jail', '/btrfs', '/dev/free', '/dev/md0', '/dev/vdh']",
        );
        let stats = self.backup().await.stats.expect("statistics");
        assert!(stats.read_bytes < stats.disk_bytes * 3 / 4, "free space is skipped: {stats:?}");
        assert!(!self.is_incomplete());

        println!("another file system takes a mount point, and tracing is not available");
        self.guest.sh("umount /m/full; mkfs.ext4 -qF /dev/used/data; mount /dev/used/data /m/full
            seq 70000 >/m/full/rows; rm /bin/mount");
        let job = self.backup().await;
        assert!(job.warnings.concat().contains("/full was replaced"), "{job:?}");
        let image = export(&self.fabric, "/full");
        let rows = format!("e2fsck -fn {image:?} >&2; debugfs -R 'cat rows' {image:?} | wc -l");
        assert_eq!(sh(&self.fabric, &rows), "70000");

        self.guest.sh("ln -s busybox /bin/mount; umount /m/full; lvm lvchange -an used/data
            echo 'UUID=1 /san xfs nofail' >/etc/fstab");
        let omitted = self.backup().await.omitted_disks.into_iter().map(|it| it.slot);
        assert_eq!(Vec::from_iter(omitted), ["/dev/used/data", "/san"]);
        assert!(self.is_incomplete());
    }

    async fn a_device_is_backed_up_only_unchanged(&self) {
        let Self { guest, fabric } = self;
        self.configure("volumes = ['/full']");
        let job = fabric.operator.backup(NAME, BackupKind::Incremental).await;
        assert_fails(fabric, &job, "neither a mount point nor a block device").await;

        sh(fabric, "dd if=/dev/urandom of=vdg bs=1M count=9 conv=notrunc");
        self.configure("volumes = ['/dev/vdg']");
        let job = held_backup(fabric).await;
        guest.sh("dd if=/dev/urandom of=/dev/vdg bs=512 count=1 conv=fsync");
        release(fabric);
        assert_fails(fabric, &job, "a program wrote to the device").await;
        guest.sh("echo 0 >/sys/block/vdg/queue/iostats");
        let job = self.backup().await;
        assert!(job.warnings.concat().contains("/dev/vdg has no I/O statistics"), "{job:?}");
        sh(fabric, &format!("cmp vdg {:?}", export(fabric, "/dev/vdg")));
        assert_eq!(done(fabric, &["vm", "show", NAME])["vm"]["kind"], "machine");
        let listed = cli(fabric, &["vm", "list"]).stdout;
        assert!(listed.contains(NAME), "{listed}");
        done(fabric, &["verify", "restore", "--group", "servers"]);

        fabric.vm("web", "alpha", 4 << 20).await;
        fabric.operator.backed_up("web", BackupKind::Full).await;
        let jobs = fabric.operator.jobs("").await.len();
        refused(fabric, &["restore", "--vm", NAME, "--to-host", "alpha"], "outrider export");
        refused(fabric, &["restore", "--vm", "web", "--to-host", NAME], "has no hypervisor");
        let disk = ["disk", "restore", "--vm", NAME, "--disk", "1", "--to", text(fabric.dir())];
        refused(fabric, &disk, "has no hypervisor");
        let files = ["files", "restore", "--vm", "web", "/a", "--into-vm", "--to=/", "--in-place"];
        refused(fabric, &files, "only a machine");
        assert_eq!(fabric.operator.jobs("").await.len(), jobs);
    }
}
