//! VMs that have more than their recovery points hold.

use std::process::Command;

use outrider_disk::DiskKind;
use outrider_lab::{DiskSource, Quirk, Relation, RoleResource, VmShape};
use outrider_tests::binary::Program;
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::footprint::RestoreAudit;

use super::{
    DISK_BYTES, accept_incomplete_points, create_disk, create_shared_files, lose_vm, start_fabric,
};

const OWN_DISK: DiskSource = DiskSource::Empty { size: DISK_BYTES, block_size: 1 << 20 };
const SHARED_DISK: DiskSource = DiskSource::Shared { size: DISK_BYTES };
const VHD_SET: DiskSource = DiskSource::VhdSet { size: DISK_BYTES };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_and_pass_through_disks_are_those_of_the_replaced_vm() {
    let fabric = start_fabric().await;
    let mut audit = RestoreAudit::new(&fabric);

    accept_incomplete_points(&fabric);
    let disks = vec![OWN_DISK, SHARED_DISK, VHD_SET, DiskSource::PassThrough];
    fabric.vm_with("unchanged", "alpha", disks).await;
    fabric.vm_with("added", "alpha", vec![OWN_DISK]).await;
    fabric.vm_with("exchanged", "alpha", vec![OWN_DISK, SHARED_DISK]).await;
    fabric.vm_with("removed", "alpha", vec![OWN_DISK, VHD_SET]).await;
    create_shared_files(&fabric).await;
    let names = ["unchanged", "added", "exchanged", "removed"];
    for name in names {
        audit.back_up(name).await;
    }

    fabric.lab.add_disk("added", VHD_SET).await.expect("added");
    fabric.lab.remove_disk("exchanged", 1).await.expect("removed");
    fabric.lab.add_disk("exchanged", SHARED_DISK).await.expect("added");
    fabric.lab.remove_disk("removed", 1).await.expect("removed");
    create_shared_files(&fabric).await;

    for options in ["--power-on", "--new-guid --power-on"] {
        for name in names {
            audit.restore(&format!("--vm {name} --overwrite {options}")).await;
        }
    }

    // Of a lost VM, only the point knows such disks.
    audit.back_up("unchanged").await;
    lose_vm(&fabric, "unchanged").await;
    audit.restore("--vm unchanged --keep-guid --power-on").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn own_disks_return_with_their_kind_and_those_outside_the_point_are_kept_or_named() {
    let fabric = start_fabric().await;
    let mut audit = RestoreAudit::new(&fabric);

    let folder = fabric.dir().join("Volume2/sql");
    let fixed_disks =
        ["data.vhdx", "legacy.vhd"].map(|file| create_disk(&folder.join(file), DiskKind::Fixed));
    fabric.vm_with("sql", "alpha", [&[OWN_DISK], &fixed_disks[..]].concat()).await;
    for options in ["", "--with-checkpoints", "--new-guid"] {
        fabric.lab.user_checkpoint("sql", &format!("before {options}")).await.expect("made");
        fabric.write("sql", MIB, 3).await;
        audit.back_up("sql").await;
        audit.restore(&format!("--vm sql --overwrite --power-on {options}")).await;
    }

    fabric.lab.set_fault(Quirk::RemovalMergesCheckpoints.into()).await.expect("in force");
    fabric.vm_with("files", "alpha", vec![OWN_DISK, OWN_DISK]).await;
    done(&fabric, &["vm", "exclude-disk", "files", "2"]);
    audit.back_up("files").await;
    fabric.lab.add_disk("files", OWN_DISK).await.expect("added");
    audit.restore("--vm files --overwrite --keep-guid --power-on").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_plan_names_a_fibre_channel_adapter_only_if_the_point_lacks_it() {
    let fabric = start_fabric().await;
    accept_incomplete_points(&fabric);
    fabric.vm_with("early", "alpha", vec![OWN_DISK, DiskSource::FibreChannel]).await;
    fabric.vm_with("late", "alpha", vec![OWN_DISK]).await;

    let mut audit = RestoreAudit::new(&fabric);
    audit.back_up("early").await;
    audit.back_up("late").await;
    fabric.lab.add_disk("late", DiskSource::FibreChannel).await.expect("added");

    let is_named = |vm: &str| {
        let plan = done(&fabric, &["restore", "--vm", vm, "--overwrite", "--dry-run"]);
        plan.to_string().contains("Get-VMFibreChannelHba")
    };
    assert_eq!(["early", "late"].map(is_named), [false, true]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_replication_and_no_other_resource_of_a_role_ends_unannounced() {
    let fabric = start_fabric().await;
    let mut audit = RestoreAudit::new(&fabric);
    for name in ["primary", "web", "db", "archive"] {
        fabric.vm(name, "alpha", DISK_BYTES).await;
        audit.back_up(name).await;
    }

    let replication = Some(vec![Relation { mode: 1, state: 3, health: 1 }]);
    let shape = VmShape { replication, ..VmShape::default() };
    fabric.lab.shape_vm("primary", shape).await.expect("replicated");
    audit.restore("--vm primary --overwrite --force --power-on").await;

    fabric.lab.add_to_role("web", RoleResource::Vm("db".into())).await.expect("joined");
    fabric.lab.add_to_role("archive", RoleResource::Disk("LUN 7".into())).await.expect("added");
    for (name, other_resource) in [("archive", "LUN 7"), ("db", "web"), ("web", "db")] {
        let planned = audit.plan(&format!("--vm {name} --overwrite --keep-guid --power-on")).await;
        let obstacles = planned.dry_run["plan"]["obstacles"].to_string();

        let job_ids = audit.start(&planned);
        audit.verify(planned, &job_ids, "").await;
        assert!(obstacles.contains(other_resource), "{name}: {obstacles}");
    }
}

/// Like `RemoveDirectoryW`, this removes a link to a folder whatever that holds.
#[cfg(target_os = "linux")]
const WINDOWS_RMDIR: &str = r"
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>
int rmdir(const char *path) {
    struct stat own;
    int is_junction = !lstat(path, &own) && S_ISLNK(own.st_mode);
    return unlinkat(AT_FDCWD, path, is_junction ? 0 : AT_REMOVEDIR);
}
";

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_junction_stays_although_windows_would_remove_it_like_an_empty_folder() {
    let mut fabric = start_fabric().await;
    let [source, library] = ["rmdir.c", "rmdir.so"].map(|file| fabric.dir().join(file));
    std::fs::write(&source, WINDOWS_RMDIR).expect("written");
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(compiled.expect("cc runs").success());

    let preload = format!("LD_PRELOAD={}", library.display());
    fabric.agent("alpha").start_as(Program::native().behind(vec!["env".into(), preload.into()]));
    fabric.agent("alpha").ready().await;
    fabric.settled().await;

    // One junction is the folder that has the VM's name, and one is the folder of its disk.
    let mut audit = RestoreAudit::new(&fabric);
    for (name, junction, file) in [
        ("sql", "Volume2/Mounts/sql", "Virtual Hard Disks/data.vhdx"),
        ("mail", "Volume2/mail/Virtual Hard Disks", "data.vhdx"),
    ] {
        let junction = fabric.dir().join(junction);
        let target = fabric.dir().join("Volume2/LUNs").join(name);
        std::fs::create_dir_all(&target).expect("created");
        std::fs::create_dir_all(junction.parent().expect("a folder")).expect("created");
        std::os::unix::fs::symlink(target, &junction).expect("linked");

        let data_disk = create_disk(&junction.join(file), DiskKind::Dynamic);
        fabric.vm_with(name, "alpha", vec![OWN_DISK, data_disk]).await;
        audit.back_up(name).await;

        audit.restore(&format!("--vm {name} --overwrite --keep-guid --power-on")).await;
        audit.restore(&format!("--vm {name} --overwrite --new-guid --power-on")).await;
    }
}
