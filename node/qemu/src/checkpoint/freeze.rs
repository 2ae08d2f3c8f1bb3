//! Pauses guests: frozen by their guest agent, or stopped for the moment in which the filters are
//! inserted.
//!
//! A guest that stays paused is an outage. The intent is therefore written to a file first, and the
//! file is removed only after the guest was seen to run again. A separate task thaws the guest,
//! even if the job that requested the freeze has died. When the agent starts, it releases the
//! guests that its predecessor paused. Guests that another program froze or stopped are left alone.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use outrider_process::runtime::tasks::TaskSpawner;
use serde::de::IgnoredAny;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::QemuError;
use crate::inventory::machine::Machine;
use crate::monitor::commands;
use crate::monitor::guest_agent::GuestAgent;
use crate::monitor::qmp::QmpError;
use crate::monitor::wire::Command;

/// Pause before the next attempt to thaw a guest.
const THAW_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Freezes and stops guests, and releases them again.
#[derive(Debug, Clone)]
pub(crate) struct GuestFreezer {
    /// Folder of the records.
    pub(crate) folder: PathBuf,
    /// Maximum duration of a freeze.
    pub(crate) freeze: Duration,
    /// Timeout of calls to the guest agent.
    pub(crate) agent_timeout: Duration,
    pub(crate) tasks: TaskSpawner,
}

/// A frozen guest. It is thawed by [`FrozenGuest::thaw`], on drop, and after the maximum duration.
pub(crate) struct FrozenGuest {
    vm: String,
    timeout: Duration,
    done: oneshot::Sender<()>,
    thawed: oneshot::Receiver<Result<(), String>>,
}

impl FrozenGuest {
    /// Thaws the guest.
    ///
    /// # Errors
    /// When the guest was not frozen the whole time.
    pub(crate) async fn thaw(self) -> Result<(), QemuError> {
        // The task may already have thawed the guest and ended.
        let _ = self.done.send(());
        let outcome = match tokio::time::timeout(self.timeout, self.thawed).await {
            Ok(outcome) => {
                outcome.unwrap_or_else(|_| Err("was lost while the guest was frozen".into()))
            }
            Err(_) => Err("has not thawed the guest yet; the agent retries until it does".into()),
        };
        outcome.map_err(|reason| QemuError::Guest { vm: self.vm, reason })
    }
}

impl GuestFreezer {
    /// Freezes the guest's file systems.
    ///
    /// # Errors
    /// [`QemuError::Guest`]: the guest was not frozen, or has been thawed again.
    pub(crate) async fn freeze(&self, machine: &Arc<Machine>) -> Result<FrozenGuest, QemuError> {
        let vm = machine.name.clone();
        let failed = |reason: String| QemuError::Guest { vm: vm.clone(), reason };
        let (frozen_in, frozen) = oneshot::channel();
        let (done, is_done) = oneshot::channel();
        let (thawed_in, thawed) = oneshot::channel();
        let (held, of) = (self.clone(), machine.clone());
        self.tasks.spawn(&format!("freeze {vm}"), async move {
            held.freeze_and_thaw(&of, frozen_in, is_done, thawed_in).await;
        });
        match frozen.await {
            Ok(Ok(())) => Ok(FrozenGuest { vm, timeout: 2 * self.agent_timeout, done, thawed }),
            Ok(Err(reason)) => Err(failed(reason)),
            Err(_) => Err(failed("was lost while it was to be frozen".into())),
        }
    }

    async fn freeze_and_thaw(
        &self,
        machine: &Machine,
        frozen: oneshot::Sender<Result<(), String>>,
        done: oneshot::Receiver<()>,
        thawed: oneshot::Sender<Result<(), String>>,
    ) {
        // The caller may have gone; the guest is thawed nevertheless.
        let mut agent = match self.prepare(machine).await {
            Ok(agent) => agent,
            Err(reason) => {
                let _ = frozen.send(Err(reason));
                return;
            }
        };
        let began = Instant::now();
        match agent.execute(commands::guest_fsfreeze_freeze(), self.freeze).await {
            Ok(_) => {
                let _ = frozen.send(Ok(()));
            }
            Err(reason) => {
                let _ = frozen.send(Err(reason));
                // The guest may have frozen some file systems, or may still do so.
                self.thaw_with_retries(machine, Some(agent)).await;
                return;
            }
        }
        let left = self.freeze.saturating_sub(began.elapsed());
        let in_time = tokio::time::timeout(left, done).await.is_ok();
        let count = self.thaw_with_retries(machine, Some(agent)).await;
        let outcome = match (in_time, count) {
            (false, _) => {
                Err(format!("was thawed after {:?}, before the checkpoint was made", self.freeze))
            }
            (true, Some(0)) => {
                Err("had been thawed by another program before the checkpoint was made".to_owned())
            }
            (true, None) => Err("did not confirm the thaw".to_owned()),
            (true, Some(_)) => Ok(()),
        };
        let _ = thawed.send(outcome);
    }

    /// Connects, checks that no other program has frozen the guest, and records the intent.
    async fn prepare(&self, machine: &Machine) -> Result<GuestAgent, String> {
        let socket = machine
            .agent_socket()
            .ok_or("has no socket NAME.qga beside the monitor: see docs/operations/qemu.md")?;
        let mut agent = GuestAgent::connect(&socket, self.agent_timeout).await?;
        let status = agent.execute(commands::guest_fsfreeze_status(), self.agent_timeout).await?;
        if status != "thawed" {
            return Err(
                "reports that its file systems are frozen by another program; thaw them or wait"
                    .into(),
            );
        }
        self.record(machine, "frozen").map_err(|e| e.to_string())?;
        Ok(agent)
    }

    /// Thaws until the guest confirms it, or its QEMU is gone. Returns the number of thawed file
    /// systems, if known.
    async fn thaw_with_retries(&self, machine: &Machine, agent: Option<GuestAgent>) -> Option<u64> {
        let mut agent = agent;
        let mut count = None;
        loop {
            match self.thaw_once(machine, agent.take()).await {
                Ok((thawed, true)) => {
                    self.forget(machine, "frozen");
                    return Some(count.unwrap_or(0) + thawed);
                }
                Ok((thawed, false)) => count = Some(count.unwrap_or(0) + thawed),
                Err(reason) => {
                    tracing::error!(vm = machine.name, reason, "the guest could not be thawed yet");
                }
            }
            if machine.qmp.is_closed() {
                // The frozen state ended with its QEMU, or moved with the VM. The next connection
                // checks the record.
                return count;
            }
            tokio::time::sleep(THAW_RETRY_INTERVAL).await;
        }
    }

    async fn thaw_once(
        &self,
        machine: &Machine,
        agent: Option<GuestAgent>,
    ) -> Result<(u64, bool), String> {
        let mut agent = match agent {
            Some(agent) => agent,
            None => {
                let socket = machine.agent_socket().ok_or("its socket is gone")?;
                GuestAgent::connect(&socket, self.agent_timeout).await?
            }
        };
        let count = agent.execute(commands::guest_fsfreeze_thaw(), self.agent_timeout).await?;
        let status = agent.execute(commands::guest_fsfreeze_status(), self.agent_timeout).await?;
        Ok((count, status == "thawed"))
    }

    /// Sends commands while the VM is stopped. A running VM is stopped for them and resumed
    /// afterwards, even if the caller has gone. A VM that another program stopped is left as it is.
    ///
    /// # Errors
    /// [`QemuError`]: the commands were not sent, or they were sent and the VM was not seen to run
    /// again yet.
    pub(crate) async fn while_paused(
        &self,
        machine: &Arc<Machine>,
        commands: Vec<Command>,
    ) -> Result<Vec<Result<IgnoredAny, QmpError>>, QemuError> {
        let (done, is_done) = oneshot::channel();
        let (held, of) = (self.clone(), machine.clone());
        self.tasks.spawn(&format!("still {}", machine.name), async move {
            held.pause_and_resume(&of, commands, done).await;
        });
        let ending = || QemuError::Busy {
            vm: machine.name.clone(),
            what: "the agent is shutting down".to_owned(),
        };
        is_done.await.unwrap_or_else(|_| Err(ending()))
    }

    async fn pause_and_resume(
        &self,
        machine: &Machine,
        commands: Vec<Command>,
        done: oneshot::Sender<Result<Vec<Result<IgnoredAny, QmpError>>, QemuError>>,
    ) {
        // If the previous stop has not ended yet, `paused` is Outrider's own state and not another
        // program's.
        let Ok(_still) = machine.pause.try_lock() else {
            let what = "it has not resumed yet from the previous pause".to_owned();
            let _ = done.send(Err(QemuError::Busy { vm: machine.name.clone(), what }));
            return;
        };
        let stops = match self.may_stop(machine).await {
            Ok(stops) => stops,
            Err(e) => {
                let _ = done.send(Err(e));
                return;
            }
        };
        if !stops {
            let _ = done.send(Ok(machine.qmp.execute_all(commands).await));
            return;
        }
        let stop = std::iter::once(commands::stop());
        let mut answers = machine.qmp.execute_all(stop.chain(commands).collect()).await;
        // Unless QEMU refused the stop, the VM may have stopped in spite of the error.
        let resumed = match answers.remove(0) {
            Err(e) if e.is_refusal() => {
                self.forget(machine, "stopped");
                let _ = done.send(Err(e.into()));
                return;
            }
            _ => self.resume(machine).await,
        };
        let unseen = resumed.is_err();
        let _ = done.send(resumed.map(|()| answers).map_err(QemuError::from));
        if unseen {
            self.resume_with_retries(machine).await;
        }
    }

    /// Whether the VM is running and may be stopped. If so, records the intent.
    async fn may_stop(&self, machine: &Machine) -> Result<bool, QemuError> {
        if machine.run_state().await? != "running" {
            return Ok(false);
        }
        // A stop at the end of a migration would move with the VM: it would arrive paused and stay
        // so.
        machine.query_migration().await;
        if machine.is_migrating() {
            let what = "a migration began".to_owned();
            return Err(QemuError::Busy { vm: machine.name.clone(), what });
        }
        self.record(machine, "stopped")?;
        Ok(true)
    }

    /// Resumes the VM after a short stop, but only if it is still `paused`. A VM that was migrated
    /// meanwhile (`finish-migrate`, `postmigrate`) runs elsewhere; `cont` would also run it here,
    /// on the same disks.
    async fn resume(&self, machine: &Machine) -> Result<(), QmpError> {
        if machine.run_state().await? == "paused" {
            machine.qmp.execute(commands::cont()).await?;
        }
        self.forget(machine, "stopped");
        Ok(())
    }

    /// Resumes a VM that Outrider stopped, until it was seen to run or its QEMU is gone.
    async fn resume_with_retries(&self, machine: &Machine) {
        while let Err(e) = self.resume(machine).await {
            tracing::error!(vm = machine.name, error = %e, "the VM could not be resumed yet");
            if machine.qmp.is_closed() {
                // The next connection checks the record.
                return;
            }
            tokio::time::sleep(THAW_RETRY_INTERVAL).await;
        }
    }

    /// Releases a VM that an earlier agent paused.
    pub(crate) async fn release(&self, machine: &Arc<Machine>) {
        if self.is_recorded(machine, "stopped") {
            tracing::warn!(
                vm = machine.name,
                "resuming a VM that an earlier agent may have paused"
            );
            // Held from now on, so that `paused` is not taken for another program's state before
            // the VM runs.
            let still = machine.pause.clone().lock_owned().await;
            let (held, of) = (self.clone(), machine.clone());
            self.tasks.spawn(&format!("resume {}", machine.name), async move {
                held.resume_with_retries(&of).await;
                drop(still);
            });
        }
        if self.is_recorded(machine, "frozen") {
            tracing::warn!(vm = machine.name, "thawing a guest that an earlier agent froze");
            let (held, of) = (self.clone(), machine.clone());
            self.tasks.spawn(&format!("thaw {}", machine.name), async move {
                held.thaw_with_retries(&of, None).await;
            });
        }
    }

    fn path(&self, machine: &Machine, what: &str) -> PathBuf {
        self.folder.join(format!("{}.{what}", machine.vm))
    }

    /// Whether a record exists for this very process. A VM that was restarted since is no longer
    /// paused by Outrider.
    fn is_recorded(&self, machine: &Machine, what: &str) -> bool {
        let path = self.path(machine, what);
        let Ok(text) = std::fs::read_to_string(&path) else { return false };
        let same = text.trim() == process(machine);
        if !same {
            self.forget(machine, what);
        }
        same
    }

    fn record(&self, machine: &Machine, what: &str) -> Result<(), QemuError> {
        let path = self.path(machine, what);
        let failed = |e: &dyn std::fmt::Display| QemuError::File {
            doing: "write",
            path: path.clone(),
            reason: e.to_string(),
        };
        std::fs::create_dir_all(&self.folder).map_err(|e| failed(&e))?;
        outrider_process::io::fs::write_atomic(&path, process(machine).as_bytes())
            .map_err(|e| failed(&e))
    }

    fn forget(&self, machine: &Machine, what: &str) {
        let path = self.path(machine, what);
        if let Err(e) = std::fs::remove_file(&path)
            && e.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), error = %e, "cannot remove the record of a frozen or paused guest");
        }
    }
}

fn process(machine: &Machine) -> String {
    machine.qmp.peer().map_or_else(String::new, |pid| pid.to_string())
}
