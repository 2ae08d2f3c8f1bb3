//! Standby VMs on this host (docs/internals/standby.md).
//!
//! | file | job |
//! | --- | --- |
//! | `record` | what the host knows of a standby, and the lock on it |
//! | `open` | registers a standby, notices changes, and completes what a crash has interrupted |
//! | `update` | brings it to another recovery point |
//! | `failover` | tests and starts it, and ends a failover |
//! | `failback` | plans the write of its data into the original's disks |
//! | `write_back` | carries that out |
//! | `layout` | which files the original had when it was stopped |
//! | `disks` | fetches what an update changes in its disks |
//! | `plan` | the checks before a switch of sides |
//! | `power` | shuts a side down, and keeps it off |
//! | `restarts` | notices that a standby has run again after its last backup |
//! | `local` | what works without coordinators |

mod disks;
mod failback;
mod failover;
mod layout;
mod local;
mod open;
mod plan;
mod power;
mod record;
mod restarts;
mod update;
mod write_back;

use std::path::Path;
use std::sync::Arc;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Hypervisor, StandbyHost};
use outrider_proto::ids::{VmGuid, VmKey};
use outrider_proto::model::parse;
use outrider_proto::rpc::{StandbyAction, StandbyWork};

pub(super) use self::failover::failback_manifest;
pub use self::local::{LocalStandbys, running_original};
use self::open::OpenStandby;
pub(crate) use self::plan::{missing_hook, preview};
use self::record::{Phase, RecordFile};
use crate::job::{JobError, JobOutcome};
use crate::pipeline::JobCounters;
use crate::restore::{RestoreContext, RestoreReader};

/// A host, and the right to change its VMs.
#[derive(Clone, Copy)]
struct Host<'a> {
    hypervisor: &'a Arc<dyn Hypervisor>,
    lease: &'a Lease,
    state_dir: &'a Path,
}

fn support(hypervisor: &Arc<dyn Hypervisor>) -> Result<&dyn StandbyHost, JobError> {
    hypervisor.standby_host().ok_or_else(|| {
        JobError::HostUnsuitable(
            "this host's hypervisor does not support standbys: choose a Hyper-V or libvirt host"
                .into(),
        )
    })
}

pub(crate) async fn run(
    context: &RestoreContext,
    vm: &VmKey,
    work: &StandbyWork,
    stats: &Arc<JobCounters>,
) -> JobOutcome {
    let mut outcome = JobOutcome { host_clean: true, ..JobOutcome::default() };
    match carry_out(context, vm, work, &RestoreReader::of(context, stats), &mut outcome).await {
        Ok(summary) => JobOutcome { data_safe: true, summary, ..outcome },
        Err(error) => JobOutcome { error: Some(error), ..outcome },
    }
}

async fn carry_out(
    context: &RestoreContext,
    vm: &VmKey,
    work: &StandbyWork,
    reader: &RestoreReader,
    outcome: &mut JobOutcome,
) -> Result<String, JobError> {
    use StandbyAction::{
        Activate, Announce, AskCluster, CheckReturn, CheckShutdown, CheckStandby, ConfirmIdle,
        ConfirmOff, Deactivate, Fence, Release, Remove, Resync, ShutDown, Start, Test, Unregister,
        Unspecified, Update, Verify, WriteAhead, WriteBack,
    };
    let host = Host {
        hypervisor: &context.hypervisor,
        lease: &context.lease,
        state_dir: &context.state_dir,
    };
    let (options, side): (_, VmGuid) =
        (work.options.clone().unwrap_or_default(), parse("StandbyWork", "guid", &work.guid)?);
    context.lease.wait_to_mutate().await?;
    context.phase("running");
    let hook_warning = missing_hook(&context.commands, &context.host, work).map(|item| item.text);
    match work.action() {
        ShutDown => {
            host.shut_down(side, options.turn_off, work.keeps_autostart).await?;
            if side != vm.guid {
                host.watch_for_restart(side).await?;
            }
            return Ok(String::new());
        }
        Fence => return host.fence(side).await.map(|()| String::new()),
        Unregister => return Box::pin(host.unregister_moved(side)).await.map(|()| String::new()),
        Announce => return Ok(format!("the standby was started on host {} itself", context.host)),
        CheckStandby | CheckShutdown | CheckReturn | ConfirmOff => {
            if work.action() == CheckReturn {
                Box::pin(host.prepare_original(context, reader, work)).await?;
            }
            let items =
                Box::pin(host.plan(&context.host, &vm.to_string(), Some(reader), work)).await?;
            outcome.warnings = plan::enforce(items)?;
            outcome.warnings.extend(hook_warning);
            return Ok(String::new());
        }
        WriteAhead | WriteBack => {
            return Box::pin(host.write_back(context, reader, work, outcome)).await;
        }
        Start => {
            // Only the node that has fenced it knows its own.
            if let Ok(action @ 1..) = u16::try_from(work.start_action) {
                support(host.hypervisor)?.set_autostart(host.lease, side, Some(action)).await?;
            }
            return host.start(side, &work.name, options.boot_check).await;
        }
        _ => {}
    }
    let file =
        RecordFile::lock(RecordFile::path(host.state_dir, &vm.to_string()), host.lease).await?;
    let record = match (file.read().await?, work.action()) {
        (Some(record), _) => record,
        (None, Update | Resync) => update::new_record(host, vm, work).await?,
        (None, Release | Remove | ConfirmIdle) => return Ok(String::new()),
        // The VM of a failover needs no record to start again.
        (None, Activate) if side != vm.guid && host.hypervisor.local_vm(side).await.is_ok() => {
            return host.start(side, &work.name, options.boot_check).await;
        }
        (None, _) => return Err(JobError::HostUnsuitable(host.missing_record(&context.host))),
    };
    let notes = Vec::from_iter(hook_warning);
    let mut standby = OpenStandby { host, file, record, has_just_committed: false, notes };
    if let Some(policy) = &work.policy {
        let switches = policy.switches.iter().cloned();
        standby.record.switches =
            switches.map(|it| record::SwitchMapping { from: it.from, to: it.to }).collect();
        standby.record.order = policy.start_order.iter().position(|it| *it == work.name);
    }
    let result = match work.action() {
        Update | Verify | Resync => Box::pin(standby.update(context, reader, work)).await,
        Test => Box::pin(standby.test(work)).await,
        Activate => Box::pin(standby.activate(work.name.clone(), options)).await,
        Deactivate => standby.deactivate().await.map(|()| String::new()),
        ConfirmIdle => standby.confirm_idle().await.map(|()| String::new()),
        Release => return standby.release().await.map(|()| String::new()),
        Remove => return Box::pin(standby.remove(options.force)).await.map(|()| String::new()),
        ShutDown | Start | Unspecified | Announce | CheckReturn | CheckShutdown | CheckStandby
        | ConfirmOff | Fence | WriteAhead | WriteBack | Unregister | AskCluster => {
            Err(JobError::HostUnsuitable(
                "this agent is older than the coordinators: upgrade it".into(),
            ))
        }
    };
    // Only what is on disk counts.
    let Some(record) = standby.file.read().await? else { return result };
    standby.record = record;
    let repaired = standby.repair(true).await;
    outcome.standby = standby.file.read().await?.map(|it| it.report());
    outcome.warnings = standby.notes;
    outcome.restored_vm = standby
        .record
        .guid
        .filter(|_| standby.record.phase == Phase::FailedOver)
        .map(|guid| VmKey { guid, ..vm.clone() });
    // A broken standby must not keep the original from starting.
    result.and_then(|summary| {
        if work.action() == ConfirmIdle { Ok(summary) } else { repaired.map(|()| summary) }
    })
}
