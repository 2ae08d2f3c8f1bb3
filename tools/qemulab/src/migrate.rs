//! Live migrations between two hosts: successful ones, failed ones that return to the source, and
//! ones that are held in the middle.

use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use crate::cluster::{Cluster, EXIT_TIMEOUT, Vm};
use crate::error::Error;
use crate::wait::until;

/// Timeout for the migration of a small guest.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Rate limit in bytes per second that keeps a migration in the middle until it is released.
const STALLED_RATE: u64 = 64 << 10;
/// A rate limit in bytes per second that has no effect.
const UNLIMITED_RATE: u64 = 4 << 30;

/// A migration in progress.
#[derive(Debug)]
pub struct Migration {
    /// The process on the new host that waits for the VM.
    target: Vm,
    name: String,
}

/// The target process of a failed migration, in its last state before it was ended.
#[derive(Debug)]
pub struct AbandonedTarget {
    /// Its run state.
    pub state: String,
    /// Possible orphans of a backup in it (see [`crate::qmp::Qmp::leftovers`]).
    pub left: Vec<String>,
}

/// The result of a successful migration.
#[derive(Debug, Clone, Copy)]
pub struct MigrationResult {
    /// Time from the start until the VM ran on its new host.
    pub took: Duration,
    /// How long the guest was stopped, as QEMU reports it.
    pub downtime: Duration,
    /// When the VM was first seen running on its new host.
    pub ended: SystemTime,
}

impl Cluster {
    /// Migrates a running VM, with its dirty bitmaps.
    ///
    /// # Errors
    /// Errors of QEMU; the VM is then still on its old host.
    pub async fn migrate(&mut self, name: &str, to: &str) -> Result<MigrationResult, Error> {
        let migration = self.begin(name, to, UNLIMITED_RATE).await?;
        self.complete(migration).await
    }

    /// Starts a migration that stays in the middle until [`Self::complete`] or [`Self::fail`].
    ///
    /// # Errors
    /// Errors of QEMU.
    pub async fn begin_migration(&mut self, name: &str, to: &str) -> Result<Migration, Error> {
        self.begin(name, to, STALLED_RATE).await
    }

    /// Starts a migration that stops right before its end, with the guest already paused, until
    /// [`Self::hand_over`]. The remaining data is so small that it fits into the socket's buffers.
    /// With more data and a broken link, the whole QEMU process would hang, including its monitors.
    ///
    /// Errors of QEMU.
    /// Of QEMU.
    pub async fn begin_until_switchover(
        &mut self,
        name: &str,
        to: &str,
    ) -> Result<Migration, Error> {
        let source = self.vm(name)?;
        set_capability(source, "pause-before-switchover", true).await?;
        let brief = json!({ "downtime-limit": 1 });
        source.qmp.execute("migrate-set-parameters", brief).await?;
        let migration = self.begin(name, to, UNLIMITED_RATE).await?;
        reaches_status(self.vm(name)?, name, "pre-switchover").await?;
        Ok(migration)
    }

    async fn begin(&mut self, name: &str, to: &str, rate: u64) -> Result<Migration, Error> {
        let machine = self.vm(name)?.machine.clone();
        let address = self.places(to)?.address;
        let mut target = self.launch(machine, to, true).await?;
        capable(&mut target).await?;
        target
            .qmp
            .execute("migrate-incoming", json!({ "uri": format!("tcp:{address}:0") }))
            .await?;
        let listening = target.qmp.execute("query-migrate", json!({})).await?;
        let address = &listening["socket-address"][0];
        let (Some(host), Some(port)) = (address["host"].as_str(), address["port"].as_str()) else {
            let reason = format!("it does not say where it listens: {listening}");
            return Err(Error::Gone { vm: name.to_owned(), reason });
        };
        let source = self.vm(name)?;
        capable(source).await?;
        set_rate(source, rate).await?;
        let uri = format!("tcp:{host}:{port}");
        source.qmp.execute("migrate", json!({ "uri": uri })).await?;
        until(&format!("{name}'s migration under way"), MIGRATION_TIMEOUT, async || {
            let info = migration_of(source).await?;
            let status = info["status"].as_str().unwrap_or_default();
            Ok(match status {
                "none" | "setup" => Err(info.to_string()),
                _ => Ok(()),
            })
        })
        .await?;
        Ok(Migration { target, name: name.to_owned() })
    }

    /// Releases a migration and waits for its end. The old process has then exited.
    ///
    /// # Errors
    /// Errors of QEMU. If the migration failed, [`Error::Refused`] has the reason, and the VM is
    /// still on its old host.
    pub async fn complete(&mut self, migration: Migration) -> Result<MigrationResult, Error> {
        let Migration { mut target, name } = migration;
        let source = self.vm(&name)?;
        set_rate(source, UNLIMITED_RATE).await?;
        let began = Instant::now();
        let info = finished(source, &name).await?;
        if info["status"] != "completed" {
            let reason = info.to_string();
            return Err(Error::Refused { vm: name, command: "migrate".to_owned(), reason });
        }
        target.qmp.reaches("running", MIGRATION_TIMEOUT).await?;
        let (ended, waited) = (SystemTime::now(), began.elapsed());
        let downtime = Duration::from_millis(info["downtime"].as_u64().unwrap_or(0));
        let took = Duration::from_millis(info["total-time"].as_u64().unwrap_or(0));
        // The old process is no longer needed. Its sockets disappear with it.
        source.qmp.execute("quit", json!({})).await?;
        source.process.ended(&name, EXIT_TIMEOUT).await?;
        self.put(target);
        Ok(MigrationResult { took: took.max(waited), downtime, ended })
    }

    /// Lets the VM switch over before its dirty bitmaps are sent, as the manual advises for large disks.
    ///
    /// # Errors
    /// Errors of QEMU.
    pub async fn postcopy_bitmaps(&mut self, migration: &Migration) -> Result<(), Error> {
        let source = self.vm(&migration.name)?;
        source.qmp.execute("migrate-start-postcopy", json!({})).await.map(drop)
    }

    /// Removes the rate limit of a migration whose data does not arrive. Returns the status that
    /// QEMU reports.
    ///
    /// # Errors
    /// Errors of QEMU.
    pub async fn unthrottle(&mut self, migration: &Migration) -> Result<String, Error> {
        let source = self.vm(&migration.name)?;
        set_rate(source, UNLIMITED_RATE).await?;
        let info = migration_of(source).await?;
        Ok(info["status"].as_str().unwrap_or_default().to_owned())
    }

    /// Cancels a migration, as an operator does with one that hangs. The VM continues on its old
    /// host, and the waiting process is ended.
    ///
    /// # Errors
    /// Errors of QEMU; [`Error::Late`] if the VM does not run again.
    pub async fn cancel(&mut self, migration: Migration) -> Result<AbandonedTarget, Error> {
        let Migration { target, name } = migration;
        let source = self.vm(&name)?;
        source.qmp.execute("migrate_cancel", json!({})).await?;
        reaches_status(source, &name, "cancelled").await?;
        source.qmp.reaches("running", MIGRATION_TIMEOUT).await?;
        abandoned(target).await
    }

    /// Makes the last step of a migration from [`Self::begin_until_switchover`] whose link is broken.
    /// The source sends the rest and reports completion, but nothing arrives. After that, the VM
    /// runs on neither host.
    ///
    /// # Errors
    /// Errors of QEMU.
    pub async fn hand_over(&mut self, migration: Migration) -> Result<AbandonedTarget, Error> {
        let Migration { target, name } = migration;
        let source = self.vm(&name)?;
        let from = json!({ "state": "pre-switchover" });
        source.qmp.execute("migrate-continue", from).await?;
        reaches_status(source, &name, "completed").await?;
        set_capability(source, "pause-before-switchover", false).await?;
        let usual = json!({ "downtime-limit": 300 });
        source.qmp.execute("migrate-set-parameters", usual).await?;
        abandoned(target).await
    }

    /// Resumes a VM that QEMU has stopped. An operator does this who knows that the VM runs nowhere
    /// else.
    ///
    /// # Errors
    /// Errors of QEMU; [`Error::Late`] if the VM does not run.
    pub async fn resume(&mut self, name: &str) -> Result<(), Error> {
        let vm = self.vm(name)?;
        vm.qmp.execute("cont", json!({})).await?;
        vm.qmp.reaches("running", MIGRATION_TIMEOUT).await
    }

    /// Kills the waiting process during a migration. The VM continues on its old host. Returns
    /// QEMU's reason.
    ///
    /// # Errors
    /// Errors of QEMU; [`Error::Late`] if the VM does not run again.
    pub async fn fail(&mut self, migration: Migration) -> Result<String, Error> {
        let Migration { mut target, name } = migration;
        target.process.kill();
        let source = self.vm(&name)?;
        set_rate(source, UNLIMITED_RATE).await?;
        let info = finished(source, &name).await?;
        source.qmp.reaches("running", MIGRATION_TIMEOUT).await?;
        Ok(info["error-desc"].as_str().unwrap_or(info["status"].as_str().unwrap_or("")).to_owned())
    }
}

/// Records the state of the target process of a failed migration, and ends it.
async fn abandoned(mut target: Vm) -> Result<AbandonedTarget, Error> {
    let disks: Vec<String> = (0..target.machine.disks.len()).map(|n| format!("disk{n}")).collect();
    let state = target.qmp.status().await?;
    let left = target.qmp.leftovers(&disks).await?;
    target.process.kill();
    Ok(AbandonedTarget { state, left })
}

async fn capable(vm: &mut Vm) -> Result<(), Error> {
    set_capability(vm, "dirty-bitmaps", true).await?;
    set_capability(vm, "events", true).await
}

async fn set_capability(vm: &mut Vm, capability: &str, state: bool) -> Result<(), Error> {
    let one = json!({ "capabilities": [{ "capability": capability, "state": state }] });
    vm.qmp.execute("migrate-set-capabilities", one).await.map(drop)
}

async fn set_rate(vm: &mut Vm, rate: u64) -> Result<(), Error> {
    let parameters = json!({ "max-bandwidth": rate });
    vm.qmp.execute("migrate-set-parameters", parameters).await.map(drop)
}

async fn migration_of(vm: &mut Vm) -> Result<Value, Error> {
    vm.qmp.execute("query-migrate", json!({})).await
}

async fn reaches_status(source: &mut Vm, name: &str, status: &str) -> Result<(), Error> {
    until(&format!("{name}'s migration {status}"), MIGRATION_TIMEOUT, async || {
        let info = migration_of(source).await?;
        Ok(if info["status"] == status { Ok(()) } else { Err(info.to_string()) })
    })
    .await
}

async fn finished(source: &mut Vm, name: &str) -> Result<Value, Error> {
    until(&format!("the end of {name}'s migration"), MIGRATION_TIMEOUT, async || {
        let info = migration_of(source).await?;
        Ok(match info["status"].as_str() {
            Some("completed" | "failed" | "cancelled") => Ok(info),
            _ => Err(info.to_string()),
        })
    })
    .await
}
