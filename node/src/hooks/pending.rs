//! Post-backup hooks that this host still has to run. Each is recorded before its pre-backup hook
//! starts, and removed after it has ended, so it runs at least once whatever happens in between.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use outrider_process::runtime::clock::Clock;
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::process_lock::ProcessLock;
use super::{HookResult, HookTable, WATCHDOG_MARGIN};
use crate::job::{JobError, record_file};

/// Folder in `state_dir`.
const FOLDER: &str = "hooks";
pub(crate) const BEFORE: &str = "before";
pub(crate) const AFTER: &str = "after";

/// The hooks that a host permits. Those of one VM run one at a time.
#[derive(Debug, Default)]
pub struct HostHooks {
    table: HookTable,
    in_use: parking_lot::Mutex<HashMap<VmGuid, Weak<Mutex<()>>>>,
}

/// A hook, and the attempt that it runs for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HookCall {
    pub(crate) name: String,
    pub(crate) host: String,
    pub(crate) realm: String,
    pub(crate) vm: VmGuid,
    pub(crate) vm_name: String,
    pub(crate) job: String,
    pub(crate) lease_epoch: u64,
    pub(crate) attempt: u32,
    pub(crate) kind: String,
    /// Outcome and error, once the attempt has ended.
    pub(crate) end: Option<(String, String)>,
}

/// A post-backup hook that ran after its attempt had lost the lease.
#[derive(Debug)]
pub(crate) struct LateHook {
    pub(crate) call: HookCall,
    pub(crate) reports: Vec<rpc::CommandReport>,
}

/// Exclusive access to the hooks of a VM.
pub(crate) struct VmHooks<'a> {
    table: &'a HookTable,
    clock: &'a dyn Clock,
    record: PathBuf,
    _exclusive: OwnedMutexGuard<()>,
}

impl HostHooks {
    pub(crate) fn new(table: HookTable) -> Self {
        Self { table, ..Self::default() }
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.table.contains_key(name)
    }

    /// Waits until no other task runs a hook for this VM.
    pub(crate) async fn of<'a>(
        &'a self,
        vm: VmGuid,
        state_dir: &Path,
        clock: &'a dyn Clock,
    ) -> VmHooks<'a> {
        let lock = {
            let mut in_use = self.in_use.lock();
            in_use.retain(|_, lock| lock.strong_count() > 0);
            let lock = in_use.get(&vm).and_then(Weak::upgrade).unwrap_or_default();
            in_use.insert(vm, Arc::downgrade(&lock));
            lock
        };
        let record = state_dir.join(FOLDER).join(format!("{vm}.json"));
        VmHooks { table: &self.table, clock, record, _exclusive: lock.lock_owned().await }
    }
}

/// The pending hooks of all VMs.
pub(crate) async fn list(state_dir: &Path) -> Vec<HookCall> {
    let records = record_file::list(state_dir.join(FOLDER)).await;
    let mut calls = Vec::new();
    for record in records.inspect_err(log_unreadable).unwrap_or_default() {
        calls.extend(read(record).await);
    }
    calls
}

impl HookCall {
    pub(crate) fn is_of_same_attempt(&self, other: &Self) -> bool {
        self.job == other.job && self.lease_epoch == other.lease_epoch
    }

    fn environment(&self, when: &str) -> Vec<(&'static str, String)> {
        let mut environment = vec![
            ("OUTRIDER_WHEN", when.to_owned()),
            ("OUTRIDER_HOST", self.host.clone()),
            ("OUTRIDER_REALM", self.realm.clone()),
            ("OUTRIDER_VM", self.vm_name.clone()),
            ("OUTRIDER_VM_ID", self.vm.to_string()),
            ("OUTRIDER_JOB", self.job.clone()),
            ("OUTRIDER_ATTEMPT", self.attempt.to_string()),
            ("OUTRIDER_KIND", self.kind.clone()),
        ];
        if when == AFTER {
            let stopped = || ("interrupted".into(), "the agent or its host stopped".into());
            let (outcome, error) = self.end.clone().unwrap_or_else(stopped);
            environment.extend([("OUTRIDER_OUTCOME", outcome), ("OUTRIDER_ERROR", error)]);
        }
        environment
    }
}

impl VmHooks<'_> {
    pub(crate) async fn pending(&self) -> Option<HookCall> {
        read(self.record.clone()).await
    }

    /// Makes a post-backup hook the pending one, durably.
    pub(crate) async fn record(&self, call: &HookCall) -> Result<(), JobError> {
        record_file::write(self.record.clone(), call).await
    }

    /// Runs a post-backup hook. None is pending afterwards, even if it failed.
    pub(crate) async fn run_after(&self, call: &HookCall) -> rpc::CommandReport {
        // After a crash, it is repeated with the same outcome.
        if let Err(error) = self.record(call).await {
            tracing::warn!(%error, "cannot record the post-backup hook; running it nevertheless");
        }
        let report = self.run(call, AFTER).await;
        record_file::remove(self.record.clone()).await;
        report
    }

    pub(crate) async fn run(&self, call: &HookCall, when: &'static str) -> rpc::CommandReport {
        let longest = self.table.values().map(|hook| hook.timeout).max().unwrap_or_default();
        let timeout = longest.saturating_add(2 * WATCHDOG_MARGIN);
        let lock = ProcessLock::acquire(self.record.with_extension("lock"), timeout).await;
        let (name, started_unix_ms) = (&call.name, self.clock.unix_millis());
        let ran = match self.table.get(name) {
            Some(hook) => super::run_with_input(hook, &call.environment(when), lock.input()).await,
            None => HookResult {
                succeeded: false,
                how: format!(
                    "host {} permits no command of this name: define [commands.{name}] in its configuration",
                    call.host
                ),
                output: String::new(),
                took: Duration::ZERO,
            },
        };
        if ran.succeeded {
            tracing::info!(command = name, when, took = ?ran.took, "hook succeeded");
        } else {
            tracing::warn!(command = name, when, how = ran.how, output = ran.output, "hook failed");
        }
        rpc::CommandReport {
            name: name.clone(),
            when: when.to_owned(),
            host: call.host.clone(),
            started_unix_ms,
            duration_ms: u64::try_from(ran.took.as_millis()).unwrap_or(u64::MAX),
            end: ran.how,
            output: ran.output,
            good: ran.succeeded,
        }
    }
}

async fn read(record: PathBuf) -> Option<HookCall> {
    record_file::read(record).await.inspect_err(log_unreadable).ok()?
}

fn log_unreadable(error: &JobError) {
    tracing::error!(%error, "a post-backup hook may be pending; run it by hand");
}
