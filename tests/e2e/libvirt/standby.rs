//! Standbys of domains. Each guest that starts compares its disks with its own journal.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use outrider_api::BackupKind;
use outrider_qemulab::Guest;
use outrider_tests::binary::outrider;
use outrider_tests::command::text;
use outrider_tests::fabric::MIB;

use super::boot_disk;
use super::daemon::IMAGES;
use super::fixture::LibvirtFabric;
use super::restore::{install, mac_address};
use super::tracked_vm::TrackedVm;
use crate::standby::{holds, reaches};

fn on_its_host(site: &LibvirtFabric, arguments: &[&str]) -> String {
    let config = site.fabric.dir().join("node-kvm2.toml");
    let on_network = site.network.as_ref().map(|it| it.on("kvm2").expect("a host"));
    let runner = [on_network.unwrap_or_default(), site.hosts[1].runner()].concat();
    let mut command = Command::new(&runner[0]);
    command.args(&runner[1..]).arg(outrider()).args(["node", "standby", "--config"]).arg(config);
    let output = command.args(arguments).output().expect("it runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Lets the guest write, and returns what a guest prints at its start if it has all of that.
async fn write(site: &LibvirtFabric, folder: &str, seed: u64) -> String {
    // The path of a socket is short.
    let link = site.fabric.dir().join(seed.to_string());
    std::os::unix::fs::symlink(site.image(folder), &link).expect("a link");
    let mut guest = Guest::everything("web", &link.join("web.sock"), &link.join("web.log"));
    assert_eq!(guest.verified().await.expect("it runs").bad, 0);
    guest.write(seed, MIB).await.expect("it writes");
    format!("verified_committed={}_", guest.stop().await.expect("it stops"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_loses_only_the_stated_writes_when_its_site_is_cut_off_and_none_on_its_way_back() {
    let Some(site) = LibvirtFabric::start_apart().await.filter(|_| boot_disk::is_possible()) else {
        return;
    };
    drop(install(&site, "--autostart").await);
    let (uuid, mac) = (site.hosts[0].virsh("domuuid web"), mac_address(&site, 0, "web"));
    site.outrider("group create gold --every 0s --match *");
    site.outrider("standby enable gold --to-host kvm2");
    holds(&site.fabric, "web", &site.operator().backed_up("web", BackupKind::Full).await).await;
    let backed_up = write(&site, "ports", 2).await;
    holds(&site.fabric, "web", &site.operator().backed_up("web", BackupKind::Incremental).await)
        .await;
    site.outrider(&format!("standby test --vm web --boot-text {backed_up}"));
    site.outrider("standby verify --vm web");
    let stranded = write(&site, "ports", 3).await;

    // The coordinator and the storage node are on the first site, which keeps running.
    let cut = |is_cut| site.network.as_ref().expect("a network").cut("kvm2", is_cut).expect("set");
    cut(true);
    reaches(&site.fabric, "unreachable").await;
    site.operator().backed_up("web", BackupKind::Incremental).await;
    on_its_host(&site, &["--failover", "web", "--boot-text", &backed_up.replace('_', " ")]);
    assert_eq!(mac_address(&site, 1, "web"), mac);
    let disk = site.hosts[1].disk("web", "vda");
    let on_standby =
        write(&site, text(Path::new(&disk).ancestors().nth(2).expect("its folder")), 4).await;

    cut(false);
    site.fabric.settled().await;
    reaches(&site.fabric, "split-brain").await;
    let report = site.outrider("backup run --vm web --wait");
    assert!(!report.contains("replaced"), "{report}");
    site.outrider(&format!("standby failback --vm web --accept-loss --boot-text {on_standby}"));
    assert_eq!(
        [site.hosts[0].virsh("list --uuid --autostart"), site.hosts[1].virsh("list")],
        [uuid, String::new()]
    );

    reaches(&site.fabric, "ready").await;
    let last = write(&site, "ports", 5).await;
    site.outrider(&format!("standby failover --vm web --planned --boot-text {last}"));
    assert_eq!(site.hosts[0].virsh("list --inactive --no-autostart --name"), "web");
    let kept = site
        .operator()
        .points("")
        .await
        .into_iter()
        .find(|it| it.vm_name == "web (original)")
        .expect("a point");
    site.outrider(&format!("restore --wait --point {} --name kept --to-host kvm1 --boot-check 4m --boot-text {stranded}", kept.point_id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_is_killed_during_an_update_leaves_the_old_point_or_the_new_one() {
    let Some(mut site) = LibvirtFabric::start(2, "").await else { return };
    let mut agent = site.agents.remove(1);
    let mut vm = TrackedVm::install(&site, "web", 16, 1).await;
    site.outrider("group create gold --every 0s --vm web");
    site.outrider("standby enable gold --to-host kvm2");
    holds(&site.fabric, "web", &vm.back_up().await).await;
    let host = &site.hosts[1];
    let content = || {
        let (disk, copy) =
            (host.disk(&host.virsh("list --all --name"), "vda"), format!("{IMAGES}/copy"));
        host.run(&["qemu-img", "convert", "-O", "raw", &disk, &copy]);
        std::fs::read(site.image(&copy)).expect("read")
    };
    let disk = site.image(&host.disk(&host.virsh("list --all --name"), "vda"));
    let modified = |path: &Path| path.metadata().and_then(|it| it.modified()).expect("it exists");
    // An update first creates a folder, and later writes to the disk.
    for watched in [disk.ancestors().nth(2).expect("its folder"), &disk] {
        let (old, before) = (vm.content.clone(), modified(watched));
        (0..30).for_each(|_| vm.write());
        site.operator().backup("web", BackupKind::Incremental).await;
        let changed = async {
            while modified(watched) == before {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(120), changed).await.expect("it is updated");
        agent.kill();
        // Its `qemu-nbd` may still have the image.
        outrider_tests::eventually("it is ready", async || {
            Some(on_its_host(&site, &[])).filter(|it| it.contains(" ready")).ok_or(String::new())
        })
        .await;
        assert!(content() == vm.content || watched != disk && content() == old);
        agent.restart();
        holds(&site.fabric, "web", &vm.back_up().await).await;
        assert!(content() == vm.content);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_follows_new_and_resized_disks_and_keeps_what_an_administrator_has_changed() {
    let Some(site) = LibvirtFabric::start(2, "").await else { return };
    let mut vm = TrackedVm::install(&site, "web", 4, 1).await;
    site.outrider("group create gold --every 0s --vm web");
    site.outrider("standby enable gold --to-host kvm2");
    holds(&site.fabric, "web", &vm.back_up().await).await;
    let (host, large) = (&site.hosts[1], format!("{IMAGES}/large.qcow2"));
    let name = host.virsh("list --all --name");
    host.virsh(&format!("setmaxmem {name} 96M --config"));
    reaches(&site.fabric, "changed").await;

    vm.virsh("blockresize VM vda 64M");
    vm.content.resize(64 << 20, 0);
    vm.write();
    host.run(&["qemu-img", "create", "-f", "qcow2", &large, "1T"]);
    host.run(&["qemu-io", "-c", "write -P 7 1000G 1M", &large]);
    vm.virsh(&format!("attach-disk VM {large} vdb --subdriver qcow2 --persistent"));
    let point = site.operator().backed_up("web", BackupKind::Incremental).await;
    reaches(&site.fabric, "changed").await;
    site.outrider("standby resync --vm web");
    holds(&site.fabric, "web", &point).await;

    vm.virsh("destroy VM");
    site.known("web", 0, "off").await;
    println!("{}", site.outrider("standby failover --vm web --unplanned"));
    host.virsh("destroy web");
    for target in ["vda", "vdb"] {
        let [original, standby] = [0, 1].map(|at| site.hosts[at].disk("web", target));
        assert_eq!(
            host.run(&["qemu-img", "compare", &original, &standby]),
            "Images are identical."
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_names_the_memory_and_the_devices_that_a_standby_lacks() {
    let Some(site) = LibvirtFabric::start(2, "").await else { return };
    let vm = TrackedVm::install(&site, "web", 4, 1).await;
    let device = format!("{IMAGES}/share.xml");
    let xml = format!(
        "<filesystem type='mount'><source dir='{IMAGES}'/><target dir='share'/></filesystem>"
    );
    std::fs::write(site.image(&device), xml).expect("written");
    vm.virsh(&format!("attach-device VM {device} --config"));
    vm.virsh("setmaxmem VM 16T --config");
    vm.virsh("setmem VM 16T --config");

    site.outrider("group create gold --every 0s --vm web");
    site.outrider("standby enable gold --to-host kvm2");
    site.operator().backed_up("web", BackupKind::Full).await;
    reaches(&site.fabric, "broken").await;

    vm.virsh("destroy VM");
    site.known("web", 0, "off").await;
    let plan = site.outrider("standby failover --vm web --unplanned --dry-run").to_string();
    assert!(plan.contains("needs 16.0 TiB of memory"), "{plan}");
    assert!(plan.contains("<filesystem> device"), "{plan}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_starts_without_the_tuning_that_its_host_cannot_provide() {
    let Some(site) = LibvirtFabric::start(2, "").await else { return };
    let vm = TrackedVm::install(&site, "web", 4, 1).await;
    vm.virsh("destroy VM");
    let tuning = "<cputune><vcpupin vcpu='0' cpuset='1000-1001'/></cputune>\
                  <numatune><memory mode='strict' nodeset='63'/></numatune>\
                  <memoryBacking><hugepages><page size='16384'/></hugepages></memoryBacking>";
    let xml = site.hosts[0].virsh("dumpxml web").replacen("<os>", &format!("{tuning}<os>"), 1);
    let definition = format!("{IMAGES}/tuned.xml");
    std::fs::write(site.image(&definition), xml).expect("written");
    site.hosts[0].virsh(&format!("define {definition}"));
    site.known("web", 0, "off").await;

    site.outrider("group create gold --every 0s --vm web");
    site.outrider("standby enable gold --to-host kvm2");
    holds(&site.fabric, "web", &site.operator().backed_up("web", BackupKind::Full).await).await;
    let plan = site.outrider("standby failover --vm web --unplanned --dry-run").to_string();
    for lack in ["processors 1000-1001", "NUMA nodes 63", "huge pages for"] {
        assert!(plan.contains(&format!("lacks the {lack}")), "{plan}");
    }

    site.outrider("standby failover --vm web --unplanned");
    assert_eq!(site.hosts[1].virsh("domstate web"), "running");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_is_undefined_while_its_agent_is_down_raises_an_alarm() {
    let Some(mut site) = LibvirtFabric::start(2, "").await else { return };
    let mut agent = site.agents.remove(1);
    let vm = TrackedVm::install(&site, "web", 4, 1).await;
    site.outrider("group create gold --every 0s --vm web");
    site.outrider("standby enable gold --to-host kvm2");
    holds(&site.fabric, "web", &vm.back_up().await).await;
    site.outrider("standby failover --vm web --planned --turn-off");
    site.known("web", 1, "running").await;

    agent.kill();
    site.hosts[1].virsh("destroy web");
    site.hosts[1].virsh("undefine web");
    agent.restart();

    reaches(&site.fabric, "interrupted").await;
    site.fabric.alarm("failover-failed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_is_not_ready_on_a_network_whose_bridge_is_missing() {
    let Some(site) = LibvirtFabric::start(2, "").await else { return };
    let vm = TrackedVm::install(&site, "web", 4, 1).await;
    vm.virsh("attach-interface VM network default --model virtio --config");
    vm.virsh("destroy VM");
    vm.virsh("start VM");
    site.outrider("group create gold --every 0s --vm web");
    site.outrider("standby enable gold --to-host kvm2");
    holds(&site.fabric, "web", &vm.back_up().await).await;

    let definition = format!("{IMAGES}/network.xml");
    let xml =
        "<network><name>default</name><forward mode='bridge'/><bridge name='gone0'/></network>";
    std::fs::write(site.image(&definition), xml).expect("written");
    let host = &site.hosts[1];
    host.virsh("net-destroy default; net-undefine default");
    host.virsh(&format!("net-define {definition}; net-start default"));

    let listed = on_its_host(&site, &[]);
    assert!(listed.contains("broken") && listed.contains("default"), "{listed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_host_of_a_standby_learns_its_new_name_without_a_backup() {
    let Some(site) = LibvirtFabric::start(2, "").await else { return };
    let vm = TrackedVm::install(&site, "web", 4, 1).await;
    site.outrider("group create gold --every 0s --vm web");
    site.outrider("standby enable gold --to-host kvm2");
    holds(&site.fabric, "web", &vm.back_up().await).await;

    vm.virsh("destroy VM");
    vm.virsh("domrename VM retired");
    outrider_tests::eventually("its host lists the new name", async || {
        let listed = on_its_host(&site, &[]);
        if listed.contains("retired ") { Ok(()) } else { Err(listed) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_an_update_nor_a_failback_overwrites_foreign_data() {
    let Some(site) = LibvirtFabric::start(2, "").await else { return };
    let vm = TrackedVm::install(&site, "web", 4, 1).await;
    site.outrider("group create gold --every 0s --vm web");
    site.outrider("standby enable gold --to-host kvm2");
    holds(&site.fabric, "web", &vm.back_up().await).await;
    let refuses = |line: &str, why: &str| {
        let outcome = site.operator().cli(&Vec::from_iter(line.split(' ')));
        assert!(outcome.code != Some(0) && format!("{outcome:?}").contains(why), "{outcome:?}");
    };

    let host = &site.hosts[1];
    let base = host.disk(&host.virsh("list --all --name"), "vda");
    let overlay = format!("{IMAGES}/clone.qcow2");
    let definition = format!("{IMAGES}/clone.xml");
    let xml = "<domain type='qemu'><name>clone</name><memory>65536</memory>\
               <os><type>hvm</type></os></domain>";
    std::fs::write(site.image(&definition), xml).expect("written");
    host.run(&["qemu-img", "create", "-f", "qcow2", "-F", "qcow2", "-b", &base, &overlay]);
    host.virsh(&format!("define {definition}"));
    host.virsh(&format!("attach-disk clone {overlay} vda --subdriver qcow2 --config"));
    for verb in ["update", "resync", "remove"] {
        refuses(&format!("standby {verb} --vm web"), "with another VM");
    }
    host.virsh("undefine clone");
    site.outrider("standby failover --vm web --planned --turn-off");

    let host = &site.hosts[0];
    let failback = "standby failback --vm web --turn-off";
    let own_file = host.disk("web", "vda");
    let replace_disk = |file: &str| {
        host.virsh("detach-disk web vda --config");
        host.virsh(&format!("attach-disk web {file} vda --subdriver qcow2 --config"));
    };
    let foreign_file = format!("{IMAGES}/foreign.qcow2");
    host.run(&["qemu-img", "create", "-f", "qcow2", &foreign_file, "4M"]);
    host.run(&["qemu-io", "-c", "write -P 7 0 1M", &foreign_file]);
    replace_disk(&foreign_file);
    refuses(failback, "has data of its own");
    refuses("standby undo --vm web --turn-off", "--accept-loss accepts this");

    let moved_file = Path::new(&own_file).with_extension("moved");
    host.run(&["mv", &own_file, text(&moved_file)]);
    replace_disk(text(&moved_file));

    let standby_host = &site.hosts[1];
    let new_file = format!("{IMAGES}/new.qcow2");
    standby_host.run(&["qemu-img", "create", "-f", "qcow2", &new_file, "4M"]);
    standby_host.virsh("destroy web");
    standby_host.virsh("detach-disk web vda --config");
    standby_host.virsh(&format!("attach-disk web {new_file} vda --subdriver qcow2 --config"));
    let plan = site.outrider(&format!("{failback} --dry-run")).to_string();
    assert!(plan.contains(&format!("now has {new_file} in slot")), "{plan}");
    site.outrider(failback);
}
