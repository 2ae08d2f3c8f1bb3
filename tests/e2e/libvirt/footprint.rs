//! A restore changes only what its plan says. [`RestoreAudit`] compares all domains and images before
//! and after each restore, so these tests only set the scene.

mod record;

use outrider_tests::eventually;
use outrider_tests::fabric::MIB;
use outrider_tests::footprint::RestoreAudit;
use outrider_tests::restores::cancel_on;

use self::record::DATA_VOLUME;
use super::daemon::{IMAGES, QEMU_OWNER};
use super::fixture::LibvirtFabric;
use super::in_place::{define, shell};
use super::{boot_disk, restore};

const ADAPTER: &str = "<interface type='network'><source network='default'/></interface>";

/// A hook that refuses the step `$2` of a domain while `/run/refuse-STEP` exists, and waits in it while
/// `/run/hold-STEP` does.
const HOOK: &str = "#!/bin/sh
cat >/dev/null
while [ -e /run/hold-$2 ]; do touch /run/held; sleep 0.1; done
[ ! -e /run/refuse-$2 ]
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_booted_guest_is_restored_in_place_with_no_difference_outside_the_plan() {
    let Some(fabric) = LibvirtFabric::start(1, "").await.filter(|_| boot_disk::is_possible())
    else {
        return;
    };
    let (mut guest, _) = restore::install(&fabric, "--autostart").await;
    fabric.outrider(&format!("group create images --every 0s --folder {IMAGES}"));
    let mut audit = RestoreAudit::new(&fabric);
    audit.back_up("web").await;
    guest.write(2, MIB).await.expect("it writes");

    audit.restore("--vm web --overwrite --keep-guid --power-on").await;
    let verdict = guest.verified().await.expect("it boots, and checks its journal");
    assert_eq!((verdict.bad, verdict.errors), (0, 0), "{verdict:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn untidy_domains_keep_their_shared_disks_their_folders_and_their_other_definitions() {
    let Some(fabric) = LibvirtFabric::start(2, "").await else { return };
    let [host, other_host] = &fabric.hosts[..] else { unreachable!("two hosts") };
    fabric.outrider("group create all --every 0s --match *");
    let mut audit = RestoreAudit::new(&fabric);

    // A shared disk is moved to another file after the backup.
    shell(&fabric, "image node 1; truncate -s 1M shared-old.raw shared-new.raw");
    let shared_disk = format!(
        "<disk type='file'><driver type='raw'/><source file='{IMAGES}/shared-old.raw'/>\
         <target dev='vdb'/><shareable/></disk>"
    );
    define(&fabric, "node", &["node"], "", &format!("{shared_disk}{ADAPTER}"));
    fabric.known("node", 0, "off").await;
    audit.back_up("node").await;
    shell(
        &fabric,
        "virsh dumpxml node | sed s/shared-old/shared-new/ >new.xml; virsh define new.xml",
    );
    for options in ["--power-on", "--keep-replaced", "--new-guid --power-on"] {
        audit.restore(&format!("--vm node --overwrite {options}")).await;
    }

    // An image with large clusters is deleted from a volume that is not among the agent's `images`.
    shell(
        &fabric,
        &format!(
            "mkdir {DATA_VOLUME}; mount -t tmpfs -o mode=755 data {DATA_VOLUME}
             mkdir {DATA_VOLUME}/vms
             qemu-img create -q -f qcow2 -o cluster_size=1M {DATA_VOLUME}/vms/db.qcow2 4M
             image db 2"
        ),
    );
    define(&fabric, "db", &["db"], "", "");
    let image = format!("{DATA_VOLUME}/vms/db.qcow2");
    shell(
        &fabric,
        &format!("virsh dumpxml db | sed s,$PWD/db.qcow2,{image}, >new.xml; virsh define new.xml"),
    );
    fabric.known("db", 0, "off").await;
    audit.back_up("db").await;
    host.run(&["rm", &image]);
    audit.restore("--vm db --overwrite --keep-guid").await;

    // The other host has a definition of the same domain.
    shell(&fabric, &format!("image mail 3; chown {QEMU_OWNER} mail.qcow2"));
    define(&fabric, "mail", &["mail"], "", "");
    host.virsh("start mail");
    shell(&fabric, "virsh dumpxml mail --inactive >new.xml");
    fabric.known("mail", 0, "running").await;
    other_host.virsh(&format!("define {IMAGES}/new.xml"));
    audit.back_up("mail").await;
    audit.restore("--vm mail --overwrite --keep-guid --power-on").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_or_cancelled_restore_leaves_a_domain_that_starts() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let host = &fabric.hosts[0];
    shell(&fabric, "image system 1; image data 2");
    define(&fabric, "web", &["system", "data"], "", ADAPTER);
    host.virsh("autostart web; start web");
    fabric.known("web", 0, "running").await;

    let mut audit = RestoreAudit::new(&fabric);
    audit.back_up("web").await;
    let hook = "/etc/libvirt/hooks/qemu.d/interference";
    host.run(&["sh", "-c", r#"printf %s "$0" >$1; chmod +x $1"#, HOOK, hook]);
    let command = "--vm web --overwrite --keep-guid --power-on";

    // The old domain ends in `stopped`, and the new one begins in `prepare`.
    for step in ["stopped", "prepare"] {
        let planned = audit.plan(command).await;
        shell(&fabric, &format!("rm -f /run/held; touch /run/hold-{step}"));
        let job_ids = audit.start(&planned);
        eventually("the hook waits", async || host.try_run(&["ls", "/run/held"])).await;

        cancel_on(&fabric.agents[0], fabric.operator(), &job_ids[0]).await;
        shell(&fabric, &format!("rm /run/hold-{step}"));
        audit.verify(planned, &job_ids, &format!("(cancelled in {step})")).await;

        shell(&fabric, "[ \"$(virsh domstate web)\" = running ] || virsh start web");
    }

    let planned = audit.plan(command).await;
    shell(&fabric, "touch /run/refuse-prepare");
    let job_ids = audit.start(&planned);
    let job = fabric.operator().ended(&job_ids[0]).await;
    assert_eq!(job.state, "failed", "{job:?}");
    shell(&fabric, "rm /run/refuse-prepare");
    audit.verify(planned, &job_ids, "(its start was refused)").await;

    audit.restore(command).await;
}
