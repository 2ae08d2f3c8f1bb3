//! Failovers, failbacks and group tests of domains whose firmware only prints a letter.

use outrider_api::BackupKind;
use outrider_tests::command::cli;
use outrider_tests::eventually;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::daemon::{Daemon, IMAGES};
use super::fixture::LibvirtFabric;
use super::in_place::{SECRET, define, shell};
use crate::standby::{holds, reaches};

const ADAPTER: &str = "<interface type='network'><source network='default'/>\
                       <model type='virtio'/><rom enabled='no'/>";

pub(super) async fn start(site: &LibvirtFabric, name: &str, images: &[&str], devices: &str) {
    // At the reset vector: write "U\n" to the first serial port, and halt.
    let mut rom = vec![0xf4; 1 << 16];
    rom[0xfff0..0xfff9].copy_from_slice(b"\xba\xf8\x03\xb0U\xee\xb0\n\xee");
    std::fs::write(site.image("letter.rom"), rom).expect("written");
    let loader = format!("<loader type='rom'>{IMAGES}/letter.rom</loader>");
    define(site, name, images, &loader, &format!("<serial type='pty'/>{devices}"));
    site.hosts[0].virsh(&format!("start {name}"));
    site.known(name, 0, "running").await;
}

pub(super) fn guest_write(host: &Daemon, disk: usize, write: &str) {
    let device = format!("/machine/peripheral/virtio-disk{disk}/virtio-backend");
    host.virsh(&format!("qemu-monitor-command web --hmp 'qemu-io -d {device} \"write {write}\"'"));
}

/// The disks in the newest point of `web`, after a backup.
async fn contents(site: &LibvirtFabric) -> Vec<Vec<u8>> {
    let point = site.operator().backed_up("web", BackupKind::Incremental).await;
    let files = site.export(&point.point_id).read_dir().expect("a folder").flatten();
    let disks = files.map(|it| it.path()).filter(|it| it.extension().is_some_and(|it| it == "raw"));
    let mut all = Vec::from_iter(disks.map(|it| std::fs::read(it).expect("read")));
    all.sort();
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_random_domain_comes_back_with_its_definition_and_the_data_of_its_standby() {
    let Some(site) = LibvirtFabric::start(2, "").await else { return };
    let (seed, first, second) = (outrider_tests::seed(), &site.hosts[0], &site.hosts[1]);
    let mut random = StdRng::seed_from_u64(seed);
    // qemu-img may fail to time its key derivation.
    let script = format!(
        "mkdir a,b pool; image base 1; image a,b/saved 2; qemu-img snapshot -c old a,b/saved.qcow2
         qemu-img create -f qcow2 -F qcow2 -b $PWD/base.qcow2 top.img; truncate -s 4M pool/data
         virsh pool-create-as media dir --target $PWD/pool
         for _ in 1 2 3 4 5; do qemu-img create --object secret,id=k,data=sesame -f qcow2 \
           -o encrypt.format=luks,encrypt.key-secret=k,encrypt.iter-time=10 locked 4M && break; done
         echo \"<secret private='no'><uuid>{SECRET}</uuid></secret>\" >new.xml
         virsh secret-define new.xml; virsh secret-set-value {SECRET} $(printf sesame | base64)"
    );
    shell(&site, &script);
    let file = |name| format!("type='file'><driver type='qcow2'/><source file='{IMAGES}/{name}'/>");
    let secret = format!("<secret type='passphrase' uuid='{SECRET}'/>");
    let mut disks = [
        file("a,b/saved.qcow2"),
        file("top.img"),
        file("locked") + &format!("<encryption format='luks'>{secret}</encryption>"),
        "type='volume'><driver type='raw'/><source pool='media' volume='data'/>".to_owned(),
    ];
    disks.shuffle(&mut random);
    let devices = disks
        .iter()
        .zip('a'..)
        .map(|(it, letter)| format!("<disk {it}<target dev='vd{letter}'/></disk>"));
    let mut settings = vec!["<mtu size='1400'/>", "<link state='down'/>", "<port isolated='yes'/>"];
    settings.remove(random.random_range(0..3));
    let devices = Vec::from_iter(devices).concat() + ADAPTER + &settings.concat() + "</interface>";
    start(&site, "web", &[], &devices).await;
    first.virsh(if random.random() { "autostart web" } else { "autostart web --disable" });
    let autostart = |host: &Daemon| host.virsh("list --all --autostart --name");
    let definition = || (first.virsh("dumpxml --inactive web"), autostart(first));
    let before = definition();

    site.outrider("group create gold --every 0s --vm web");
    site.outrider("standby enable gold --to-host kvm2 --switch *=default");
    let said = site.outrider("standby failover --vm web --planned --turn-off");
    assert!(!said.contains("not encrypted"), "{said}");
    // The raw volume and the image with an internal snapshot.
    assert_eq!(said.matches("must read all of").count(), 2, "{said}");
    let moved = second.virsh("dumpxml --inactive web");
    assert!(settings.iter().all(|it| moved.contains(it)), "{moved}");
    assert_eq!([autostart(first), autostart(second)], ["", &before.1]);
    let (_, plain) = disks.iter().zip('a'..).find(|(disk, _)| !disk.contains("luks")).expect("one");
    let below = second.disk("web", &format!("vd{plain}"));
    // An image above an encrypted one cannot be read while its VM is off.
    let (_, locked) = disks.iter().zip('a'..).find(|(disk, _)| disk.contains("luks")).expect("one");
    second.virsh(&format!(
        "snapshot-create-as web evidence --disk-only --diskspec vd{locked},snapshot=no"
    ));
    second.run(&["qemu-img", "convert", "-U", &below, &format!("{IMAGES}/before.raw")]);
    for (disk, letter) in (0..disks.len()).zip('a'..) {
        second.virsh(&format!("blockresize web vd{letter} 20M"));
        guest_write(second, disk, "-P 9 19M 64k");
        guest_write(second, disk, "-z 0 512k");
        guest_write(second, disk, &format!("-P 1{disk} {}k 300k", random.random_range(0..3000)));
    }
    let written = contents(&site).await;

    // This disk would vanish at the shutdown.
    second.run(&["sh", "-ec", &format!("virsh dumpxml --inactive web >{IMAGES}/standby.xml")]);
    second.virsh("detach-disk web vdd --config");
    let refused = cli(&site.fabric, &["standby", "failback", "--vm=web", "--turn-off"]);
    assert!(refused.stdout.contains("keep disk vdd after a shutdown"), "{refused:?}");
    assert_eq!(second.virsh("domstate web"), "running");
    second.virsh(&format!("define {IMAGES}/standby.xml"));

    first.virsh("net-destroy default");
    let refused = cli(&site.fabric, &["standby", "failback", "--vm=web", "--dry-run"]);
    assert!(refused.code == Some(1) && refused.stdout.contains("network default"), "{refused:?}");
    first.virsh("net-start default; start web; managedsave web");
    site.outrider("standby failback --vm web --turn-off");
    assert_eq!(definition(), before);
    assert!(written.len() == disks.len() && contents(&site).await == written);
    let snapshot = "qemu-img convert -U -l old a,b/saved.qcow2 old.raw
                    qemu-io -f raw -c 'read -q -P 2 0 1M' old.raw";
    assert_eq!(shell(&site, snapshot), "");
    reaches(&site.fabric, "ready").await;
    second.run(&["qemu-img", "convert", "-U", &below, &format!("{IMAGES}/after.raw")]);
    assert_eq!(shell(&site, "cmp before.raw after.raw"), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_tested_on_a_network_of_its_own_and_other_domains_are_left_alone() {
    let Some(site) = LibvirtFabric::start(2, "").await else { return };
    let host = &site.hosts[1];
    site.outrider("group create gold --every 0s --match ?*b");
    site.outrider("standby enable gold --to-host kvm2 --start-order web,db");
    for name in ["db", "web"] {
        shell(&site, &format!("image {name} 1"));
        start(&site, name, &[name], &format!("{ADAPTER}</interface>")).await;
        holds(&site.fabric, name, &site.operator().backed_up(name, BackupKind::Full).await).await;
    }
    let names = host.virsh("list --all --name");
    let [db, web] =
        ["db", "web"].map(|vm| names.lines().find(|it| it.starts_with(vm)).expect("a standby"));
    let clone = format!(
        "virsh dumpxml {web} | sed '/uuid/d; s/>{web}</>web</; s/disk1-/clone-/' >{IMAGES}/new.xml
         virsh define {IMAGES}/new.xml"
    );
    host.run(&["sh", "-ec", &clone]);
    assert!(reaches(&site.fabric, "broken").await["problem"].to_string().contains("name"));
    host.virsh("domrename web clone");
    reaches(&site.fabric, "ready").await;

    // libvirt calls this as each domain starts.
    let hook = format!(
        "mkdir -p /etc/libvirt/hooks/qemu.d; cd /etc/libvirt/hooks/qemu.d
         echo '#!/bin/sh
           case $2 in started|stopped) echo $1 $2 $(grep -o ortest........) >>{IMAGES}/seen; esac
         ' >watch; chmod +x watch"
    );
    host.run(&["sh", "-ec", &hook]);
    host.restart().await;
    eventually("the agent has reconnected", async || {
        let updated = cli(&site.fabric, &["standby", "update", "--group=gold"]);
        if updated.code == Some(0) { Ok(()) } else { Err(format!("{updated:?}")) }
    })
    .await;
    let said = site.outrider("standby test --group gold --boot-text U");
    assert_eq!(said.matches("time to start").count(), 2, "{said}");
    let seen = shell(&site, "cat seen");
    let bridge = seen.split_whitespace().nth(2).filter(|it| it.starts_with("ortest")).expect(&seen);
    assert!(seen.starts_with(&format!("{web} started {bridge}\n{db} started {bridge}")), "{seen}");
    let left = ["list", "net-list --name", "domstate clone"].map(|it| host.virsh(it));
    assert_eq!(left, ["", "default", "shut off"]);
}
