//! What an agent learns from its hypervisor when events are late, early or lost (facts, sections 1,
//! 4.2 and 5).

use std::time::Duration;

use crate::hyperv::fixture::{DEADLINE, World, times};
use outrider_hypervisor::config::JobTimes;
use outrider_hypervisor::{HostInventory, InventoryEvent, VmSummary};
use outrider_lab::{Fault, FaultKind, HoldSpec, HostShape, MigrationKind, WaitFor, When};
use outrider_proto::ids::VmGuid;
use outrider_proto::windows_names::NodeName;
use tokio::sync::mpsc::Receiver;

/// A host's event subscription, started as the agent does it.
struct Watch {
    changes: Receiver<InventoryEvent>,
    /// VMs in the host's first inventory.
    vms: Vec<VmSummary>,
    up: Vec<String>,
    down: Vec<String>,
}

impl Watch {
    async fn begin(world: &World, host: &str) -> Self {
        Self::begin_with(world, host, times()).await
    }

    async fn begin_with(world: &World, host: &str, times: JobTimes) -> Self {
        let hypervisor = world.hypervisor_with(host, times).await;
        let changes = hypervisor.watch().await.expect("it is watched");
        let inventory = hypervisor.inventory().await.expect("an inventory");
        let (up, down) = (inventory.nodes_up, inventory.nodes_down);
        Self { changes, vms: inventory.vms, up, down }
    }

    /// Waits for the first matching change. Returns it with all changes before it.
    async fn until(&mut self, wanted: impl Fn(&InventoryEvent) -> bool) -> Vec<InventoryEvent> {
        let mut all = Vec::new();
        let heard = async {
            while let Some(change) = self.changes.recv().await {
                let found = wanted(&change);
                all.push(change);
                if found {
                    return true;
                }
            }
            false
        };
        let heard = tokio::time::timeout(DEADLINE, heard).await;
        assert_eq!(heard, Ok(true), "never heard; before that: {all:?}");
        all
    }

    /// Asserts that no matching change has arrived so far.
    fn nothing_yet(&mut self, unwanted: impl Fn(&InventoryEvent) -> bool) {
        while let Ok(change) = self.changes.try_recv() {
            assert!(!unwanted(&change), "{change:?}");
        }
    }

    /// Waits until the subscription ends by itself.
    async fn ends(mut self) {
        let ended = async { while self.changes.recv().await.is_some() {} };
        tokio::time::timeout(DEADLINE, ended).await.expect("it ends");
    }
}

fn realized(vm: VmGuid) -> impl Fn(&InventoryEvent) -> bool {
    move |change| matches!(change, InventoryEvent::VmChanged(seen) if seen.guid == vm && seen.realized)
}

fn gone(vm: VmGuid) -> impl Fn(&InventoryEvent) -> bool {
    move |change| matches!(change, InventoryEvent::VmRemoved(guid, _) if *guid == vm)
}

fn owned_by(vm: VmGuid, host: &str) -> impl Fn(&InventoryEvent) -> bool {
    move |change| match change {
        InventoryEvent::OwnerChanged(guid, owner) => *guid == vm && NodeName::from(host).is(owner),
        _ => false,
    }
}

fn one(changes: &[InventoryEvent], wanted: impl Fn(&InventoryEvent) -> bool) {
    assert_eq!(changes.iter().filter(|c| wanted(c)).count(), 1, "{changes:?}");
}

impl World {
    async fn fault(&self, kind: FaultKind, host: &str) -> u64 {
        self.lab.set_fault(Fault::new(kind).on_host(host)).await.expect("in force")
    }

    async fn late(&self, kind: FaultKind) -> u64 {
        self.lab.set_fault(Fault::new(kind).on_vm(&self.name())).await.expect("in force")
    }

    async fn hold_read(&self, read: &str) -> u64 {
        let hold = HoldSpec { method: read.into(), vm: None, host: None, when: When::Before };
        self.lab.hold(hold).await.expect("held")
    }

    async fn delete_vm_during(&self, hold: u64) {
        self.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("the agent reads");
        self.lab.delete_vm(&self.name()).await.expect("deleted");
        self.lab.release(hold).await.expect("released");
    }

    async fn clear(&self, fault: u64) {
        self.lab.clear_fault(fault).await.expect("cleared");
    }

    async fn moves(&self, to: &str) {
        self.lab.migrate(&self.name(), to, MigrationKind::Live).await.expect("it moves");
    }

    fn guid(&self) -> VmGuid {
        VmGuid(self.vm.id)
    }
}

/// A change right after the subscription is reported, even though the agent's task has not read
/// anything yet.
#[test]
fn what_happens_right_after_the_subscription_is_reported() {
    let realm = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("runs");
    // The tasks of this runtime run only inside `block_on`.
    let agent = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runs");
    let world = realm.block_on(World::small());
    let vm = world.guid();
    let changes = agent.block_on(async {
        let hypervisor = world.hypervisor_with("beta", times()).await;
        hypervisor.watch().await.expect("it is watched")
    });
    realm.block_on(world.moves("beta"));
    let mut beta = Watch { changes, vms: Vec::new(), up: Vec::new(), down: Vec::new() };
    agent.block_on(beta.until(realized(vm)));
}

/// Events arrive before the new state can be read, and no event reports when it can be read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_that_lags_behind_its_event_is_found_by_polling() {
    let world = World::small().await;
    let (mut alpha, mut beta) =
        (Watch::begin(&world, "alpha").await, Watch::begin(&world, "beta").await);
    let vm = world.guid();
    let late = world.late(FaultKind::LateReads).await;
    world.moves("beta").await;
    // When the cluster's event has arrived, the hypervisor's events, sent just before or after it,
    // are on their way.
    beta.until(owned_by(vm, "beta")).await;
    beta.nothing_yet(realized(vm));
    alpha.nothing_yet(gone(vm));
    world.clear(late).await;
    let heard = beta.until(realized(vm)).await;
    one(&heard, realized(vm));
    alpha.until(gone(vm)).await;
}

/// The same for the cluster's database.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_that_cannot_be_read_yet_is_found_by_polling() {
    let world = World::small().await;
    let mut beta = Watch::begin(&world, "beta").await;
    let vm = world.guid();
    let late = world.late(FaultKind::LateClusterReads).await;
    world.moves("beta").await;
    let before = beta.until(realized(vm)).await;
    assert!(!before.iter().any(owned_by(vm, "beta")), "{before:?}");
    world.clear(late).await;
    let heard = beta.until(owned_by(vm, "beta")).await;
    // The reported owner is always the current one, never the previous one.
    assert!(!heard.iter().any(owned_by(vm, "alpha")), "{heard:?}");
}

/// The state is readable before its event arrives. One provider's event comes long after the change
/// was reported because of the other's, in both orders.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_events_report_nothing_twice_and_nothing_stale() {
    let world = World::small().await;
    let vm = world.guid();
    for (cluster_late, to, from) in [(true, "beta", "alpha"), (false, "alpha", "beta")] {
        let mut target = Watch::begin(&world, to).await;
        let mut source = Watch::begin(&world, from).await;
        let held = world.fault(FaultKind::HoldEvents { cluster: cluster_late }, to).await;
        world.moves(to).await;
        // The first event, from either provider, makes the agent read both states.
        let mut heard = target.until(|c| owned_by(vm, to)(c) || realized(vm)(c)).await;
        heard.extend(target.until(|c| owned_by(vm, to)(c) || realized(vm)(c)).await);
        source.until(gone(vm)).await;
        world.clear(held).await;
        // A later change arrives after all delayed events.
        world.lab.save_vm(&world.name()).await.expect("saved");
        let saved = |c: &InventoryEvent| matches!(c, InventoryEvent::VmChanged(s) if s.power == outrider_hypervisor::PowerState::Saved);
        heard.extend(target.until(saved).await);
        world.lab.start_vm(&world.name()).await.expect("runs");
        one(&heard, owned_by(vm, to));
        assert!(!heard.iter().any(owned_by(vm, from)), "{heard:?}");
        assert!(!heard.iter().any(gone(vm)), "{heard:?}");
    }
}

/// When events are lost without notice, the next full inventory finds the changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silently_lost_events_are_made_up_for() {
    let world = World::small().await;
    let often = JobTimes { inventory_interval: Duration::from_millis(200), ..times() };
    let mut alpha = Watch::begin_with(&world, "alpha", often.clone()).await;
    let mut beta = Watch::begin_with(&world, "beta", often).await;
    let vm = world.guid();
    for host in ["alpha", "beta"] {
        world.fault(FaultKind::DropEvents, host).await;
    }
    world.moves("beta").await;
    let heard = alpha.until(gone(vm)).await;
    one(&heard, owned_by(vm, "beta"));
    let heard = beta.until(realized(vm)).await;
    one(&heard, owned_by(vm, "beta"));
}

/// When WMI reports lost events, the agent requests an inventory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_called_lost_ask_for_an_inventory() {
    let world = World::small().await;
    let mut alpha = Watch::begin(&world, "alpha").await;
    let fault = Fault::new(FaultKind::OverflowEvents).on_host("alpha").times(1);
    world.lab.set_fault(fault).await.expect("in force");
    world.lab.save_vm(&world.name()).await.expect("saved");
    alpha.until(|c| *c == InventoryEvent::EventsLost).await;
    let saved = |c: &InventoryEvent| matches!(c, InventoryEvent::VmChanged(s) if s.power == outrider_hypervisor::PowerState::Saved);
    alpha.until(saved).await;
}

/// The watch ends when WMI drops the subscription or its service restarts. Then the agent
/// subscribes again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_subscription_and_a_restart_of_wmi_end_the_watch_and_a_new_one_starts() {
    let world = World::small().await;
    let watch = Watch::begin(&world, "alpha").await;
    let fault = Fault::new(FaultKind::EndSubscriptions).on_host("alpha").times(1);
    world.lab.set_fault(fault).await.expect("in force");
    world.lab.save_vm(&world.name()).await.expect("saved");
    watch.ends().await;
    let watch = Watch::begin(&world, "alpha").await;
    world.lab.restart_wmi("alpha").await.expect("restarted");
    watch.ends().await;
    let away = world.fault(FaultKind::WmiAway, "alpha").await;
    let hypervisor = world.hypervisor("alpha").await;
    let refused = hypervisor.watch().await.map(drop).expect_err("it is away");
    assert!(refused.to_string().contains("1753"), "{refused}");
    world.clear(away).await;
    let mut watch = Watch::begin(&world, "alpha").await;
    assert_eq!(watch.vms.len(), 1);
    world.lab.start_vm(&world.name()).await.expect("runs");
    watch.until(realized(world.guid())).await;
}

/// An isolated host reads a cluster database that may be out of date.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_host_is_neither_up_nor_down_and_claims_nothing() {
    let world = World::small().await;
    let (mut alpha, mut beta) =
        (Watch::begin(&world, "alpha").await, Watch::begin(&world, "beta").await);
    assert_eq!(
        (alpha.up.as_slice(), alpha.down.as_slice()),
        (&["ALPHA".into(), "Beta".into()][..], &[][..])
    );
    let vm = world.guid();
    let shape = |status| HostShape { status: Some(status), ..HostShape::default() };
    world.lab.shape_host("alpha", shape(1)).await.expect("isolated");
    let silent = |c: &InventoryEvent| matches!(c, InventoryEvent::VmChanged(s) if s.clustered && s.cluster_owner.is_none());
    alpha.until(silent).await;
    let again = Watch::begin(&world, "alpha").await;
    assert!(again.up.is_empty() && again.down.is_empty());
    assert!(again.vms.iter().all(|vm| vm.clustered && vm.cluster_owner.is_none()));
    // The cluster assigns the VM to another host. The old host still has the VM, but reports no
    // owner.
    let seen = Watch::begin(&world, "beta").await;
    assert_eq!((seen.up.as_slice(), seen.down.as_slice()), (&["Beta".into()][..], &[][..]));
    world.lab.shape_host("alpha", shape(0)).await.expect("back");
    let is_own = |s: &VmSummary| s.guid == vm && s.cluster_owner.as_deref() == Some("Alpha");
    alpha.until(|c| matches!(c, InventoryEvent::VmChanged(s) if is_own(s))).await;
    beta.nothing_yet(|c| matches!(c, InventoryEvent::HostChanged { up: false, .. }));
    // A drain only pauses a node, which still counts as up.
    world.lab.drain_host("alpha").await.expect("drained");
    beta.until(realized(vm)).await;
    beta.nothing_yet(|c| matches!(c, InventoryEvent::HostChanged { up: false, .. }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disks_keep_their_ids_when_a_merge_ends_during_a_read() {
    let world = World::small().await;
    let (lab, vm) = (&world.lab, world.name());
    let checkpoint = lab.user_checkpoint(&vm, "before").await.expect("made");
    let mut watch = Watch::begin(&world, "alpha").await;
    let hold = world.hold_read("GetVirtualHardDiskSettingData").await;
    lab.pause_vm(&vm).await.expect("paused");
    lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("the agent reads a disk");
    lab.delete_checkpoint(&vm, checkpoint).await.expect("deleted");
    lab.wait(WaitFor::NoMerge { vm }, DEADLINE).await.expect("merged");
    lab.release(hold).await.expect("released");

    let changes = watch.until(realized(world.guid())).await;
    let Some(InventoryEvent::VmChanged(seen)) = changes.last() else { panic!("{changes:?}") };
    assert_eq!(seen.disks.len(), world.vm.disks.len());
    assert!(seen.disks.iter().all(|disk| disk.disk_id.is_some()), "{seen:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_leaves_during_a_read_is_not_reported_without_its_disks() {
    let world = World::small().await;
    let mut watch = Watch::begin(&world, "alpha").await;
    let hold = world.hold_read("Msvm_VirtualSystemSettingDataComponent").await;
    world.lab.stop_vm(&world.name()).await.expect("off");
    world.delete_vm_during(hold).await;
    for change in watch.until(gone(world.guid())).await {
        let is_bare = matches!(&change, InventoryEvent::VmChanged(vm) if vm.disks.is_empty());
        assert!(!is_bare, "{change:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_leaves_during_an_inventory_is_not_listed() {
    let world = World::small().await;
    world.lab.stop_vm(&world.name()).await.expect("off");
    let hypervisor = world.hypervisor("alpha").await;
    let hold = world.hold_read("SELECT * FROM Msvm_StorageAllocationSettingData").await;
    let (inventory, ()) = tokio::join!(hypervisor.inventory(), world.delete_vm_during(hold));
    assert_eq!(inventory.expect("an inventory").vms, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_migrates_during_an_inventory_is_not_listed() {
    let world = World::small().await;
    let hypervisor = world.hypervisor("alpha").await;
    let hold = world.hold_read("SELECT * FROM Msvm_StorageAllocationSettingData").await;
    let (inventory, ()) = tokio::join!(hypervisor.inventory(), async {
        world.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("the agent reads");
        world.moves("beta").await;
        world.lab.release(hold).await.expect("released");
    });
    assert_eq!(inventory.expect("an inventory").vms, []);
}
