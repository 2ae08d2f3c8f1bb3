//! What a restore in place deletes, and what it needs of its host. The domains have no guest.

use std::collections::BTreeSet;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_tests::command::cli;
use outrider_tests::restores::{in_place, report, restored};
use serde_json::Value;

use super::daemon::IMAGES;
use super::fixture::LibvirtFabric;

pub(super) const SECRET: &str = "6f0a7c52-91be-4d1c-8a55-0c2f4e7d9b31";

/// Runs a script in the host's image folder. `image NAME BYTE` makes a disk.
pub(super) fn shell(fabric: &LibvirtFabric, script: &str) -> String {
    let image = r#"image() { qemu-img create -q -f qcow2 $1.qcow2 4M; qemu-io -c "write -q -P $2 0 1M" $1.qcow2; }"#;
    fabric.hosts[0].run(&["sh", "-ec", &format!("cd {IMAGES}; {image}; {script}")])
}

pub(super) fn define(fabric: &LibvirtFabric, name: &str, images: &[&str], os: &str, devices: &str) {
    let disks = images.iter().zip('a'..).map(|(image, letter)| {
        format!("<disk type='file'><driver type='qcow2'/><source file='{IMAGES}/{image}.qcow2'/><target dev='vd{letter}'/></disk>")
    });
    let xml = format!(
        "<domain type='qemu'><name>{name}</name><memory unit='MiB'>32</memory><os><type arch='x86_64'>hvm</type>{os}</os>\
         <devices>{}{devices}</devices></domain>",
        disks.collect::<Vec<_>>().concat()
    );
    std::fs::write(fabric.image("new.xml"), xml).expect("written");
    fabric.hosts[0].virsh(&format!("define {IMAGES}/new.xml"));
}

fn plan(fabric: &LibvirtFabric, point: &api::RecoveryPoint) -> Value {
    let arguments = [
        "restore",
        "--point",
        &point.point_id,
        "--overwrite",
        "--keep-guid",
        "--dry-run",
        "--json",
    ];
    cli(&fabric.fabric, &arguments).json()["plan"].clone()
}

/// One key of the entries in a list of the plan's effects that have `value` in any key.
fn listed(plan: &Value, list: &str, value: impl Into<Value>, key: &str) -> BTreeSet<String> {
    let (entries, value) =
        (plan["effects"][list].as_array().unwrap_or_else(|| panic!("{plan}")), value.into());
    let found = entries
        .iter()
        .filter(|entry| entry.as_object().expect("an entry").values().any(|found| *found == value));
    found.map(|entry| entry[key].as_str().expect("a text").to_owned()).collect()
}

/// Lists each file with its inode, because a restored disk may have the path and the content of the old
/// one. Of an image only the guest's data counts, because the way back adds a dirty bitmap.
const CHECKSUMS: &str = r#"data=$(mktemp)
    find $PWD -type f | while read -r file; do
        qemu-img convert -O raw --image-opts "driver=qcow2,backing=,file.filename=$file" $data \
            2>/dev/null || cp "$file" $data
        echo "$(stat -c %i "$file")-$(md5sum <$data | cut -c-32)  $file"
    done
    rm $data"#;

/// Restores a domain that is off, and compares the images with the plan. Returns the
/// files that are gone.
async fn restore_as_planned(fabric: &LibvirtFabric, point: &api::RecoveryPoint) -> Vec<String> {
    let checksums =
        || -> BTreeSet<String> { shell(fabric, CHECKSUMS).lines().map(str::to_owned).collect() };
    let before = checksums();
    let plan = plan(fabric, point);
    assert_eq!(checksums(), before, "a plan changes nothing");
    let mut deleted_files = listed(&plan, "files", "delete", "path");
    deleted_files.retain(|path| !fabric.image(path).is_dir());

    let notes = report(&fabric.fabric, in_place(point)).await;
    let lost: BTreeSet<String> = before
        .difference(&checksums())
        .map(|line| line.split_once("  ").expect("a path").1.to_owned())
        .collect();
    assert_eq!(lost, deleted_files, "{plan}\n{notes}");
    for file in listed(&plan, "files", "keep", "path") {
        assert!(notes.contains(&format!("{file} was kept")), "{file}: {notes}");
    }
    lost.iter().map(|file| file[IMAGES.len() + 1..].to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_images_that_the_point_was_made_from_are_deleted_and_the_plan_names_them() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let images =
        ["written", "renamed", "swapped", "recreated", "overwritten", "covered", "template"];
    shell(&fabric, &format!("for name in {}; do image $name 1; done", images.join(" ")));
    define(&fabric, "web", &images, "", "");
    fabric.known("web", 0, "off").await;
    let point = fabric.operator().backed_up("web", BackupKind::Full).await;
    shell(
        &fabric,
        "qemu-io -c 'write -P 2 0 4M' written.qcow2; mv renamed.qcow2 moved.qcow2; image other 3
         rm recreated.qcow2; image recreated 1; cp other.qcow2 overwritten.qcow2
         qemu-img create -f qcow2 -F qcow2 -b covered.qcow2 overlay.qcow2
         qemu-img create -f qcow2 -F qcow2 -b template.qcow2 clone.qcow2
         virsh dumpxml web | sed 's/renamed/moved/; s/swapped/other/; s/covered/overlay/' >new.xml; virsh define new.xml",
    );
    define(&fabric, "clone", &["clone"], "", "");

    let kept = ["other", "recreated", "overwritten", "overlay", "covered", "template"];
    assert_eq!(
        listed(&plan(&fabric, &point), "files", "keep", "path"),
        kept.map(|name| format!("{IMAGES}/{name}.qcow2")).into()
    );
    assert_eq!(restore_as_planned(&fabric, &point).await, ["moved.qcow2", "written.qcow2"]);
    fabric.known("web", 0, "off").await;
    let again = restore_as_planned(&fabric, &point).await;
    assert_eq!(again.len(), images.len(), "{again:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_has_changed_its_target_returns_to_its_own_file() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    shell(&fabric, "image os 1; image data 2; image scratch 3");
    define(&fabric, "web", &["os", "data"], "", "");
    fabric.known("web", 0, "off").await;
    let point = fabric.operator().backed_up("web", BackupKind::Full).await;

    shell(
        &fabric,
        "virsh detach-disk web vdb --config
         virsh attach-disk web $PWD/scratch.qcow2 vdb --subdriver qcow2 --config
         virsh attach-disk web $PWD/data.qcow2 vdc --subdriver qcow2 --config",
    );
    let warnings = plan(&fabric, &point)["warnings"].to_string();
    assert!(warnings.contains("scratch.qcow2 is detached"), "{warnings}");
    assert!(!warnings.contains("data.qcow2"), "{warnings}");

    assert_eq!(restore_as_planned(&fabric, &point).await.len(), 2);
    let disks = shell(&fabric, "virsh domblklist web | awk '/qcow2/ { print $1, $2 }'");
    assert_eq!(disks.trim(), format!("vda {IMAGES}/os.qcow2\nvdb {IMAGES}/data.qcow2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_plan_names_a_preallocated_image_that_becomes_sparse() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    shell(
        &fabric,
        "image thin 1; qemu-img create -q -f qcow2 -o preallocation=falloc thick.qcow2 16M",
    );
    define(&fabric, "web", &["thin", "thick"], "", "");
    fabric.known("web", 0, "off").await;
    let point = fabric.operator().backed_up("web", BackupKind::Full).await;

    let thinned_images = listed(&plan(&fabric, &point), "conversions", "sparse image", "disk");
    assert_eq!(thinned_images, [format!("{IMAGES}/thick.qcow2")].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_point_brings_its_secret_and_firmware_and_no_vm_is_stopped_for_one_that_cannot_start() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let host = &fabric.hosts[0];
    shell(
        &fabric,
        &format!(
            "image system 1; mkdir pool share; truncate -s 1M pool/setup.iso pool/data.raw
             head -c 65536 /dev/zero | tr '\\0' '\\364' >halt.rom
             virsh pool-create-as media dir --target $PWD/pool
             echo \"<secret private='no'><uuid>{SECRET}</uuid><usage type='vtpm'><name>web</name></usage></secret>\" >new.xml
             virsh secret-define new.xml; virsh secret-set-value {SECRET} $(printf open-sesame | base64)"
        ),
    );
    let devices = format!(
        "<disk type='volume'><driver type='raw'/><source pool='media' volume='data.raw'/><target dev='vdb'/></disk>\
         <disk type='volume' device='cdrom'><source pool='media' volume='setup.iso'/><target dev='hdc'/></disk>\
         <filesystem><source dir='{IMAGES}/share'/><target dir='share'/></filesystem>\
         <tpm><backend type='emulator' version='2.0'><encryption secret='{SECRET}'/></backend></tpm>"
    );
    define(
        &fabric,
        "web",
        &["system"],
        &format!("<loader type='rom'>{IMAGES}/halt.rom</loader>"),
        &devices,
    );
    host.virsh("start web");
    fabric.known("web", 0, "running").await;
    let point = fabric.operator().backed_up("web", BackupKind::Full).await;
    let named = point.reasons.join("\n");
    assert!(
        named.contains("setup.iso") && named.contains("/share") && !named.contains(SECRET),
        "{named}"
    );
    fabric.outrider("group create declining --vm web --every 0s --skip-secrets");
    let declined = fabric.operator().backed_up("web", BackupKind::Incremental).await;
    assert!(declined.reasons.join("\n").contains(SECRET), "{declined:?}");

    shell(&fabric, &format!("rm -r halt.rom pool/setup.iso share; virsh secret-undefine {SECRET}"));
    let missing = |point, prevents_start: bool| {
        Vec::from_iter(listed(&plan(&fabric, point), "missing", prevents_start, "kind"))
    };
    assert_eq!(missing(&declined, true), ["secret", "shared folder"]);
    assert_eq!(missing(&point, false), ["firmware", "medium", "secret"]);
    assert_eq!(
        Vec::from_iter(listed(&plan(&fabric, &point), "conversions", "raw file", "disk")),
        ["vdb"]
    );
    let run = host.virsh("domid web");
    let refused = restored(&fabric.fabric, in_place(&point)).await;
    assert!(refused.state == "failed" && refused.reason.contains("/share"), "{refused:?}");
    assert_eq!(host.virsh("domid web"), run, "it was never stopped");

    shell(&fabric, "mkdir share");
    let notes =
        report(&fabric.fabric, api::RestoreRequest { power_on: true, ..in_place(&point) }).await;
    assert_eq!(host.virsh("domstate web"), "running");
    assert_eq!(host.virsh(&format!("secret-get-value {SECRET} --plain")), "open-sesame");
    for change in [SECRET, "halt.rom", "setup.iso", "disk vdb"] {
        assert!(notes.contains(change), "{change}: {notes}");
    }
    assert_eq!(shell(&fabric, "grep -rl open-sesame . || :"), "", "only libvirt gets the secret");

    // TPM state that outlived its domain may have newer keys.
    let state = format!("/var/lib/libvirt/swtpm/{}", host.virsh("domuuid web"));
    shell(
        &fabric,
        &format!(
            "virsh destroy web; virsh undefine web --keep-tpm; echo newer >{state}/tpm2/tpm2-00.permall"
        ),
    );
    report(
        &fabric.fabric,
        api::RestoreRequest { power_on: true, to_host: "kvm1".into(), ..in_place(&point) },
    )
    .await;
    assert_eq!(shell(&fabric, &format!("cat {state}.replaced-*/tpm2-00.permall")), "newer");
}
