//! A domain without an operating system, whose disk the test writes to and remembers. Writes of a
//! running domain go through its disk device, like a guest's.

use std::io::Write;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_tests::fabric::MIB;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use super::daemon::{Daemon, IMAGES, QEMU_OWNER};
use super::fixture::LibvirtFabric;

pub(super) struct TrackedVm<'a> {
    pub(super) fabric: &'a LibvirtFabric,
    pub(super) name: &'static str,
    pub(super) host: usize,
    /// What the disk must hold.
    pub(super) content: Vec<u8>,
    pub(super) random: StdRng,
}

impl<'a> TrackedVm<'a> {
    /// A running domain whose disk has a backing file with so many MiB of data.
    pub(super) async fn install(
        fabric: &'a LibvirtFabric,
        name: &'static str,
        data_mib: usize,
        seed: u64,
    ) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let mut content = vec![0; 48 << 20];
        random.fill_bytes(&mut content[..data_mib << 20]);
        let [raw, base] = ["raw", "qcow2"].map(|format| format!("{IMAGES}/{name}-base.{format}"));
        let mut file = std::fs::File::create(fabric.image(&raw)).expect("created");
        file.write_all(&content[..data_mib << 20]).expect("written");
        file.set_len(content.len() as u64).expect("extended");
        fabric.hosts[0].run(&["qemu-img", "convert", "-O", "qcow2", &raw, &base]);
        let size_gib = content.len() as f64 / f64::from(1 << 30);
        fabric.hosts[0].install(
            name,
            64,
            &format!("--disk size={size_gib},backing_store={base},backing_format=qcow2"),
        );
        fabric.known(name, 0, "running").await;
        Self { fabric, name, host: 0, content, random }
    }

    pub(super) fn daemon(&self) -> &'a Daemon {
        &self.fabric.hosts[self.host]
    }

    /// Runs a command of virsh in which the word `VM` stands for this domain. The random name of a
    /// folder can contain these letters too.
    pub(super) fn virsh(&self, command: &str) -> String {
        self.daemon().virsh(&command.replace(" VM", &format!(" {}", self.name)))
    }

    pub(super) fn is_running(&self) -> bool {
        self.virsh("domstate VM") != "shut off"
    }

    /// Writes random bytes at a random place.
    pub(super) fn write(&mut self) {
        let length = 512 * self.random.random_range(1..200);
        let offset = 512 * self.random.random_range(1..(self.content.len() - length) / 512);
        let data = &mut self.content[offset..offset + length];
        self.random.fill_bytes(data);
        let source = format!("{IMAGES}/{}.data", self.name);
        std::fs::write(self.fabric.image(&source), data).expect("written");
        self.qemu_io(&format!("write -q -f -s {source} {offset} {length}"));
    }

    /// Runs a command of `qemu-io` on the disk.
    pub(super) fn qemu_io(&self, command: &str) {
        let output = match self.is_running() {
            true => self.virsh(&format!(
                "qemu-monitor-command VM --hmp 'qemu-io -d /machine/peripheral/virtio-disk0/virtio-backend \"{command}\"'"
            )),
            false => self.daemon().run(&["qemu-io", "-c", command, &self.daemon().disk(self.name, "vda")]),
        };
        assert_eq!(output, "");
    }

    /// Backs the VM up, and compares the point with what was written.
    pub(super) async fn back_up(&self) -> api::RecoveryPoint {
        let point = self.fabric.operator().backed_up(self.name, BackupKind::Incremental).await;
        assert!(
            self.disk_of(&point.point_id) == self.content,
            "the point differs from the disk: {point:?}"
        );
        point
    }

    /// Like [`Self::back_up`], and change tracking must have served.
    pub(super) async fn back_up_incrementally(&self, after: &str) {
        let point = self.back_up().await;
        let read = point.stats.unwrap_or_default().read_bytes;
        assert!(point.kind == "incremental" && read < 6 * MIB, "after {after}: {point:?}");
    }

    pub(super) fn disk_of(&self, point: &str) -> Vec<u8> {
        let folder = self.fabric.export(point);
        let mut files =
            std::fs::read_dir(&folder).expect("a folder").map(|file| file.expect("a file").path());
        let disk = files.find(|file| file.extension().is_some_and(|extension| extension == "raw"));
        let content = std::fs::read(disk.expect("a disk")).expect("read");
        std::fs::remove_dir_all(folder).expect("removed");
        content
    }

    /// Migrates the running domain to the other host.
    pub(super) fn migrate(&mut self, options: &str) {
        let socket =
            format!("{}/{}", self.fabric.socket_folder("migration"), self.random.next_u32());
        let to = self.fabric.hosts[1 - self.host].uri();
        self.virsh(&format!(
            "migrate VM {to} --live --unsafe --persistent --migrateuri unix://{socket} {options}"
        ));
        self.host = 1 - self.host;
        // libvirt does not take the hosts' local folder for shared storage, so the source gives the image
        // back to root, unless both daemons computed the same boot time. QEMU must reopen the image for
        // a save or another migration.
        self.daemon().run(&["chown", QEMU_OWNER, &self.daemon().disk(self.name, "vda")]);
    }
}
