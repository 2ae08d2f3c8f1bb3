//! Derives a year from a seed.
//!
//! Each year draws on a few kinds of actions only (swarm testing), and often stays with the VM of
//! its last action. The generator assumes that every action succeeds. Where one does not, later
//! ones may do nothing.

mod restores;

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::oracle::VmNumber;
use super::story::{
    Alteration, CLUSTERS, Folder, GROUPS, Pattern, YEAR_HOSTS, YearShape, YearStep, cluster_of,
};
use crate::story::{Shape, Step, Story};

const STEPS: usize = 50;
const NAMES: [&str; 4] = ["web", "web-2", "sql", "erp"];
const PATTERNS: [Pattern; 6] =
    [Pattern::Nothing, Pattern::Web, Pattern::All, Pattern::All, Pattern::Label, Pattern::Folder];
/// Each VM costs a backup in every night.
const MAX_VMS: usize = 5;
const OPTIONAL_ACTIONS_PER_YEAR: usize = 8;
const HABITS_PER_YEAR: usize = 3;

/// Appends steps, or returns `None` if the situation allows none.
type Action = fn(&mut Generator) -> Option<()>;

/// A way in which the administrators of a year make VMs untidy.
type Habit = fn(&mut Generator, VmNumber) -> Option<()>;

const HABITS: &[Habit] = &[
    |generator, vm| generator.alter(vm, Alteration::SharedDisk),
    |generator, vm| generator.alter(vm, Alteration::PassThroughDisk),
    |generator, vm| generator.alter(vm, Alteration::DynamicDisk),
    |generator, vm| generator.alter(vm, Alteration::Checkpoint),
    |generator, vm| generator.alter(vm, Alteration::RoleSettings),
    |generator, vm| generator.alter(vm, Alteration::MoveStorage(Folder::Junction)),
    Generator::crowd_role,
    Generator::add_replica,
];

/// Actions that every year has, with their weights.
const COMMON: &[(Action, u32)] = &[
    (Generator::nights, 5),
    (Generator::create, 2),
    (Generator::delete, 2),
    (Generator::recover, 2),
    (Generator::overwrite, 2),
    (Generator::roll_back, 2),
    (Generator::back_up, 2),
    (Generator::untidy, 2),
    (Generator::hours, 1),
    (Generator::regain, 1),
    (Generator::follow_advice, 1),
    (Generator::report, 1),
];

const OPTIONAL: &[Action] = &[
    Generator::rename,
    Generator::swap,
    Generator::power,
    Generator::clone_vm,
    Generator::migrate,
    Generator::move_vm,
    Generator::replicate,
    Generator::grow,
    Generator::encrypt,
    Generator::lose,
    Generator::fill_volumes,
    Generator::protect,
    Generator::schedule,
    Generator::pause,
    Generator::forget,
    Generator::inherit,
    Generator::overwrite,
    Generator::overwrite_several,
    Generator::roll_back_group,
    Generator::copy,
    Generator::copy,
    Generator::recover_group,
    Generator::recover_group_in_silence,
    Generator::cancel_backup,
    Generator::fail_over,
    Generator::fail_over,
    Generator::restart_coordinator,
];

struct Generator {
    rng: StdRng,
    steps: Vec<YearStep>,
    pattern: Pattern,
    habits: Vec<Habit>,
    /// By their numbers.
    vms: Vec<AssumedVm>,
    /// The VM of the last action.
    focus: VmNumber,
    /// Hosts and clusters.
    lost: BTreeSet<&'static str>,
    are_volumes_full: bool,
}

#[derive(Clone, Copy)]
struct AssumedVm {
    name: &'static str,
    /// `None` if it was deleted.
    cluster: Option<&'static str>,
    /// The VM that it is a copy of.
    source: Option<VmNumber>,
    /// The cluster that has its Hyper-V replica.
    replica_cluster: Option<&'static str>,
}

/// The year of a seed.
pub(crate) fn generate(seed: u64) -> Story {
    let mut rng = StdRng::seed_from_u64(seed);
    let habits = HABITS.sample(&mut rng, HABITS_PER_YEAR).copied().collect();
    let mut generator = Generator {
        rng,
        steps: Vec::new(),
        pattern: Pattern::Nothing,
        habits,
        vms: Vec::new(),
        focus: 0,
        lost: BTreeSet::new(),
        are_volumes_full: false,
    };
    generator.pattern = generator.any(&PATTERNS);
    let year = YearShape { pattern: generator.pattern, weekly: generator.one_in(3) };

    let optional = OPTIONAL.sample(&mut generator.rng, OPTIONAL_ACTIONS_PER_YEAR);
    let mut actions = COMMON.to_vec();
    actions.extend(optional.map(|action| (*action, 3)));

    generator.create();
    generator.create();
    generator.nights();
    while generator.steps.len() < STEPS {
        let chosen = actions.choose_weighted(&mut generator.rng, |(_, weight)| *weight);
        let (action, _) = chosen.expect("the weights are positive");
        action(&mut generator);
    }
    generator.steps.extend([YearStep::Night, YearStep::Report]);

    let has_standbys =
        generator.steps.iter().any(|step| matches!(step, YearStep::EnableStandby { .. }));
    let shape = Shape {
        seed,
        coordinators: 1,
        nodes: 1,
        replicas: 1,
        min_durable: 1,
        pgs: 2,
        vms: 0,
        clustered: true,
        delete_delay_minutes: 3 * 24 * 60,
        hdd: false,
        disk_kib: 0,
        standbys: has_standbys,
        patches: false,
        sites: false,
        workloads: false,
        long_jobs: false,
        year: Some(year),
    };
    Story { shape, steps: generator.steps.into_iter().map(Step::Year).collect() }
}

/// Choices.
impl Generator {
    fn any<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).expect("there is a choice")
    }

    fn one_in(&mut self, cases: u32) -> bool {
        self.rng.random_ratio(1, cases)
    }

    fn push(&mut self, step: YearStep) -> Option<()> {
        self.steps.push(step);
        Some(())
    }

    fn vm(&mut self, number: VmNumber) -> &mut AssumedVm {
        &mut self.vms[usize::from(number)]
    }

    fn is_there(&self, vm: &AssumedVm) -> bool {
        vm.cluster.is_some_and(|cluster| !self.lost.contains(cluster))
    }

    /// Half of the time, this prefers the VM of the last action, its copies and its namesakes.
    fn pick(&mut self, fits: impl Fn(&Self, &AssumedVm) -> bool) -> Option<VmNumber> {
        let focus = *self.vms.get(usize::from(self.focus))?;
        let mut fitting = Vec::new();
        let mut related = Vec::new();
        for (number, vm) in (0..).zip(&self.vms).filter(|(_, vm)| fits(self, vm)) {
            fitting.push(number);
            if vm.name == focus.name
                || vm.source == Some(self.focus)
                || focus.source == Some(number)
            {
                related.push(number);
            }
        }

        let candidates = if related.is_empty() || self.one_in(2) { fitting } else { related };
        self.focus = *candidates.choose(&mut self.rng)?;
        Some(self.focus)
    }

    fn existing_vm(&mut self) -> Option<VmNumber> {
        self.pick(Self::is_there)
    }

    fn deleted_vm(&mut self) -> Option<VmNumber> {
        self.pick(|_, vm| vm.cluster.is_none())
    }

    fn working_hosts(&self) -> impl Iterator<Item = &'static str> {
        let works = |host: &&str| {
            !self.lost.contains(host) && !cluster_of(host).is_some_and(|at| self.lost.contains(at))
        };
        YEAR_HOSTS.into_iter().filter(works)
    }

    fn working_host(&mut self) -> Option<&'static str> {
        Vec::from_iter(self.working_hosts()).choose(&mut self.rng).copied()
    }

    /// A VM, and a host of the cluster that does not have it.
    fn vm_and_other_site(&mut self) -> Option<(VmNumber, &'static str)> {
        let host = self.working_host()?;
        let vm = self.pick(|own, vm| own.is_there(vm) && vm.cluster != cluster_of(host))?;
        Some((vm, host))
    }

    fn group(&mut self) -> String {
        self.any(&[GROUPS[0], GROUPS[0], GROUPS[1]]).to_owned()
    }

    fn add(
        &mut self,
        name: &'static str,
        host: &str,
        source: Option<VmNumber>,
    ) -> Option<VmNumber> {
        if self.vms.iter().filter(|vm| self.is_there(vm)).count() >= MAX_VMS {
            return None;
        }

        self.focus = VmNumber::try_from(self.vms.len()).ok()?;
        self.vms.push(AssumedVm { name, cluster: cluster_of(host), source, replica_cluster: None });
        Some(self.focus)
    }
}

/// Time, and what happens on the hypervisor.
impl Generator {
    fn nights(&mut self) -> Option<()> {
        for _ in 0..self.any(&[1, 1, 1, 3]) {
            self.push(YearStep::Night);
        }
        Some(())
    }

    fn hours(&mut self) -> Option<()> {
        let hours = self.any(&[1, 3]);
        self.push(YearStep::Hours(hours))
    }

    fn create(&mut self) -> Option<()> {
        let name = self.any(&NAMES);
        let host = self.working_host()?;
        let selection = self.selection().filter(|_| !self.one_in(4));
        let group = (selection.is_none() && !self.one_in(3)).then(|| self.group());
        let vm = self.add(name, host, None)?;
        self.push(YearStep::Create { vm, name: name.to_owned(), host: host.to_owned(), group });

        if let Some(alteration) = selection {
            self.alter(vm, alteration);
        }
        for habit in self.habits.clone() {
            if self.one_in(3) {
                habit(self, vm);
            }
        }
        Some(())
    }

    /// What makes the pattern of `gold` match a VM, whatever its name is.
    fn selection(&self) -> Option<Alteration> {
        match self.pattern {
            Pattern::Label => Some(Alteration::Label(true)),
            Pattern::Folder => Some(Alteration::MoveStorage(Folder::Production)),
            Pattern::Nothing | Pattern::Web | Pattern::All => None,
        }
    }

    /// Makes a VM differ from its recovery points.
    fn untidy(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        match self.rng.random_range(0..8) {
            0 | 1 => self.alter(vm, self.selection()?),
            2 if self.pattern == Pattern::Label => self.alter(vm, Alteration::Label(false)),
            2 => self.alter(vm, Alteration::DetachSharedDisks),
            _ => {
                let habit = self.any(&self.habits.clone());
                habit(self, vm)
            }
        }
    }

    fn alter(&mut self, vm: VmNumber, alteration: Alteration) -> Option<()> {
        self.push(YearStep::Alter { vm, alteration })
    }

    fn crowd_role(&mut self, vm: VmNumber) -> Option<()> {
        let cluster = self.vm(vm).cluster;
        let neighbour = self.pick(|_, other| other.cluster == cluster).filter(|other| *other != vm);
        self.alter(vm, neighbour.map_or(Alteration::ClusterDisk, Alteration::JoinRole))
    }

    fn rename(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        let name = self.any(&NAMES);
        self.vm(vm).name = name;
        self.push(YearStep::Rename { vm, name: name.to_owned() })
    }

    fn swap(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        let name = self.vm(vm).name;
        let other = self.pick(|own, other| own.is_there(other) && other.name != name)?;
        self.vm(vm).name = std::mem::replace(&mut self.vm(other).name, name);
        self.push(YearStep::Swap { vm, other })
    }

    fn power(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        let on = !self.one_in(3);
        self.push(YearStep::Power { vm, on })
    }

    fn delete(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        if self.one_in(8) {
            return self.push(YearStep::DeleteLeftovers { vm });
        }
        self.remove(vm)
    }

    fn remove(&mut self, vm: VmNumber) -> Option<()> {
        self.vm(vm).cluster = None;
        let with_files = self.one_in(2);
        self.push(YearStep::Delete { vm, with_files })
    }

    fn clone_vm(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        let host = self.working_host()?;
        let name = if self.one_in(2) { self.vm(vm).name } else { self.any(&NAMES) };
        let keeps_id = cluster_of(host) != self.vm(vm).cluster && self.one_in(3);
        let copy = self.add(name, host, Some(vm))?;

        let host = host.to_owned();
        self.push(YearStep::Clone { vm, copy, name: name.to_owned(), host, keeps_id })
    }

    fn migrate(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        self.push(YearStep::Migrate { vm })
    }

    fn move_vm(&mut self) -> Option<()> {
        let (vm, host) = self.vm_and_other_site()?;
        let keeps_old = self.one_in(2);
        self.vm(vm).cluster = cluster_of(host);
        self.push(YearStep::Move { vm, host: host.to_owned(), keeps_old })
    }

    /// Replicates a VM, or fails one over that has a replica.
    fn replicate(&mut self) -> Option<()> {
        let replicated = self.pick(|_, vm| vm.cluster.is_some() && vm.replica_cluster.is_some());
        if let Some(vm) = replicated.filter(|_| !self.one_in(4)) {
            let assumed = self.vm(vm);
            std::mem::swap(&mut assumed.cluster, &mut assumed.replica_cluster);
            return self.push(YearStep::FailOverReplica { vm });
        }

        let vm = self.existing_vm()?;
        self.add_replica(vm)
    }

    fn add_replica(&mut self, vm: VmNumber) -> Option<()> {
        let cluster = self.vm(vm).cluster;
        let hosts = self.working_hosts().filter(|host| cluster_of(host) != cluster);
        let host = *Vec::from_iter(hosts).choose(&mut self.rng)?;
        self.vm(vm).replica_cluster = cluster_of(host);
        self.push(YearStep::Replicate { vm, host: host.to_owned() })
    }

    fn grow(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        self.push(YearStep::Grow { vm })
    }

    /// Half of the attacks are noticed and undone in the next morning.
    fn encrypt(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        self.push(YearStep::Encrypt { vm });
        if self.one_in(2) {
            self.nights();
            self.follow_advice();
        }
        Some(())
    }

    fn lose(&mut self) -> Option<()> {
        if !self.lost.is_empty() {
            return None;
        }

        let place = if self.one_in(3) { self.any(&YEAR_HOSTS) } else { self.any(&CLUSTERS) };
        self.lost.insert(place);
        self.push(YearStep::Lose(place.to_owned()))
    }

    fn regain(&mut self) -> Option<()> {
        let place = self.lost.pop_first()?;
        self.push(YearStep::Regain(place.to_owned()))
    }

    fn fill_volumes(&mut self) -> Option<()> {
        self.are_volumes_full = !self.are_volumes_full;
        self.push(YearStep::FillVolumes(self.are_volumes_full))
    }
}

/// What operators do.
impl Generator {
    fn protect(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        let group = self.group();
        self.push(YearStep::Protect { vm, group })
    }

    fn back_up(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        self.push(YearStep::BackUp { vm })
    }

    fn cancel_backup(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        let after_calls = self.rng.random_range(0..=2);
        self.push(YearStep::CancelBackup { vm, after_calls })
    }

    fn schedule(&mut self) -> Option<()> {
        let group = self.group();
        let hour = self.rng.random_range(20..=23);
        self.push(YearStep::Schedule { group, hour })
    }

    /// Pauses for some hours, for some nights, or until an alarm advises otherwise.
    fn pause(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        let group = self.one_in(2).then(|| self.group());
        let step = |paused| match group.clone() {
            Some(group) => YearStep::PauseGroup { group, paused },
            None => YearStep::PauseVm { vm, paused },
        };

        self.push(step(true));
        let meanwhile = self.any(&[Self::hours as Action, Self::hours, Self::nights]);
        meanwhile(self);
        if self.one_in(5) { Some(()) } else { self.push(step(false)) }
    }

    fn forget(&mut self) -> Option<()> {
        let vm = self.deleted_vm()?;
        self.push(YearStep::Forget { vm })
    }

    fn inherit(&mut self) -> Option<()> {
        let from = if self.one_in(3) { None } else { self.deleted_vm() };
        let vm = self.existing_vm()?;
        self.push(YearStep::Inherit { vm, from: from.unwrap_or(vm) })
    }

    /// Runs a VM on its standby for a while, for the rest of the year, or for good.
    fn fail_over(&mut self) -> Option<()> {
        let (vm, host) = self.vm_and_other_site()?;
        self.push(YearStep::EnableStandby { vm, host: host.to_owned() });
        self.push(YearStep::BackUp { vm });

        let home = self.vm(vm).cluster?;
        let is_disaster = self.lost.is_empty() && self.one_in(3);
        if is_disaster {
            self.push(YearStep::Lose(home.to_owned()));
            self.push(YearStep::FailOverUnplanned { vm });
        } else {
            self.push(YearStep::FailOver { vm });
        }

        let meanwhile =
            self.any(&[Self::hours as Action, Self::nights, Self::back_up, Self::encrypt]);
        meanwhile(self);
        if is_disaster {
            self.push(YearStep::Regain(home.to_owned()));
        }

        match self.rng.random_range(0..8) {
            0..=2 => self.push(YearStep::FailBack { vm }),
            3 | 4 => self.push(YearStep::UndoFailover { vm }),
            5 | 6 => {
                self.vm(vm).cluster = cluster_of(host);
                self.commit_failover(vm)
            }
            _ => {
                self.vm(vm).cluster = cluster_of(host);
                Some(())
            }
        }
    }

    /// Half of the originals are deleted afterwards, as the guide says.
    fn commit_failover(&mut self, vm: VmNumber) -> Option<()> {
        self.push(YearStep::CommitFailover { vm });
        if self.one_in(2) { self.push(YearStep::DeleteLeftovers { vm }) } else { Some(()) }
    }

    fn restart_coordinator(&mut self) -> Option<()> {
        // A restart costs as much as several nights.
        if self.one_in(3) { self.push(YearStep::RestartCoordinator) } else { None }
    }

    fn follow_advice(&mut self) -> Option<()> {
        self.push(YearStep::FollowAdvice)
    }

    fn report(&mut self) -> Option<()> {
        self.push(YearStep::Report)
    }
}
