//! Prepares the demo: disks, processes, VMs, and a fabric that has discovered them all.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_api as api;
use outrider_disk::{DiskChain, ReadDisk};
use outrider_harness::fabric::{CSV, FabricFiles};
use outrider_lab::{CreateVm, DiskSource, LabControl};
use outrider_process::io::fs;
use outrider_process::runtime::blocking;
use tokio::task::JoinSet;

use super::configs::{self, HOSTS, KEPT_CHECKPOINTS};
use super::disks::{self, DISK_SIZE, DiskRecipe, GUEST_WINDOW, SourceFiles};
use super::fabric::{Disk, Lab, LabDemo, Vm};
use super::processes::Processes;
use super::progress::Progress;
use super::user_disks::{self, UserDisk};
use outrider_client::Operator;
use outrider_settings::policy::PolicyChanges;
use outrider_terminal::CommandError;
use outrider_terminal::output::bytes;

const MIB: u64 = 1 << 20;
/// Names and disk contents of the three VMs that are made from the machine's own files.
const OWN_VMS: [VmRecipe; 3] = [
    (
        "web",
        &[("web", DiskRecipe { shared: 80 * MIB, own: 80 * MIB, part: 0, has_registry: false })],
    ),
    (
        "büro-서버",
        &[(
            "büro-서버",
            DiskRecipe { shared: 80 * MIB, own: 60 * MIB, part: 1, has_registry: false },
        )],
    ),
    (
        "database",
        &[
            (
                "database",
                DiskRecipe { shared: 80 * MIB, own: 40 * MIB, part: 2, has_registry: false },
            ),
            (
                "database-data",
                DiskRecipe { shared: 0, own: 40 * MIB, part: 3, has_registry: false },
            ),
        ],
    ),
];
/// Space that the demo needs in addition to the disks, in bytes.
const SPACE_OVERHEAD: u64 = 1536 * MIB;

/// The name of a VM, and the names and contents of its disks.
pub(super) type VmRecipe = (&'static str, &'static [(&'static str, DiskRecipe)]);

/// A VM to create.
#[derive(Debug)]
pub(super) struct VmPlan {
    name: String,
    disks: Vec<Disk>,
}

impl VmPlan {
    /// Names of its disks.
    pub(super) fn disk_names(&self) -> impl Iterator<Item = &str> {
        self.disks.iter().map(|d| d.name.as_str())
    }
}

/// Checks the given disks. Nothing is written yet.
pub(super) async fn given_disks(
    files: Vec<PathBuf>,
    progress: Progress,
) -> Result<Vec<UserDisk>, CommandError> {
    blocking::spawn(move || user_disks::check(&files, |line| progress.note(line))).await?
}

/// Refuses a folder without enough free space for the demo.
pub(super) fn check_space(
    dir: &Path,
    given: &[UserDisk],
    restore_to: Option<&Path>,
) -> Result<(), CommandError> {
    let data: u64 = if given.is_empty() {
        OWN_VMS.iter().flat_map(|(_, disks)| *disks).map(|(_, r)| r.shared + r.own).sum()
    } else {
        given.iter().map(|g| g.allocated).sum()
    };
    // Copies: the VM's own, the lab's copies of checkpoints, three in storage, one restored VM, one
    // export at a time.
    let copies = 1 + u64::from(KEPT_CHECKPOINTS) + 1 + 3 + 1 + 1 + u64::from(given.is_empty());
    let mut wanted = vec![(dir, data * copies + SPACE_OVERHEAD)];
    if let Some(to) = restore_to {
        wanted.push((to, data * 2 + SPACE_OVERHEAD / 4));
    }
    for (folder, needed) in wanted {
        let free = fs::free_space(folder)?;
        if free < needed {
            return Err(CommandError::refused(format!(
                "{} has {} free; the demo needs about {}",
                folder.display(),
                bytes(free),
                bytes(needed)
            ))
            .hint("Free some space, or choose another place with --dir."));
        }
    }
    Ok(())
}

/// Plans the VMs, either from the given disks or with disks made of this machine's files.
pub(super) async fn plan(
    dir: &Path,
    given: Vec<UserDisk>,
    disks_per_vm: usize,
    progress: Progress,
) -> Result<Vec<VmPlan>, CommandError> {
    let folder = dir.join("disks");
    std::fs::create_dir_all(&folder)?;
    if given.is_empty() {
        own_plan(&folder, &OWN_VMS, progress).await
    } else {
        given_plan(&folder, given, disks_per_vm, progress)
    }
}

/// Makes disks of this machine's files in `folder`.
pub(super) async fn own_plan(
    folder: &Path,
    vms: &[VmRecipe],
    progress: Progress,
) -> Result<Vec<VmPlan>, CommandError> {
    let files = Arc::new(blocking::spawn(SourceFiles::of_this_machine).await?);
    let mut making = JoinSet::new();
    let mut plans = Vec::new();
    for (name, recipes) in vms {
        let mut disks = Vec::new();
        for (disk, recipe) in *recipes {
            let source = folder.join(format!("{disk}.vhdx"));
            let (to, files) = (source.clone(), Arc::clone(&files));
            making.spawn_blocking(move || disks::make(&to, recipe, &files).map(|n| (*disk, n)));
            disks.push(Disk {
                name: (*disk).into(),
                source,
                size: DISK_SIZE,
                window: GUEST_WINDOW,
            });
        }
        plans.push(VmPlan { name: (*name).into(), disks });
    }
    while let Some(made) = making.join_next().await {
        let (name, len) = made??;
        progress.note(format!(
            "disk {name}: a FAT32 file system with {} of this machine's files",
            bytes(len)
        ));
    }
    Ok(plans)
}

fn given_plan(
    folder: &Path,
    given: Vec<UserDisk>,
    disks_per_vm: usize,
    progress: Progress,
) -> Result<Vec<VmPlan>, CommandError> {
    let mut disks = Vec::new();
    for g in given {
        let mut source = g.path.clone();
        if g.differencing {
            source = folder.join(format!("{}.vhdx", g.name));
            user_disks::flatten(&g.path, &source)?;
            progress.note(format!(
                "{} has parents; the VM gets one disk with what the guest sees",
                g.path.display()
            ));
        }
        progress.note(format!(
            "disk {}: {} with {} in use",
            g.name,
            bytes(g.size),
            bytes(g.allocated)
        ));
        disks.push(Disk { name: g.name, source, size: g.size, window: (0, g.size) });
    }
    let plans = disks.chunks(disks_per_vm.max(1));
    Ok(plans.map(|d| VmPlan { name: d[0].name.clone(), disks: d.to_vec() }).collect())
}

/// Starts all processes and returns when the fabric has discovered all hosts, storage nodes and
/// VMs.
pub(super) async fn start_fabric(
    dir: &Path,
    options: &crate::Options,
    progress: Progress,
    plans: Vec<VmPlan>,
    processes: &Arc<Processes>,
) -> Result<LabDemo, CommandError> {
    let seed = options.seed;
    let configs = configs::write(dir, seed, options.live, BTreeMap::new())?;
    processes.start(std::slice::from_ref(&configs.lab)).await?;
    let lab = Lab(LabControl::connect(configs.lab_address).await?);
    let mut vms = Vec::new();
    for (index, plan) in plans.into_iter().enumerate() {
        let host = HOSTS[index % HOSTS.len()];
        let sources = plan.disks.iter().map(|d| DiskSource::CopyOf(d.source.clone())).collect();
        let mut new = CreateVm::new(&plan.name, host, CSV, sources);
        new.seed = new.seed.wrapping_add(seed);
        let made = lab.create_vm(new).await?;
        progress.note(format!("VM {:?} runs on {host}", plan.name));
        let chains = made.disks.iter().map(|d| d.chain.len()).collect();
        vms.push(Vm { name: plan.name, guid: made.id, disks: plan.disks, chains, points: vec![] });
    }
    processes.start(&configs.members).await?;
    let operator = configs.connect()?;
    let demo = LabDemo {
        dir: dir.to_owned(),
        seed,
        progress,
        processes: Arc::clone(processes),
        configs,
        operator,
        lab,
        vms,
    };
    Ok(demo)
}

/// Waits until the fabric is complete, and creates the protection group of these VMs.
pub(super) async fn settle(
    configs: &FabricFiles,
    operator: &Operator,
    vms: Vec<String>,
) -> Result<api::FabricStatus, CommandError> {
    let status = configs.discovered(operator, vms.len()).await?;
    operator.create_group(super::GROUP, vms, PolicyChanges::default()).await?;
    Ok(status)
}

/// Fails if a guest would see different content on the two disks.
pub(super) async fn same_disk(a: PathBuf, b: PathBuf) -> Result<(), CommandError> {
    blocking::spawn(move || {
        let (left, right) = (DiskChain::open(&a)?, DiskChain::open(&b)?);
        match outrider_disk::compare::first_difference(&left, &right)? {
            None => Ok(()),
            Some(at) => Err(CommandError::new(format!(
                "{} differs from {} at byte {at} of {}",
                b.display(),
                a.display(),
                left.info().size
            ))),
        }
    })
    .await?
}
