//! Derives a story from a seed.
//!
//! Each story draws on a few families of steps only (swarm testing). With all of them in every story,
//! no fabric would live long enough for three rare events of one family to meet.

pub(crate) mod bucket;
mod clocks;
mod disks;
mod incidents;
mod jobs;
pub(crate) mod latency;
mod offsite;
pub(crate) mod sickness;
pub(crate) mod sites;
mod standbys;
pub(crate) mod upkeep;
pub(crate) mod workloads;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::story::{Command, Fault, SPARE_NODES, Shape, Step, Story, VmEvent};
use crate::year;

/// Earlier seeds stay those that find the other mutants.
pub(crate) const FIRST_SEED_WITH_PATCHES: u64 = 2000;
const HOUR: u32 = 60;
const DAY: u32 = 24 * HOUR;
/// The offset of a clock whose battery is empty, seconds.
const RESET_CLOCK: i32 = -30 * 365 * 86_400;

/// Appends a few steps that belong together.
type Family = fn(&mut Generator);

/// Families that every story has, with their weights.
const COMMON: &[(Family, u32)] = &[
    (Generator::backup, 4),
    (Generator::time, 4),
    (Generator::repair, 3),
    (Generator::deletion, 3),
    (Generator::lock, 1),
];

const OPTIONAL: &[Family] = &[
    Generator::power,
    Generator::node_power,
    Generator::network,
    Generator::clock,
    Generator::shared_clock,
    Generator::calendar,
    Generator::node_disk,
    Generator::long_outage,
    Generator::busy_collection,
    Generator::full_disk,
    Generator::mount,
    Generator::make_room,
    Generator::corruption,
    Generator::old_state,
    Generator::lost_state,
    Generator::deletion,
    Generator::lock,
    Generator::group,
    Generator::retention,
    Generator::offsite,
    Generator::bucket,
    Generator::bucket,
    Generator::key,
    Generator::layout,
    Generator::node_removal,
    Generator::membership,
    Generator::vm,
    Generator::interrupted_job,
    Generator::interrupted_job,
    Generator::cancelled_restore,
    Generator::host,
];

struct Generator {
    rng: StdRng,
    shape: Shape,
    steps: Vec<Step>,
    /// Machines that a step has switched off.
    off: Vec<String>,
    /// Number of storage nodes that were ever switched on.
    nodes: u8,
    /// Age of the point that the last command has named, if all backups since then succeed.
    last_point: u8,
}

/// The story of a seed.
pub fn generate(seed: u64) -> Story {
    if seed >= year::FIRST_SEED {
        return year::generate(seed);
    }

    let mut rng = StdRng::seed_from_u64(seed);
    let layouts = [(1, 1, 1), (2, 1, 1), (2, 2, 2), (3, 2, 2), (3, 2, 1), (3, 3, 2), (4, 3, 2)];
    let (nodes, replicas, min_durable) = layouts[rng.random_range(..layouts.len())];
    let shape = Shape {
        seed,
        coordinators: if rng.random_ratio(1, 3) { 3 } else { 1 },
        nodes,
        replicas,
        min_durable,
        pgs: rng.random_range(2..=6),
        vms: rng.random_range(1..=2),
        clustered: rng.random(),
        delete_delay_minutes: [0, HOUR, 3 * DAY][rng.random_range(..3_usize)],
        hdd: seed % 4 == 3,
        standbys: false,
        sites: sites::has_sites(seed),
        workloads: false,
        long_jobs: false,
        year: None,
        patches: seed >= FIRST_SEED_WITH_PATCHES && seed % 8 != 5 && seed % 5 < 3,
        disk_kib: if seed % 8 == 5 { rng.random_range(64..256) } else { 0 },
    };
    if has_standbys(seed) {
        let shape = Shape { clustered: true, standbys: true, disk_kib: 0, ..shape };
        return Generator { rng, shape, steps: Vec::new(), off: Vec::new(), nodes, last_point: 0 }
            .standby_story();
    }
    if shape.sites {
        let shape = Shape { disk_kib: 0, delete_delay_minutes: 0, ..shape };
        return Generator { rng, shape, steps: Vec::new(), off: Vec::new(), nodes, last_point: 0 }
            .site_story();
    }
    if workloads::has_workloads(seed) {
        let shape = Shape { clustered: true, standbys: true, workloads: true, ..shape };
        let shape = Shape { vms: 1, hdd: false, disk_kib: 0, ..shape };
        return Generator { rng, shape, steps: Vec::new(), off: Vec::new(), nodes, last_point: 0 }
            .workload_story();
    }
    if sickness::has_sickness(seed) {
        return Generator { rng, shape, steps: Vec::new(), off: Vec::new(), nodes, last_point: 0 }
            .sickness_story();
    }
    if upkeep::has_old_images(seed) {
        return Generator { rng, shape, steps: Vec::new(), off: Vec::new(), nodes, last_point: 0 }
            .image_story();
    }
    if upkeep::has_crowded_nodes(seed) {
        return Generator { rng, shape, steps: Vec::new(), off: Vec::new(), nodes, last_point: 0 }
            .crowding_story();
    }
    let mut families = COMMON.to_vec();
    if shape.disk_kib > 0 {
        families.push((Generator::make_room, 2));
    }
    if has_bad_sectors(seed) {
        families.push((Generator::bad_sectors, 6));
    }
    let (mut count, mut length) = (rng.random_range(2..=7), 15..40);
    // A third of the stories are short, and consist mostly of incidents.
    if seed % 3 == 2 {
        (count, length) = (2, 3..10);
        families.extend(incidents::ALL.sample(&mut rng, 3).map(|family| (*family, 16)));
    }
    families.extend(OPTIONAL.sample(&mut rng, count).map(|family| (*family, 4)));
    if bucket::has_short_listings(seed) {
        families.push((Generator::short_listings, 6));
    }
    let mut generator =
        Generator { rng, shape, steps: Vec::new(), off: Vec::new(), nodes, last_point: 0 };
    generator.snapshot_coordinators();
    generator.backup();
    for _ in 0..generator.rng.random_range(length) {
        let family = families.choose_weighted(&mut generator.rng, |(_, weight)| *weight);
        (family.expect("there are common families").0)(&mut generator);
        let pause = generator.pick(&[0, 20, 300, 1_500, 4_000]);
        if pause > 0 {
            let pause = generator.rng.random_range(pause / 2..=pause);
            generator.steps.push(Step::Wait(pause));
        }
    }
    if latency::has_long_tails(seed) {
        generator.add_long_tails();
    }
    if has_imports(seed) {
        generator.add_imports();
    }
    Story { shape: generator.shape, steps: generator.steps }
}

/// Whether disks return read errors in the story of a seed.
pub(crate) fn has_bad_sectors(seed: u64) -> bool {
    seed >= 5000 && seed % 10 == 3
}

/// Whether the story of a seed imports the history of another fabric.
pub(crate) fn has_imports(seed: u64) -> bool {
    seed >= 4000 && seed % 10 == 6
}

/// Whether the story of a seed is about standbys. The first seeds stay those that find the mutants.
pub(crate) fn has_standbys(seed: u64) -> bool {
    seed >= 1000 && seed.is_multiple_of(5)
}

impl Generator {
    /// Each import ends the one before, and continues it.
    fn add_imports(&mut self) {
        for _ in 0..3 {
            let (at, pause) =
                (self.rng.random_range(..=self.steps.len()), self.rng.random_range(0..600));
            let import = Step::Operator(Command::Import { measure: false });
            self.steps.splice(at..at, [import, Step::Wait(pause)]);
        }
        if self.shape.seed % 40 == 6 {
            self.steps.insert(0, Step::Operator(Command::Import { measure: true }));
        }
    }

    fn backup(&mut self) {
        let vm = self.any_vm();
        self.command(Command::Backup { vm });
        if self.rng.random_ratio(2, 3) {
            self.steps.push(Step::Wait(1_000));
        }
    }

    fn time(&mut self) {
        let minutes = self.pick(&[20, 40, 2 * HOUR, DAY, 4 * DAY, 35 * DAY, 400 * DAY]);
        self.steps.extend([Step::Skip(minutes), Step::Wait(2_000)]);
    }

    fn repair(&mut self) {
        if !self.off.is_empty() && self.rng.random_ratio(3, 4) {
            let machine = self.off.swap_remove(self.rng.random_range(..self.off.len()));
            self.steps.push(Step::Start(machine));
        } else {
            self.steps.push(Step::Heal);
        }
    }

    fn power(&mut self) {
        let machine = self.any_machine();
        self.crash(machine);
    }

    fn node_power(&mut self) {
        let node = self.any_node();
        self.crash(node);
    }

    fn network(&mut self) {
        let machine = self.any_machine();
        let fault = match self.rng.random_range(0..5) {
            0 => Fault::Pause(machine, self.pick(&[2, 12, 40])),
            1 => Fault::Slow(machine, self.pick(&[100, 400, 1_200])),
            2 => Fault::Isolate(machine),
            3 => Fault::Cut(machine, self.any_machine()),
            _ => Fault::Noise(self.pick(&[1, 3, 10])),
        };
        self.fault(fault);
        self.maybe_operate();
    }

    fn clock(&mut self) {
        let machine = if self.rng.random() { self.any_coordinator() } else { self.any_machine() };
        let seconds = self.pick(&[5, 3_600, 40 * 86_400, 400 * 86_400]) * self.pick(&[1, 1, -1]);
        self.fault(Fault::Clock(machine, seconds));
        self.maybe_operate();
    }

    fn node_disk(&mut self) {
        let node = self.any_node();
        let has_snapshot = self.steps.contains(&Step::Fault(Fault::Snapshot(node.clone())));
        let older = if has_snapshot { Fault::SetBack } else { Fault::Snapshot };
        let fault = self.pick(&[Fault::Empty, older]);
        self.maybe_reset_clock(&node);
        self.fault(fault(node));
    }

    /// A node is away for longer than `repair_delay`, so other nodes take its place.
    fn long_outage(&mut self) {
        let node = self.any_node();
        self.fault(Fault::Crash(node.clone()));
        if self.rng.random_ratio(2, 3) {
            let meanwhile: Family = self.pick(&[Self::node_disk, Self::corruption, Self::backup]);
            meanwhile(self);
        }
        let (noticed, returned) = (self.pick(&[2_000, 12_000]), self.pick(&[300, 4_000]));
        self.steps.extend([Step::Wait(noticed), Step::Skip(HOUR), Step::Wait(6_000)]);
        self.steps.extend([Step::Start(node), Step::Wait(returned)]);
        self.command(Command::CollectGarbage);
    }

    /// Backups run during garbage collection. A slow machine stretches both.
    fn busy_collection(&mut self) {
        // The removal starts a collection, whose stages take a second together.
        let (point, removed) = (self.any_point(), self.rng.random_range(200..1_200));
        self.command(Command::Delete { point, last: true });
        self.steps.extend([Step::Skip(4 * DAY), Step::Wait(removed)]);
        let machine = if self.rng.random() { "h1".to_owned() } else { self.any_node() };
        let delay = self.pick(&[100, 400]);
        // A backup that is slow from its start would not get to its data in time.
        if self.rng.random_ratio(2, 3) {
            self.command(Command::Backup { vm: 0 });
            self.steps.push(Step::Wait(self.rng.random_range(jobs::UPLOAD_MS)));
        }
        self.fault(Fault::Slow(machine, delay));
        self.command(Command::CollectGarbage);
        for vm in 0..self.shape.vms {
            self.steps.push(Step::Wait(self.rng.random_range(0..1_500)));
            self.command(Command::Backup { vm });
        }
        self.steps.extend([Step::Wait(4_000), Step::Heal]);
    }

    fn full_disk(&mut self) {
        for node in 1..=self.nodes {
            if self.rng.random_ratio(2, 3) {
                self.fault(Fault::Fill(format!("s{node}")));
            }
        }
        self.backup();
    }

    fn corruption(&mut self) {
        for _ in 0..self.rng.random_range(1..=3) {
            let (node, record) = (self.any_node(), self.rng.random_range(0..1000));
            let is_page = self.rng.random_ratio(1, 5);
            let fault =
                if is_page { Fault::LosePage(record) } else { Fault::Corrupt(node, record) };
            self.fault(fault);
        }
        if self.rng.random() {
            self.command(Command::VerifyStorage);
        }
    }

    /// A read, a backup or a start is the first to meet them.
    fn bad_sectors(&mut self) {
        let node = self.any_node();
        for _ in 0..self.rng.random_range(1..=3) {
            let record = self.rng.random_range(0..1000);
            self.fault(Fault::BadSector(node.clone(), record));
        }

        match self.rng.random_range(0..4) {
            0 => self.command(Command::VerifyStorage),
            1 => self.command(Command::CollectGarbage),
            2 => self.backup(),
            _ => self.crash(node),
        }
    }

    fn old_state(&mut self) {
        let coordinator = self.rng.random_range(1..=self.shape.coordinators);
        match self.rng.random_range(0..5) {
            0 => return self.snapshot_coordinators(),
            1 => return self.crash(format!("c{coordinator}")),
            2 => self.command(Command::ForceNew { coordinator }),
            _ => {
                self.change_state();
                self.steps.push(Step::Wait(5_000));
                self.backup();
                // With a node away, the old state may get to work before it learns of the newer one.
                if self.rng.random_ratio(1, 3) {
                    self.node_power();
                }
                self.set_coordinators_back();
            }
        }
        self.maybe_confirm();
    }

    /// An old state does harm by the changes that it lacks.
    fn change_state(&mut self) {
        let change: Family = self.pick(&[
            Self::layout,
            Self::group,
            Self::key,
            Self::offsite,
            Self::lock,
            Self::deletion,
        ]);
        change(self);
    }

    fn lost_state(&mut self) {
        if self.rng.random_ratio(1, 3) {
            self.start_spare_node();
        }
        if self.rng.random_ratio(1, 3) {
            self.node_power();
        }
        // No state backup has recorded this yet.
        if self.rng.random() {
            let change: Family = self.pick(&[Self::layout, Self::change_state]);
            change(self);
        }
        match self.rng.random_range(0..5) {
            0 => {
                let coordinator = self.any_coordinator();
                self.fault(Fault::Empty(coordinator));
            }
            1 | 2 => self.fault(Fault::LoseCoordinators),
            _ => self.command(Command::Recover),
        }
        if self.rng.random_ratio(1, 4) {
            self.steps.push(Step::Wait(1_500));
            self.node_disk();
        }
        self.maybe_confirm();
    }

    fn deletion(&mut self) {
        let point = self.any_point();
        let command = match self.rng.random_range(0..10) {
            0 => Command::Undelete { point },
            1 => Command::Hold { point },
            2 => Command::Release { point },
            3 | 4 => Command::CollectGarbage,
            _ => Command::Delete { point, last: self.rng.random() },
        };
        self.command(command);
    }

    fn lock(&mut self) {
        let (point, days) = (self.any_point(), self.pick(&[1, 30, 30, 500]));
        self.command(Command::Lock { point, days });
    }

    fn group(&mut self) {
        let (group, vm) = (self.rng.random_range(0..2), self.any_vm());
        let command = match self.rng.random_range(0..11) {
            0 => Command::DeleteGroup { group, delete_points: self.rng.random() },
            1 => Command::AcceptRetention { group },
            2 | 3 => {
                let (last, daily) = (self.pick(&[0, 1, 4]), self.pick(&[0, 2]));
                Command::Keep { group, last, daily, monthly: self.pick(&[0, 0, 3]) }
            }
            4 => Command::LeaveGroup { group, vm },
            5 => Command::PauseGroup { group, paused: self.rng.random() },
            _ => {
                let (own_keys, daily) = (self.rng.random(), self.rng.random());
                Command::Group { group, vm, own_keys, lock_days: self.pick(&[0, 0, 30]), daily }
            }
        };
        self.command(command);
        self.backup();
    }

    /// A retention policy expires nothing before a VM has more than three points.
    fn retention(&mut self) {
        let (group, vm) = (self.rng.random_range(0..2), self.any_vm());
        let (own_keys, lock_days) = (self.rng.random_ratio(1, 4), self.pick(&[0, 0, 30]));
        self.command(Command::Group { group, vm, own_keys, lock_days, daily: false });
        let (last, daily) = self.pick(&[(1, 0), (4, 0), (0, 2)]);
        self.command(Command::Keep { group, last, daily, monthly: 0 });
        self.backups(vm);
    }

    fn backups(&mut self, vm: u8) {
        for _ in 0..self.rng.random_range(1..=3) {
            self.command(Command::Backup { vm });
            self.steps.push(Step::Wait(1_000));
        }
    }

    fn key(&mut self) {
        self.command(Command::RotateKey);
        self.backup();
    }

    fn layout(&mut self) {
        let node = self.any_node();
        let command = match self.rng.random_range(0..8) {
            0 => {
                let replicas = self.rng.random_range(1..=3);
                Command::ApplyLayout { replicas, min_durable: self.rng.random_range(0..=replicas) }
            }
            1 | 2 => Command::Drain { node, cancel: self.rng.random_ratio(1, 4) },
            3 => Command::Replace { node, by: self.start_spare_node() },
            4 => Command::SetZone { node, zone: self.rng.random_range(0..2) },
            5 => Command::SetCapacity { node, gib: self.pick(&[1, 500, 8_000]) },
            _ => {
                self.start_spare_node();
                Command::ApplyLayout { replicas: 0, min_durable: 0 }
            }
        };
        self.command(command);
    }

    fn node_removal(&mut self) {
        let node = self.any_node();
        let (force, lose_data) = self.pick(&[(false, false), (true, false), (true, true)]);
        if self.rng.random() {
            self.crash(node.clone());
            self.node_disk();
        }
        if !force {
            self.command(Command::Drain { node: node.clone(), cancel: false });
            self.steps.push(Step::Wait(5_000));
        } else if self.rng.random_ratio(1, 3) {
            let replicas = self.rng.random_range(1..=2);
            self.command(Command::ApplyLayout { replicas, min_durable: 0 });
        }
        self.command(Command::RemoveNode { node, force, lose_data });
    }

    fn membership(&mut self) {
        let coordinator = self.rng.random_range(1..=self.shape.coordinators);
        let command = self.pick(&[
            Command::AddCoordinator { coordinator },
            Command::RemoveCoordinator { coordinator },
            Command::TransferLeader,
        ]);
        self.command(command);
    }

    fn vm(&mut self) {
        let (vm, point) = (self.any_vm(), self.any_point());
        match self.rng.random_range(0..13) {
            0 | 1 => {
                self.steps.extend([Step::Vm(vm, VmEvent::Clone), Step::Wait(300)]);
                self.command(Command::BackupClone { vm });
            }
            2 => self.steps.push(Step::Vm(vm, VmEvent::Delete)),
            3 => self.command(Command::ForgetVm { vm }),
            4 => self.command(Command::Restore { point }),
            5 => {
                self.steps.push(Step::Vm(vm, VmEvent::Clone));
                if self.rng.random() {
                    self.steps.extend([Step::Vm(vm, VmEvent::Delete), Step::Wait(1_500)]);
                    self.time();
                }
                self.steps.push(Step::Wait(1_500));
                self.command(Command::Inherit { vm });
            }
            6 => {
                let paused = self.rng.random_ratio(1, 3);
                self.command(Command::PauseVm { vm, paused });
            }
            7 => {
                self.steps.push(Step::Vm(vm, VmEvent::Encrypt));
                self.command(Command::Backup { vm });
            }
            8 => self.command(Command::ClearChange { vm }),
            event => {
                self.command(Command::Backup { vm });
                let running = Step::Wait(self.rng.random_range(0..jobs::JOB_MS));
                let interruption = if event == 9 {
                    Step::Operator(Command::CancelJob)
                } else {
                    Step::Vm(vm, VmEvent::Migrate)
                };
                self.steps.extend([running, interruption]);
            }
        }
    }

    fn host(&mut self) {
        let host = format!("h{}", self.rng.random_range(1..=3));
        let command = match self.rng.random_range(0..4) {
            0 => Command::ForgetHost { host: host.clone(), force: self.rng.random() },
            1 => Command::Distrust { host: host.clone() },
            _ => Command::RetireHost { host: host.clone(), cancel: self.rng.random() },
        };
        self.command(command);
        self.off.push(host);
    }

    fn crash(&mut self, machine: String) {
        self.fault(Fault::Crash(machine.clone()));
        self.maybe_reset_clock(&machine);
        if self.rng.random_ratio(1, 3) {
            self.steps.push(Step::Start(machine));
        } else {
            self.off.push(machine);
        }
    }

    /// A machine that was without power, or that has new parts, may start with any date.
    fn maybe_reset_clock(&mut self, machine: &str) {
        if self.rng.random_ratio(1, 10) {
            self.fault(Fault::Clock(machine.to_owned(), RESET_CLOCK));
        }
    }

    fn snapshot_coordinators(&mut self) {
        (1..=self.shape.coordinators).for_each(|n| self.fault(Fault::Snapshot(format!("c{n}"))));
    }

    fn set_coordinators_back(&mut self) {
        (1..=self.shape.coordinators).for_each(|n| self.fault(Fault::SetBack(format!("c{n}"))));
    }

    /// An operator works while a fault lasts. Other steps would often end it first.
    fn maybe_operate(&mut self) {
        if self.rng.random() {
            let work: Family =
                self.pick(&[Self::deletion, Self::deletion, Self::lock, Self::group]);
            work(self);
        }
    }

    fn maybe_confirm(&mut self) {
        if self.rng.random_ratio(3, 4) {
            self.steps.push(Step::Wait(3_000));
            self.command(Command::ConfirmRecovery);
        }
    }

    /// Returns the name of the last storage node.
    fn start_spare_node(&mut self) -> String {
        if self.nodes < self.shape.nodes + SPARE_NODES {
            self.nodes += 1;
            self.steps.extend([Step::Start(format!("s{}", self.nodes)), Step::Wait(500)]);
        }
        format!("s{}", self.nodes)
    }

    fn fault(&mut self, fault: Fault) {
        self.steps.push(Step::Fault(fault));
    }

    fn command(&mut self, command: Command) {
        let is_backup = matches!(command, Command::Backup { .. } | Command::BackupClone { .. });
        self.last_point = self.last_point.saturating_add(is_backup.into());
        self.steps.push(Step::Operator(command));
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(..choices.len())].clone()
    }

    fn any_machine(&mut self) -> String {
        match self.rng.random_range(0..3) {
            0 => self.any_coordinator(),
            1 => self.any_node(),
            _ => format!("h{}", self.pick(&[1, 1, 2])),
        }
    }

    fn any_coordinator(&mut self) -> String {
        format!("c{}", self.rng.random_range(1..=self.shape.coordinators))
    }

    fn any_node(&mut self) -> String {
        format!("s{}", self.rng.random_range(1..=self.nodes))
    }

    fn any_vm(&mut self) -> u8 {
        self.rng.random_range(0..self.shape.vms)
    }

    /// Commands do harm together if they name the same point.
    fn any_point(&mut self) -> u8 {
        if self.rng.random() {
            self.last_point = self.pick(&[0, 0, 1, 1, 2, 4]);
        }
        self.last_point
    }
}
