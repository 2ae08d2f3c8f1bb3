//! Finds why a restore would fail or wait.

use outrider_api::{Advice, advice};
use outrider_proto::ids::VmKey;
use outrider_proto::model::HostFeature;
use outrider_proto::restore_space::SpaceShortage;
use outrider_proto::shell::quote;
use outrider_proto::windows_names::ResourceName;
use outrider_proto::workload::WorkloadAction;
use outrider_state::State;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{Restore, RestoreKind, RestorePurpose};

use super::intent::{RestoreIntent, is_vm};
use super::{Findings, PlanInputs, Planner};
use crate::instances::{Presence, answers};
use crate::protection::flaws;
use crate::remedies::cancel_job;
use crate::test_restores::recovery_plan;

/// Why no job is created for a restore.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanRefusal {
    #[error(
        "no host that could run VM {vm:?} is there: start one with its agent, or name one with \
         --to-host"
    )]
    NoHost { vm: String },
    #[error(
        "VM {vm:?} may still run on host {host}, whose agent is unreachable: start that agent, or \
         make sure that the VM is off there and name another host with --to-host"
    )]
    MayStillRun { vm: String, host: String },
    #[error(
        "VM {vm} is {vm_name:?} on host {vm_host}, and the restored one is to be {name:?} on host \
         {host}: it can only replace a VM with its name on its host; choose both with --name and \
         --to-host"
    )]
    ReplacesElsewhere {
        vm: Box<VmKey>,
        vm_name: String,
        vm_host: String,
        name: String,
        host: String,
    },
    #[error(
        "VM {name:?} exists on host {host}: replace it there under that name with --overwrite, or \
         restore a copy without --keep-guid"
    )]
    CannotKeepGuid { name: String, host: String },
    #[error(
        "a backup of VM {vm:?} is under way, and is not cancelled for a restore that has an \
         obstacle: {obstacle}"
    )]
    KeepsBackup { vm: String, obstacle: String },
    #[error(
        "another restore is creating a VM named {name:?} on host {host}: choose another name with \
         --name"
    )]
    NameUnderWay { name: String, host: String },
    /// The text names the command that restores the point's data without a VM.
    #[error("{explanation}")]
    NoVmInPoint { explanation: String },
    #[error("host {host} has no hypervisor: choose another host, or use `outrider export`")]
    NoHypervisor { host: String },
    #[error("host {host} {platform}, and cannot {action}")]
    MissingFeature { host: String, platform: String, action: String },
    #[error(
        "a machine is restored only as a new VM, which starts when its disks are written: leave \
         out --instant, --keep-guid, --overwrite and --replace"
    )]
    MachineInPlace,
    #[error("on host {host}, {shortage}; {ways_out}")]
    NoSpace { host: String, shortage: Box<SpaceShortage>, ways_out: &'static str },
    #[error(transparent)]
    Rollback(#[from] super::RollbackRefusal),
}

/// Refuses a host that runs no VMs.
pub fn require_hypervisor(state: &State, host: &str) -> Result<(), PlanRefusal> {
    if state.hosts.get(host).is_none_or(|host| host.capabilities().runs_vms()) {
        return Ok(());
    }

    Err(PlanRefusal::NoHypervisor { host: host.to_owned() })
}

/// Refuses a way to restore that a host's hypervisor does not offer. `action` follows "cannot".
pub fn require_feature(
    state: &State,
    name: &str,
    feature: HostFeature,
    action: &str,
) -> Result<(), PlanRefusal> {
    let Some(host) = state.hosts.get(name).filter(|host| !host.supports(feature)) else {
        return Ok(());
    };

    let platform = if host.capabilities().runs_vms() {
        format!("runs {}", host.hypervisor)
    } else {
        "has no hypervisor".to_owned()
    };
    Err(PlanRefusal::MissingFeature { host: name.to_owned(), platform, action: action.to_owned() })
}

impl<'a> Planner<'a> {
    pub(super) fn find_obstacles(
        &self,
        intent: &'a RestoreIntent,
        restore: &Restore,
        findings: &mut Findings,
    ) {
        let PlanInputs { state, live, .. } = self.inputs;
        let point = &intent.point;

        // The operator may still start a damaged point: the job fails only at the lost data.
        let accepted_damage = flaws::damage(state, point).filter(|_| restore.options.zero_lost);
        for flaw in flaws::obstacles(state, point, &live.storage_outage) {
            if accepted_damage.as_ref() == Some(&flaw) {
                findings.remarks.push(flaw.text);
            } else {
                findings.obstruct(flaw);
            }
        }
        if let Some(explanation) = flaws::disks_only_refusal(point) {
            findings.refusal = Some(PlanRefusal::NoVmInPoint { explanation });
            // No other host or name would help.
            return;
        }

        if let Err(refusal) = check_host_suits(state, intent, restore) {
            findings.refuse(refusal);
        }
        if let Some(host) = self.host_that_gets_namesake(intent, restore) {
            let name = restore.name.clone();
            findings.refuse(PlanRefusal::NameUnderWay { name, host: host.to_owned() });
        }

        let obstacles = [
            self.name_obstacle(intent, restore).or_else(|| self.sibling_obstacle(intent, restore)),
            self.claims.obstacle(intent, restore),
            self.folder_obstacle(intent, restore),
            busy_obstacle(state, intent, restore).map(|it| it.collect_into(&mut findings.remedies)),
            self.host_obstacle(&restore.host),
            self.paused_obstacle(intent, &restore.host),
            conversion_obstacle(state, intent, &restore.host),
        ];
        findings.obstacles.extend(obstacles.into_iter().flatten());
    }

    /// No inventory has the VM of an unfinished restore. A lost VM may have had a namesake on
    /// another host, but a copy gets none in its cluster.
    fn host_that_gets_namesake(&self, intent: &RestoreIntent, restore: &Restore) -> Option<&str> {
        let realm_of = |host: &str| self.inputs.state.hosts.get(host).map(|host| &host.realm);
        let mut hosts = self.names_under_way.get(restore.name.as_str())?.iter().copied();

        match intent.purpose {
            RestorePurpose::Copy => hosts.find(|host| realm_of(host) == realm_of(&restore.host)),
            RestorePurpose::Recover => hosts.find(|host| *host == restore.host),
            RestorePurpose::Replace(_) | RestorePurpose::Test => None,
        }
    }

    /// The VM on the restore's host that has its name or its GUID.
    pub(super) fn vm_in_the_way(
        &self,
        intent: &RestoreIntent,
        restore: &Restore,
    ) -> Option<(&'a VmKey, &'a Vm)> {
        let state = self.inputs.state;
        let on_host = |key: &VmKey| {
            let (key, vm) = state.vms.get_key_value(key)?;
            let is_there = vm.gone_since_ms.is_none() && vm.host.as_ref() == Some(&restore.host);
            (is_there && self.inputs.may_mention(key)).then_some((key, vm))
        };

        if let RestorePurpose::Replace(vm) = &intent.purpose {
            return on_host(vm);
        }

        let realm = state.hosts.get(&restore.host)?.realm.clone();
        let same_guid = on_host(&VmKey { realm, ..intent.point.origin().clone() });
        same_guid
            .filter(|_| restore.options.keep_guid)
            .or_else(|| self.vms_named(&restore.name, &restore.host).pop())
    }

    fn name_obstacle(&self, intent: &RestoreIntent, restore: &Restore) -> Option<String> {
        if matches!(intent.purpose, RestorePurpose::Replace(_)) {
            return None;
        }
        let (key, Vm { name, .. }) = self.vm_in_the_way(intent, restore)?;
        let host = &restore.host;

        // Replacing the VM there would only wait for the host, which is an obstacle of its own.
        if intent.purpose == RestorePurpose::Recover
            && *key == intent.instance
            && !answers(self.inputs.state, self.inputs.live, host)
        {
            return Some(format!(
                "VM {name:?} may still run on host {host}: make sure that it is off there, and \
                 name another host with --to-host"
            ));
        }

        if !restore.options.overwrite {
            let option = if *key == intent.instance {
                "--overwrite".to_owned()
            } else {
                format!("`--replace {}`", quote(key))
            };
            let shares_guid =
                intent.spec.options.keep_guid && key.guid == intent.point.origin().guid;
            let new_guid = if shares_guid { " and leave out --keep-guid" } else { "" };
            return Some(format!(
                "a VM named {name:?} is on host {host} already: choose another name with \
                 --name{new_guid}, or restore in its place with {option}"
            ));
        }
        Some(format!(
            "VM {name:?} on host {host} is another VM than that of the recovery point: choose \
             another name, or replace it with `--replace {}`",
            quote(key)
        ))
    }

    /// A node refuses the name or the GUID of a clustered original that another node has.
    pub(super) fn sibling_obstacle(
        &self,
        intent: &RestoreIntent,
        restore: &Restore,
    ) -> Option<String> {
        let PlanInputs { state, live, .. } = self.inputs;
        let original = &intent.instance;
        let Presence::On(owner) = Presence::of(state, live, original) else { return None };
        let vm = state.vms.get(original)?;
        let host = state.hosts.get(&restore.host)?;

        let is_sibling = owner != restore.host
            && host.realm == original.realm
            && host.cluster_node.is_some()
            && vm.clustered;
        let collides = original.guid == intent.point.origin().guid
            && (restore.options.keep_guid
                || ResourceName::from(restore.name.as_str()).is(&intent.point.vm_name));

        (intent.purpose == RestorePurpose::Copy && is_sibling && collides).then(|| {
            format!(
                "VM {:?} is on host {owner} of the same cluster: restore a copy with another \
                 --name and without --keep-guid, or replace the VM with --overwrite and without \
                 --to-host",
                vm.name
            )
        })
    }

    fn folder_obstacle(&self, intent: &RestoreIntent, restore: &Restore) -> Option<String> {
        let Restore { host, folder, .. } = restore;
        if folder.is_empty() {
            return None;
        }

        // Each test VM gets a folder of its own in the one that was named.
        let needs_it_empty = intent.purpose != RestorePurpose::Test;
        let answer = self.inputs.facts.rooms.get(host)?;
        let room = answer.folders.iter().find(|room| room.path == *folder)?;
        if room.occupied && needs_it_empty {
            Some(format!(
                "the folder {folder} on host {host} is not empty: name an empty or a new one"
            ))
        } else if !room.error.is_empty() {
            Some(format!("the folder {folder} on host {host} cannot be used: {}", room.error))
        } else {
            None
        }
    }

    fn paused_obstacle(&self, intent: &RestoreIntent, host: &str) -> Option<String> {
        let is_unwanted = intent.purpose == RestorePurpose::Recover && intent.spec.hosts != [host];

        (is_unwanted && self.inputs.facts.is_paused(host)).then(|| {
            format!(
                "host {host} is paused in its cluster: resume it, or name one host with --to-host"
            )
        })
    }

    fn host_obstacle(&self, name: &str) -> Option<String> {
        let PlanInputs { state, live, .. } = self.inputs;
        let host = state.hosts.get(name)?;

        if host.draining.is_some() {
            Some(format!("host {name} is leaving the fabric: choose another one"))
        } else if !host.up {
            Some(format!("host {name} is down: start it, or choose another one"))
        } else if !live.attached.contains_key(name) {
            Some(format!(
                "the agent on host {name} is unreachable: start it, or choose another host"
            ))
        } else if live.failing_inventories.contains(name) {
            Some(format!(
                "host {name} cannot list its VMs: run `outrider node doctor` there, or choose \
                 another"
            ))
        } else {
            None
        }
    }
}

fn check_host_suits(
    state: &State,
    intent: &RestoreIntent,
    restore: &Restore,
) -> Result<(), PlanRefusal> {
    require_hypervisor(state, &restore.host)?;
    if is_vm(&intent.point) {
        return Ok(());
    }

    let options = &restore.options;
    if options.keep_guid || options.overwrite || restore.kind == RestoreKind::Instant {
        return Err(PlanRefusal::MachineInPlace);
    }
    let action = "make a VM of a machine: choose a Hyper-V or libvirt host";
    require_feature(state, &restore.host, HostFeature::MachineRestore, action)
}

fn busy_obstacle(state: &State, intent: &RestoreIntent, restore: &Restore) -> Option<Advice> {
    let options = &restore.options;

    if let Some(refusal) = state.failover_refusal(&intent.instance)
        && (options.overwrite || options.keep_guid)
        && !options.is_failback()
    {
        return Some(refusal.to_string().into());
    }

    let job = state.job_blocking(&intent.instance, restore)?;
    let kind = job.work.name();
    Some(advice!(
        "a {kind} of this VM is under way: wait for it, or cancel it with {}",
        cancel_job(job.id)
    ))
}

/// The hypervisor of a point and that of a host, if they differ.
pub(super) struct Conversion<'a> {
    pub(super) from: &'a str,
    pub(super) to: &'a str,
    pub(super) is_possible: bool,
}

pub(super) fn conversion<'a>(
    state: &'a State,
    intent: &RestoreIntent,
    host: &str,
) -> Option<Conversion<'a>> {
    let source = state.hosts.get(intent.point.hosts.last()?)?;
    let target = state.hosts.get(host).filter(|host| host.capabilities().runs_vms())?;
    let rank = target.capabilities().restore_rank(&source.hypervisor);

    let has_definition = intent.point.workload_kind().profile().has_definition;
    (has_definition && rank != Some(0)).then_some(Conversion {
        from: &source.hypervisor,
        to: &target.hypervisor,
        is_possible: rank.is_some(),
    })
}

fn conversion_obstacle(state: &State, intent: &RestoreIntent, host: &str) -> Option<String> {
    let Conversion { from, to, is_possible } = conversion(state, intent, host)?;

    (!is_possible).then(|| {
        format!(
            "host {host} runs {to} and cannot make a VM of a recovery point of {from}: choose \
             another host, or use `outrider export`"
        )
    })
}

/// The obstacles of a test restore that reads the point, and makes no VM.
pub(super) fn of_reading(
    inputs: PlanInputs<'_>,
    intent: &RestoreIntent,
    host: &str,
    findings: &mut Findings,
) {
    let PlanInputs { state, live, .. } = inputs;
    let point = &intent.point;
    let kind = point.workload_kind();
    let obstacles = &mut findings.obstacles;

    if !kind.supports(WorkloadAction::TestRestore) {
        let noun = kind.profile().noun;
        obstacles.push(format!("a {noun} has no test restore: use `outrider verify content`"));
    } else if !answers(state, live, host) {
        obstacles.push(format!(
            "the agent on host {host} is unreachable: start it, or name another host"
        ));
    }

    let has_to_boot = intent.spec.options.boot_check.is_some();
    if has_to_boot && !point.vm.profile().has_disks && recovery_plan(state, point).is_none() {
        let reason = "a stream does not boot: `outrider verify restore` reads every byte of it";
        obstacles.push(reason.to_owned());
    }
}
