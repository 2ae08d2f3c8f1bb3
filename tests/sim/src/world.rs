//! A whole fabric in one thread, and the steps of a story.

mod agent;
mod bucket;
mod certificates;
mod claims;
mod clocks;
mod coordinators;
mod copy_policies;
mod crowding;
mod disks;
mod hypervisor;
mod images;
mod imports;
mod liveness;
mod log;
#[cfg(test)]
mod long_job;
mod network;
mod operator;
mod recorder;
mod rpc;
mod settle;
mod standbys;
mod streams;
mod vms;
mod workloads;
mod year;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use outrider_process::identity::Validity;
use outrider_proto::ids::FabricId;
use outrider_storage::store::DiskType;
use tokio::task::spawn_local;
use tokio::time::sleep;

use self::agent::Agent;
use self::bucket::Bucket;
use self::claims::Claims;
use self::clocks::Clocks;
use self::coordinators::Coordinators;
use self::disks::DiskHistory;
use self::network::Network;
use self::recorder::Recorder;
use self::streams::Database;
use self::vms::{HOSTS, Vms};
use crate::oracle::Oracle;
use crate::report::Report;
use crate::storage::{DiskFault, StorageTier};
use crate::story::{Fault, GUEST, SPARE_NODES, Shape, Step, Story};
use crate::year::story::YEAR_HOSTS;

/// Time in which a new fabric gets its keys, its layout and its first state backup.
const STARTUP_TIME: Duration = Duration::from_secs(3);

struct World {
    shape: Shape,
    clocks: Arc<Clocks>,
    network: Arc<Network>,
    recorder: Arc<Recorder>,
    oracle: Oracle,
    claims: Arc<Claims>,
    storage: StorageTier,
    disks: DiskHistory,
    coordinators: Coordinators,
    vms: Arc<Vms>,
    bucket: Bucket,
    database: Database,
    images: images::Images,
    imports: imports::Imports,
    certificates: RefCell<BTreeMap<String, Validity>>,
    /// The running agents, by host.
    agents: RefCell<BTreeMap<String, Rc<Agent>>>,
    /// Storage nodes that were switched on at some time, and not removed.
    nodes: RefCell<BTreeSet<String>>,
    /// Storage nodes that an operator has removed. They stay off.
    removed: RefCell<BTreeSet<String>>,
}

/// Tells the story, ends all faults, and checks that the fabric heals.
pub(crate) async fn run(story: Story) -> Report {
    let world = World::start(story.shape).await;
    let tell = async {
        if let Some(shape) = world.shape.year {
            return Box::pin(year::tell(&world, shape, story.steps)).await;
        }
        if world.shape.sites {
            return Box::pin(world.tell_site_story(story.steps)).await;
        }
        if world.shape.workloads {
            Box::pin(world.set_up_workloads()).await;
        } else if world.shape.standbys {
            world.enable_standbys().await;
        }
        for step in story.steps {
            world.step(step).await;
            world.audit_copies();
            world.renew_certificates();
        }
        if world.shape.workloads {
            Box::pin(world.review()).await;
            Box::pin(world.replay_wal()).await;
        }
        if world.shape.standbys {
            world.settle_standbys().await;
        }
        Box::pin(world.settle()).await;
    };
    tokio::select! {
        () = Box::pin(tell) => {}
        () = world.watch() => {}
    }
    world.consult_oracle();
    world.recorder.report(world.oracle.reached())
}

impl World {
    async fn start(shape: Shape) -> Rc<Self> {
        let (clocks, network) = (Arc::new(Clocks::new()), Arc::new(Network::default()));
        let own = Arc::clone(&clocks);
        let (fabric, oracle) = (FabricId::random(), Oracle::new(move || own.true_ms()));
        let recorder = Arc::new(Recorder::new(Arc::clone(&clocks)));
        let claims = Arc::new(Claims::new(&shape, &clocks, &recorder, oracle.clone()));
        let (storage, mut attachments) =
            StorageTier::new(fabric, Arc::clone(&network) as _, oracle.clone());
        let world = Rc::new(Self {
            coordinators: Coordinators::new(fabric, &shape, &network, &claims, &recorder),
            vms: Arc::new(Vms::new(&shape, &recorder)),
            bucket: Bucket::default(),
            database: Database::default(),
            images: Default::default(),
            imports: Default::default(),
            certificates: RefCell::default(),
            agents: RefCell::default(),
            nodes: RefCell::default(),
            disks: DiskHistory::default(),
            removed: RefCell::default(),
            shape,
            clocks,
            network,
            recorder,
            oracle,
            claims,
            storage,
        });
        (1..=world.shape.nodes + SPARE_NODES).for_each(|n| world.add_node(&format!("s{n}")));
        let own = Rc::clone(&world);
        spawn_local(async move {
            while let Some(attachment) = attachments.recv().await {
                spawn_local(Rc::clone(&own).attach_storage(attachment));
            }
        });
        for node in world.storage.names().iter().filter(|_| world.shape.disk_kib > 0) {
            world.storage.shrink_disk(node, u64::from(world.shape.disk_kib) << 10);
        }
        world.connect_bucket();
        world.nodes.replace((1..=world.shape.nodes).map(|number| format!("s{number}")).collect());
        world.start_all().await;
        sleep(STARTUP_TIME).await;
        spawn_local(Rc::clone(&world).confirm_replaced_disks());
        world
    }

    fn add_node(&self, name: &str) {
        let disk_type = if self.shape.hdd { DiskType::Hdd } else { DiskType::Ssd };
        self.storage.add(name, name, disk_type, self.clocks.of(name));
        if self.shape.long_jobs {
            self.storage.scrub_daily(name);
        }
    }

    /// Checks the invariants that hold at all times. Returns when one is violated.
    async fn watch(self: &Rc<Self>) {
        while !self.recorder.has_failed() {
            sleep(Duration::from_millis(500)).await;
            self.forget_destroyed_copies();
            self.consult_oracle();
        }
    }

    fn consult_oracle(&self) {
        if let Some(violation) = self.oracle.violations().into_iter().next() {
            self.recorder.fail(&violation.invariant, violation.text);
        }
    }

    async fn step(self: &Rc<Self>, step: Step) {
        self.prepare_disks(&step).await;
        match step {
            Step::Wait(ms) => sleep(Duration::from_millis(ms.into())).await,
            Step::Skip(minutes) => self.skip(Duration::from_secs(u64::from(minutes) * 60)),
            Step::Start(machine) => {
                self.recorder.tell(format!("{machine} is switched on"));
                self.switch_on(&machine).await;
            }
            Step::Mount(node) => self.remount(&node, None).await,
            // Only a story with sites, or a year, has them.
            Step::Site(_) | Step::Year(_) => {}
            Step::Heal => self.heal(),
            Step::Standby(vm, event) => Box::pin(self.standby_event(vm, event)).await,
            Step::Sick(member, sickness) => Box::pin(self.outlast(member, sickness)).await,
            Step::DieCrowded(node, room) => Box::pin(self.outlast_crowding(node, room)).await,
            Step::Workload(event) => Box::pin(self.workload_event(event)).await,
            Step::Fault(fault) => self.inject(fault).await,
            Step::Vm(vm, event) => self.vms.change(vm, event),
            Step::Operator(command) => self.operate(command).await,
        }
    }

    fn skip(&self, time: Duration) {
        self.clocks.skip(time);
        self.agents.borrow().values().for_each(|agent| agent.skipped(time));
    }

    fn heal(&self) {
        self.recorder.tell("the network works, and all clocks are right".to_owned());
        self.network.heal();
        self.clocks.set_all(0);
    }

    fn hosts(&self) -> impl Iterator<Item = &'static str> {
        let hosts = if self.shape.year.is_some() { &YEAR_HOSTS[..] } else { &HOSTS[..] };
        hosts.iter().copied().chain(self.shape.workloads.then_some(GUEST))
    }

    async fn start_all(self: &Rc<Self>) {
        let coordinators = (1..=self.shape.coordinators).map(|number| format!("c{number}"));
        let nodes = self.nodes.borrow().clone();
        for machine in coordinators.chain(nodes).chain(self.hosts().map(str::to_owned)) {
            self.switch_on(&machine).await;
        }
    }

    async fn switch_on(self: &Rc<Self>, machine: &str) {
        match Machine::named(machine) {
            Machine::Coordinator(id) => self.start_coordinator(id),
            Machine::Host => self.start_agent(machine),
            Machine::Node if self.removed.borrow().contains(machine) => {}
            Machine::Node => {
                self.nodes.borrow_mut().insert(machine.to_owned());
                if !self.storage.is_running(machine) {
                    self.storage.start(machine).await;
                }
            }
        }
    }

    async fn inject(self: &Rc<Self>, fault: Fault) {
        self.recorder.fault(&fault);
        match fault {
            Fault::Crash(machine) => match Machine::named(&machine) {
                Machine::Coordinator(id) => _ = self.coordinators.stop(id),
                Machine::Node => self.storage.crash(&machine).await,
                Machine::Host => self.stop_agent(&machine),
            },
            Fault::Pause(machine, seconds) => {
                self.network.pause(machine, Duration::from_secs(seconds.into()));
            }
            Fault::Slow(machine, ms) => {
                self.network.slow(machine, Duration::from_millis(ms.into()));
            }
            Fault::Isolate(machine) => self.network.isolate(machine),
            Fault::Cut(a, b) => self.network.cut(a, b),
            Fault::Noise(percent) => self.network.disturb(percent),
            Fault::LongTail { disk_ms, network_ms } => self.network.stretch(disk_ms, network_ms),
            Fault::Clock(machine, seconds) => {
                self.claims.clock_set(!machine.starts_with('c'));
                self.clocks.set_offset(machine, seconds);
            }
            Fault::SharedClock(seconds) => {
                self.claims.clock_set(true);
                self.clocks.set_all(seconds);
            }
            Fault::Snapshot(machine) => self.disk_fault(&machine, DiskFault::Snapshot).await,
            Fault::SetBack(machine) => self.disk_fault(&machine, DiskFault::SetBack).await,
            Fault::SnapshotAll => self.take_images().await,
            Fault::SetAllBack => Box::pin(self.return_to_images()).await,
            Fault::Empty(machine) => self.disk_fault(&machine, DiskFault::Empty).await,
            Fault::Fill(node) => self.disk_fault(&node, DiskFault::Fill).await,
            Fault::Overfill(node) => self.disk_fault(&node, DiskFault::Overfill).await,
            Fault::Unmount(node, part) => self.remount(&node, Some(part)).await,
            Fault::Corrupt(node, record) => {
                self.disk_fault(&node, DiskFault::Corrupt(record.into())).await;
            }
            Fault::BadSector(node, record) => {
                self.claims.storage_lost();
                self.disk_fault(&node, DiskFault::BadSector(record.into())).await;
            }
            Fault::Bucket(fault) => self.bucket_fault(fault),
            Fault::Cache(fault) => self.cache_fault(fault).await,
            Fault::LosePage(page) => {
                self.claims.storage_lost();
                self.storage.lose_page(page.into());
            }
            Fault::LoseCoordinators => {
                for id in self.coordinators.ids() {
                    self.coordinator_disk_fault(id, DiskFault::Empty);
                    self.start_coordinator(id);
                }
            }
        }
    }

    async fn disk_fault(self: &Rc<Self>, machine: &str, fault: DiskFault) {
        match Machine::named(machine) {
            Machine::Coordinator(id) => self.coordinator_disk_fault(id, fault),
            Machine::Node => {
                if matches!(fault, DiskFault::Empty | DiskFault::SetBack | DiskFault::Corrupt(_)) {
                    self.claims.storage_lost();
                }
                self.storage.disk_fault(machine, fault).await;
            }
            Machine::Host => {}
        }
    }
}

enum Machine {
    Coordinator(u64),
    Node,
    Host,
}

impl Machine {
    fn named(name: &str) -> Self {
        match name.split_at(1) {
            ("c", id) => Self::Coordinator(id.parse().expect("a coordinator's number")),
            ("s", _) => Self::Node,
            _ => Self::Host,
        }
    }
}
