//! An attack on a real domain, and a recovery by the shortest commands and their messages.

use outrider_tests::eventually;
use rand::Rng;

use super::daemon::IMAGES;
use super::fixture::LibvirtFabric;
use super::in_place::shell;
use super::tracked_vm::TrackedVm;
use crate::restore::shortest::offered_points;

const DATA_BYTES: usize = 32 << 20;

fn overwrite_data(vm: &mut TrackedVm<'_>, data: &[u8]) {
    let source = format!("{IMAGES}/written.data");
    std::fs::write(vm.fabric.image(&source), data).expect("written");

    vm.qemu_io(&format!("write -q -f -s {source} 0 {}", data.len()));
    vm.content[..data.len()].copy_from_slice(data);
}

fn disk_content(vm: &TrackedVm<'_>) -> Vec<u8> {
    let copy = format!("{IMAGES}/copy.raw");
    let image = vm.daemon().disk(vm.name, "vda");
    shell(vm.fabric, &format!("qemu-img convert -U -O raw '{image}' {copy}"));

    std::fs::read(vm.fabric.image(&copy)).expect("read")
}

/// The UUID of the domain, and the MAC addresses of its adapters.
fn identity(vm: &TrackedVm<'_>) -> Vec<String> {
    let xml = vm.virsh("dumpxml --inactive VM");
    let lines = xml.lines().filter(|line| line.contains("<uuid>") || line.contains("<mac "));

    lines.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_domain_is_repaired_lost_and_recovered_as_itself_with_its_clean_data() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut vm = TrackedVm::install(&fabric, "erp", 0, 1).await;
    let adapter = format!("{IMAGES}/adapter.xml");
    std::fs::write(fabric.image(&adapter), "<interface type='user'/>").expect("written");
    vm.virsh(&format!("attach-device VM {adapter} --config"));
    fabric.outrider("group create all --every 0s --vm erp");
    let original_identity = identity(&vm);

    let lines = (0..).flat_map(|number| format!("line {number} of a ledger\n").into_bytes());
    overwrite_data(&mut vm, &Vec::from_iter(lines.take(DATA_BYTES)));
    let clean = vm.back_up().await.point_id;
    let clean_content = vm.content.clone();

    let mut noise = vec![0; DATA_BYTES];
    vm.random.fill_bytes(&mut noise);
    overwrite_data(&mut vm, &noise);
    let encrypted = vm.back_up().await.point_id;

    let refusal = fabric.operator().cli(&["rollback", "--vm", "erp", "--wait"]);
    let offered = offered_points(&refusal);
    assert_eq!(offered, [&clean, &encrypted]);
    fabric.outrider(&format!("rollback --point {} --wait", offered[0]));
    assert!(disk_content(&vm) == clean_content);

    vm.virsh("undefine VM --checkpoints-metadata");
    eventually("the domain is known to be lost", async || {
        let listed = fabric.operator().vm("erp").await.map_err(|error| error.to_string())?;
        (listed.state == "gone").then_some(()).ok_or(listed.state)
    })
    .await;
    fabric.outrider("restore --vm erp --power-on --wait");

    assert!(vm.is_running() && disk_content(&vm) == clean_content);
    assert!(original_identity.len() >= 2, "{original_identity:?}");
    assert_eq!(identity(&vm), original_identity);
}
