//! A VM with its other images, its clones and its recovery points. Each step is checked twice: points
//! and restored disks against the bytes that the disk had, and all files against the ledger.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_tests::eventually;
use outrider_tests::footprint::RestoreAudit;
use rand::RngExt;
use serde_json::Value;

use super::Operation;
use super::ledger::FileLedger;
use crate::libvirt::daemon::IMAGES;
use crate::libvirt::fixture::{HOSTS, LibvirtFabric};
use crate::libvirt::tracked_vm::TrackedVm;

/// The disk never gets smaller than this, bytes.
const MIN_SIZE: usize = 2 << 20;
/// Points whose bytes are kept for restores.
const MAX_POINTS: usize = 4;
/// Phases of a backup in which a process is killed.
const PHASES: [&str; 5] = [
    "creating the checkpoint",
    "querying changes",
    "running",
    "committing",
    "saving the reference point",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Admin(Operation),
    Shrink,
    /// Cuts the disk at any sector, and grows it to its old size.
    ShrinkAndGrow,
    Discard,
    /// Exchanges the disk's image with a spare one.
    SwapImage,
    /// Backs up and restores while another domain has the same image.
    ShareImage,
    /// Backs up while a clone builds on the image. The VM continues on an overlay of its own.
    LinkedClone,
    RestoreInPlace,
    InstantInPlace,
    InstantCopy,
    KillDaemonInBackup,
    KillQemuInBackup,
}

/// An image that is not attached.
struct SpareImage {
    path: String,
    lineage: usize,
}

pub(super) struct KnownPoint {
    pub(super) id: String,
    pub(super) content: Vec<u8>,
    pub(super) lineage: usize,
}

pub(super) struct Site<'a> {
    pub(super) vm: TrackedVm<'a>,
    pub(super) ledger: FileLedger,
    pub(super) audit: RestoreAudit<'a, LibvirtFabric>,
    pub(super) points: Vec<KnownPoint>,
    /// The same for an image, its overlays and its restores.
    pub(super) lineage: usize,
    /// Images that other domains use.
    pub(super) shared: Vec<String>,
    spares: Vec<SpareImage>,
}

impl<'a> Site<'a> {
    /// The spare images have the size of the disk: a raw one, and one with clusters larger than chunks.
    pub(super) fn new(vm: TrackedVm<'a>) -> Self {
        let size = vm.content.len();
        let kinds = [(1, "raw", "preallocation=off"), (2, "qcow2", "cluster_size=1M")];
        let spares = kinds.map(|(lineage, format, option)| {
            let path = format!("{IMAGES}/spare.{format}");
            vm.daemon().run(&[
                "qemu-img",
                "create",
                "-f",
                format,
                "-o",
                option,
                &path,
                &size.to_string(),
            ]);
            let write = format!("write -P {lineage} {} 6M", size - (6 << 20));
            vm.daemon().run(&["qemu-io", "-f", format, "-c", &write, &path]);
            SpareImage { path, lineage }
        });
        let ledger = FileLedger::read(vm.fabric);
        Self {
            audit: RestoreAudit::new(vm.fabric),
            vm,
            ledger,
            points: Vec::new(),
            lineage: 0,
            shared: Vec::new(),
            spares: spares.into(),
        }
    }

    /// Writes to the disk before and after the step.
    pub(super) async fn take(&mut self, step: Step) {
        println!("{step:?}");
        self.vm.write();
        let before = self.settle();
        match step {
            Step::Admin(operation) => self.administer(operation).await,
            Step::Shrink => self.shrink(false),
            Step::ShrinkAndGrow => self.shrink(true),
            Step::Discard => {
                let offset = self.sector();
                self.vm.qemu_io(&format!(
                    "discard -q {offset} {}",
                    (self.vm.content.len() - offset).min(3 << 20)
                ));
                self.reread();
            }
            Step::SwapImage => self.swap_image().await,
            Step::ShareImage => self.share_image().await,
            Step::LinkedClone => self.linked_clone().await,
            Step::RestoreInPlace => self.restore_in_place("").await,
            Step::InstantInPlace => self.restore_in_place("--instant").await,
            Step::InstantCopy => self.instant_copy().await,
            Step::KillDaemonInBackup => {
                let job = self.begin_backup().await;
                self.vm.daemon().kill().await;
                self.end_interrupted_backup(&job).await;
            }
            Step::KillQemuInBackup => {
                self.start().await;
                let job = self.begin_backup().await;
                self.vm.perform(Operation::KillQemu).await;
                self.end_interrupted_backup(&job).await;
            }
        }
        self.vm.write();
        let mut written = vec![before, self.top()];
        written.retain(|image| !self.shared.contains(image));
        self.ledger.settle(self.vm.fabric, &written, &[]);
    }

    /// A backup may write its bitmap to the top image, unless that is shared, and nothing else.
    pub(super) async fn back_up(&mut self) -> api::RecoveryPoint {
        let point = self.vm.back_up().await;
        println!("{:?} {:?}", point.kind, point.reasons.get(1..));
        assert_ne!(point.kind, "consistency check", "only chance found a change: {point:?}");
        let written = Some(self.top()).filter(|top| !self.shared.contains(top));
        assert_eq!(self.ledger.settle(self.vm.fabric, written.as_slice(), &[]), [""; 0]);
        self.audit.remember(&point).await;
        let (id, content) = (point.point_id.clone(), self.vm.content.clone());
        self.points.insert(0, KnownPoint { id, content, lineage: self.lineage });
        self.points.truncate(MAX_POINTS);
        point
    }

    /// Starts a backup, and waits until it has reached a random phase. The agent's log shows that sooner
    /// than the coordinators do.
    pub(super) async fn begin_backup(&mut self) -> String {
        let (fabric, phase) =
            (self.vm.fabric, PHASES[self.vm.random.random_range(0..PHASES.len())]);
        println!("interrupted at: {phase}");
        let log = fabric.fabric.dir().join(format!("node-{}.log", HOSTS[self.vm.host]));
        let id = fabric.operator().backup(self.vm.name, BackupKind::Incremental).await.job_id;
        eventually("the backup reaches its phase", async || {
            let text = std::fs::read_to_string(&log).map_err(|e| e.to_string())?;
            let is_reached =
                text.lines().rev().any(|line| line.contains(&id) && line.contains(phase));
            if is_reached { Ok(()) } else { Err(format!("job {id} is not {phase} yet")) }
        })
        .await;
        id
    }

    /// The job may fail, but a point of it is exact.
    pub(super) async fn end_interrupted_backup(&self, job: &str) {
        let operator = self.vm.fabric.operator();
        let job = operator.ended(job).await;
        println!("{} {:?} {}", job.state, job.warnings, job.reason);
        assert!(!job.data_safe || self.vm.disk_of(&job.point_id) == self.vm.content, "{job:?}");
        eventually("the VM has no job", async || {
            let jobs = operator.jobs(self.vm.name).await;
            jobs.iter()
                .find(|job| job.ended_unix_ms == 0)
                .map_or(Ok(()), |job| Err(format!("{job:?}")))
        })
        .await;
    }

    async fn administer(&mut self, operation: Operation) {
        let info = self.info(&self.top());
        let backing = info["full-backing-filename"].as_str();
        let is_possible = match operation {
            Operation::InternalSnapshotAndRevert => info["format"] == "qcow2",
            Operation::Pull => backing.is_some(),
            Operation::Commit => backing.is_some_and(|b| !self.shared.iter().any(|s| s == b)),
            _ => true,
        };
        if is_possible {
            self.vm.perform(operation).await;
        }
        if matches!(operation, Operation::Commit | Operation::Resize) {
            self.reread();
        }
    }

    fn shrink(&mut self, grows_again: bool) {
        let (top, size, cut) = (self.top(), self.vm.content.len(), self.sector());
        let preallocation = ["off", "falloc"][self.vm.random.random_range(0..2)];
        println!("from {size} to {cut} bytes");
        let steps =
            [(cut, "--shrink".to_owned()), (size, format!("--preallocation={preallocation}"))];
        for (size, option) in steps.iter().take(1 + usize::from(grows_again && cut < size)) {
            match self.vm.is_running() {
                true => self.vm.virsh(&format!("blockresize VM vda {size}B")),
                false => {
                    self.vm.daemon().run(&["qemu-img", "resize", option, &top, &size.to_string()])
                }
            };
        }
        self.reread();
    }

    /// An offset in the disk; mostly close to the end of its data, where a sample finds nothing.
    fn sector(&mut self) -> usize {
        let end = self.vm.content.chunks(512).rposition(|sector| sector != [0; 512]).unwrap_or(0);
        let reach = [4, 400, end / 2 + 1][self.vm.random.random_range(0..3)];
        (512 * end.saturating_sub(self.vm.random.random_range(0..reach))).max(MIN_SIZE)
    }

    async fn swap_image(&mut self) {
        self.turn_off().await;
        let (spare, path) = (self.spares.remove(0), self.top());
        let lineage = std::mem::replace(&mut self.lineage, spare.lineage);
        self.spares.push(SpareImage { path, lineage });
        let file = self.input_file(&self.disk_xml(&spare.path));
        self.vm.virsh(&format!("detach-disk VM vda --config; attach-device VM {file} --config"));
        self.reread();
    }

    async fn share_image(&mut self) {
        self.turn_off().await;
        let top = self.settle();
        let other = self.define_domain(&top);
        self.shared.push(top);
        self.back_up().await;
        self.restore_in_place("").await;
        self.vm.virsh(&format!("undefine {other}"));
    }

    async fn linked_clone(&mut self) {
        self.turn_off().await;
        let (top, overlay) =
            (self.top(), format!("{IMAGES}/linked{}.qcow2", self.vm.random.random::<u32>()));
        let (format, relative) = (self.format(&top), &top[IMAGES.len() + 1..]);
        self.vm
            .daemon()
            .run(&["qemu-img", "create", "-f", "qcow2", "-F", &format, "-b", relative, &overlay]);
        let clone = self.define_domain(&overlay);
        self.settle();
        self.shared.push(top);
        let point = self.back_up().await;
        assert!(format == "raw" || point.reasons.iter().any(|r| r.contains(&clone)), "{point:?}");
        self.vm.virsh(&format!("start {clone}"));
        self.back_up().await;
        self.vm.virsh(&format!("destroy {clone}"));
        self.vm.perform(Operation::ExternalSnapshot).await;
    }

    fn define_domain(&mut self, image: &str) -> String {
        let name = format!("other{}", self.vm.random.random::<u32>());
        let file = self.input_file(&format!(
            "<domain type='qemu'><name>{name}</name><memory unit='MiB'>32</memory><os><type arch='x86_64'>hvm</type></os>\
             <devices>{}</devices></domain>",
            self.disk_xml(image)
        ));
        self.vm.virsh(&format!("define {file}"));
        name
    }

    fn disk_xml(&self, image: &str) -> String {
        format!(
            "<disk type='file'><driver name='qemu' type='{}' discard='unmap'/><source file='{image}'/><target dev='vda'/></disk>",
            self.format(image)
        )
    }

    fn input_file(&self, xml: &str) -> String {
        let file = format!("{IMAGES}/input.xml");
        std::fs::write(self.vm.fabric.image(&file), xml).expect("written");
        file
    }

    async fn start(&mut self) {
        if !self.vm.is_running() {
            self.vm.perform(Operation::TogglePower).await;
        }
    }

    async fn turn_off(&mut self) {
        if self.vm.is_running() {
            self.vm.perform(Operation::TogglePower).await;
        }
    }

    /// Accepts the writes to the top image, and returns it.
    fn settle(&mut self) -> String {
        let top = self.top();
        self.ledger.settle(self.vm.fabric, std::slice::from_ref(&top), &[]);
        top
    }

    /// Asks QEMU what the disk holds: after a resize or a discard, that depends on its clusters.
    fn reread(&mut self) {
        self.vm.qemu_io("flush");
        self.vm.content = self.content_of(&self.top());
    }

    pub(super) fn content_of(&self, image: &str) -> Vec<u8> {
        let copy = format!("{IMAGES}/content.data");
        self.vm.daemon().run(&["qemu-img", "convert", "-U", "-O", "raw", image, &copy]);
        std::fs::read(self.vm.fabric.image(&copy)).expect("read")
    }

    pub(super) fn top(&self) -> String {
        self.vm.daemon().disk(self.vm.name, "vda")
    }

    fn format(&self, image: &str) -> String {
        self.info(image)["format"].as_str().expect("a format").to_owned()
    }

    fn info(&self, image: &str) -> Value {
        let json = self.vm.daemon().run(&["qemu-img", "info", "-U", "--output=json", image]);
        serde_json::from_str(&json).expect("JSON")
    }
}
