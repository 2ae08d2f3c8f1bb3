//! The steps on real VMs. Each performs one action, checks its result, and returns its figures.

use std::time::{Duration, UNIX_EPOCH};

use futures::future::LocalBoxFuture;
use outrider_api as api;
use outrider_harness::fabric::{WAIT_TIMEOUT, coordinator_name, wait_until};
use outrider_proto::ids::VmKey;
use outrider_qemulab::{Disk, Machine, Shape, image};
use serde::Serialize;

use super::{BACKGROUND_WRITE_RATE, MIB, QemuDemo};
use crate::configs::HOSTS;
use crate::steps::sum;
use outrider_terminal::CommandError;
use outrider_terminal::output::bytes;

/// What a step measured.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum QemuFigures {
    FirstBackup {
        #[serde(flatten)]
        stats: api::BackupStats,
    },
    Incremental {
        #[serde(flatten)]
        stats: api::BackupStats,
        written_bytes: u64,
    },
    Migration {
        #[serde(flatten)]
        stats: api::BackupStats,
        vm: String,
        from: String,
        to: String,
        written_bytes: u64,
        migration_ms: u64,
        downtime_ms: u64,
        resumed_ms: u64,
        attempts: usize,
    },
    LeaderKilled {
        #[serde(flatten)]
        stats: api::BackupStats,
        killed_leader: u64,
        new_leader: u64,
    },
    HostKilled {
        #[serde(flatten)]
        stats: api::BackupStats,
        host: String,
        to: String,
        reasons: String,
    },
    Restore {
        vm: String,
        restored_as: String,
        host: String,
        compared_blocks: u64,
        duration_ms: u64,
    },
    HostsClean {
        bitmaps: usize,
        open_duties: u64,
    },
}

/// A step: its name in the JSON, its title, and its function.
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) run:
        for<'a> fn(&'a mut QemuDemo) -> LocalBoxFuture<'a, Result<QemuFigures, CommandError>>,
}

/// The steps, in order.
pub(super) const STEPS: &[Step] = &[
    Step {
        name: "first-backup",
        title: "First backup of the whole group, while its guests write",
        run: |s| Box::pin(first_backup(s)),
    },
    Step {
        name: "incremental",
        title: "An incremental backup sends only what the guests wrote",
        run: |s| Box::pin(incremental(s)),
    },
    Step {
        name: "migrate-mid-backup",
        title: "A VM is live-migrated in the middle of its backup; the new host finishes it",
        run: |s| Box::pin(migrate(s)),
    },
    Step {
        name: "leader-killed",
        title: "The leading coordinator crashes during a backup",
        run: |s| Box::pin(leader_killed(s)),
    },
    Step {
        name: "host-killed",
        title: "A host dies with its VM, which is started on another host",
        run: |s| Box::pin(host_killed(s)),
    },
    Step {
        name: "restore",
        title: "A VM is restored on another host, boots, and checks its own journal",
        run: |s| Box::pin(restore(s)),
    },
    Step { name: "hosts-clean", title: "The hosts are clean", run: |s| Box::pin(clean(s)) },
];

async fn first_backup(demo: &mut QemuDemo) -> Result<QemuFigures, CommandError> {
    let jobs = demo.start_backup(None, api::BackupKind::Full).await?;
    let jobs = demo.finish(&jobs).await?;
    let total = sum(jobs.iter().map(|j| j.stats.as_ref()));
    demo.progress.note(format!(
        "{} jobs: read {}, sent {}",
        jobs.len(),
        bytes(total.read_bytes),
        bytes(total.sent_bytes)
    ));
    Ok(QemuFigures::FirstBackup { stats: total })
}

async fn incremental(demo: &mut QemuDemo) -> Result<QemuFigures, CommandError> {
    let mut written = 0;
    for (salt, name) in (10..).zip(demo.cluster.names()) {
        let guest = &mut demo.cluster.vm(&name)?.guest;
        written += guest.write(demo.seed.wrapping_add(salt), 2 * MIB).await?;
        guest.write_at(demo.seed.wrapping_add(salt), BACKGROUND_WRITE_RATE).await?;
    }
    let jobs = demo.start_backup(None, api::BackupKind::Incremental).await?;
    let jobs = demo.finish(&jobs).await?;
    for job in &jobs {
        if job.backup_kind != "incremental" {
            return Err(CommandError::new(format!(
                "the second point of {:?} must be an incremental one and is {:?}",
                job.vm_name, job.backup_kind
            )));
        }
    }
    let total = sum(jobs.iter().map(|j| j.stats.as_ref()));
    demo.progress.note(format!(
        "guests wrote {} and more; {} were reported as changed, {} sent",
        bytes(written),
        bytes(total.changed_bytes),
        bytes(total.sent_bytes)
    ));
    if total.changed_bytes * 2 > total.disk_bytes {
        return Err(CommandError::new(format!(
            "{} of {} were reported as changed",
            bytes(total.changed_bytes),
            bytes(total.disk_bytes)
        )));
    }
    Ok(QemuFigures::Incremental { stats: total, written_bytes: written })
}

async fn migrate(demo: &mut QemuDemo) -> Result<QemuFigures, CommandError> {
    let name = "web";
    let guest = &mut demo.cluster.vm(name)?.guest;
    let written = guest.write(demo.seed.wrapping_add(20), 24 * MIB).await?;
    guest.write_at(demo.seed.wrapping_add(20), BACKGROUND_WRITE_RATE).await?;
    let from = demo.cluster.vm(name)?.host.clone();
    let to = other(&from);
    let jobs = demo.start_backup(Some(name), api::BackupKind::Incremental).await?;
    demo.has_read(&jobs[0], 8 * MIB).await?;
    let moved = demo.cluster.migrate(name, to).await?;
    demo.progress.note(format!(
        "live migration {from} -> {to} in mid-backup: {} ms, the guest was paused for {} ms",
        moved.took.as_millis(),
        moved.downtime.as_millis()
    ));
    let job = demo.finish(&jobs).await?.remove(0);
    let hosts: Vec<_> = job.attempts.iter().map(|a| a.host.as_str()).collect();
    if !(hosts.contains(&from.as_str()) && job.host == to) {
        return Err(CommandError::new(format!(
            "the job was to go from {from} to {to}, but ran on {}",
            hosts.join(", ")
        )));
    }
    let resumed = job.attempts.iter().rev().find(|a| a.host == to).map_or(0, |a| a.started_unix_ms);
    let ended = moved.ended.duration_since(UNIX_EPOCH).unwrap_or_default();
    let resumed = Duration::from_millis(resumed).saturating_sub(ended);
    let stats = job.stats.unwrap_or_default();
    demo.progress.note(format!(
        "{to} had the job {} ms after the move and finished it; {} sent again",
        resumed.as_millis(),
        bytes(stats.resent_bytes)
    ));
    let after = demo.cluster.vm(name)?.guest.last_committed();
    demo.cluster.vm(name)?.guest.commits_beyond(after).await?;
    Ok(QemuFigures::Migration {
        stats,
        vm: name.to_owned(),
        from,
        to: to.to_owned(),
        written_bytes: written,
        migration_ms: moved.took.as_millis() as u64,
        downtime_ms: moved.downtime.as_millis() as u64,
        resumed_ms: resumed.as_millis() as u64,
        attempts: job.attempts.len(),
    })
}

async fn leader_killed(demo: &mut QemuDemo) -> Result<QemuFigures, CommandError> {
    let name = "database";
    let guest = &mut demo.cluster.vm(name)?.guest;
    guest.write(demo.seed.wrapping_add(30), 24 * MIB).await?;
    guest.write_at(demo.seed.wrapping_add(30), BACKGROUND_WRITE_RATE).await?;
    let jobs = demo.start_backup(Some(name), api::BackupKind::Incremental).await?;
    demo.has_read(&jobs[0], 4 * MIB).await?;
    let old = demo.operator.status().await?.leader_id;
    let pid = demo.processes.kill(&coordinator_name(old)).await?;
    demo.progress.note(format!("the leader, coordinator {old}, is killed (pid {pid})"));
    let new = wait_until("the coordinators elect another leader", WAIT_TIMEOUT, async || {
        let s = demo.operator.status().await?;
        let elected = s.leader_id != old && s.leader_id != 0 && !s.stale;
        Ok(if elected { Ok(s.leader_id) } else { Err(format!("leader {}", s.leader_id)) })
    })
    .await?;
    let job = demo.finish(&jobs).await?.remove(0);
    demo.processes.restart(&coordinator_name(old)).await?;
    demo.progress.note(format!("coordinator {new} has taken over; the backup has completed"));
    Ok(QemuFigures::LeaderKilled {
        stats: job.stats.unwrap_or_default(),
        killed_leader: old,
        new_leader: new,
    })
}

async fn host_killed(demo: &mut QemuDemo) -> Result<QemuFigures, CommandError> {
    let name = "database";
    let host = demo.cluster.vm(name)?.host.clone();
    let to =
        HOSTS.iter().find(|h| **h != host && has_no_vms(demo, h)).copied().unwrap_or(other(&host));
    let on_disk = demo.cluster.vm(name)?.guest.last_committed();
    demo.processes.kill(&format!("node-{host}")).await?;
    let mut lost = None;
    for machine in demo.cluster.kill_host(&host)? {
        if machine.name == name {
            lost = Some(machine);
        } else {
            demo.cluster.start(machine, to).await?;
        }
    }
    let lost = lost.ok_or_else(|| CommandError::new(format!("{name} was not on {host}")))?;
    let vm = demo.cluster.start(lost, to).await?;
    let verdict = vm.guest.verified().await?;
    vm.guest.write_at(demo.seed.wrapping_add(40), BACKGROUND_WRITE_RATE).await?;
    demo.progress.note(format!(
        "{host} is dead with its agent and VM; {name} was started on {to}: {} records, {} wrong blocks",
        verdict.records, verdict.bad
    ));
    if verdict.bad != 0 || verdict.committed < on_disk {
        return Err(CommandError::new(format!(
            "the guest lost writes by itself: {}",
            verdict.line
        )));
    }
    wait_until("the coordinators know where it runs", WAIT_TIMEOUT, async || {
        let vms = demo.operator.vms(name).await?;
        let now = vms.first().map(|v| v.host.clone()).unwrap_or_default();
        Ok(if now == to { Ok(()) } else { Err(format!("it is on {now:?}")) })
    })
    .await?;
    let jobs = demo.start_backup(Some(name), api::BackupKind::Incremental).await?;
    let job = demo.finish(&jobs).await?.remove(0);
    let key = demo.key(name)?;
    let points = demo.operator.points(&key).await?;
    let point = points.iter().find(|p| p.point_id == job.point_id);
    let reasons = point.map(|p| p.reasons.join("; ")).unwrap_or_default();
    demo.progress.note(format!("its next backup reports: {reasons}"));
    demo.processes.restart(&format!("node-{host}")).await?;
    Ok(QemuFigures::HostKilled {
        stats: job.stats.unwrap_or_default(),
        host,
        to: to.to_owned(),
        reasons,
    })
}

fn has_no_vms(demo: &mut QemuDemo, host: &str) -> bool {
    let names = demo.cluster.names();
    names.iter().all(|n| demo.cluster.vm(n).is_ok_and(|v| v.host != host))
}

async fn restore(demo: &mut QemuDemo) -> Result<QemuFigures, CommandError> {
    let name = "web";
    let (point_id, committed) = demo.points.get(name).cloned().unwrap_or_default();
    let from = demo.cluster.vm(name)?.host.clone();
    let to = HOSTS.iter().rev().find(|h| **h != from).copied().unwrap_or(HOSTS[0]);
    let new_name = format!("{name}-restored");
    let request = api::RestoreRequest {
        point_id,
        to_host: to.into(),
        name: new_name.clone(),
        power_on: true,
        ..Default::default()
    };
    let job = demo.operator.restore(request).await?;
    let job = demo.finish(&[job]).await?.remove(0);
    let guid = job.restored_vm.parse::<VmKey>()?.guid.0;
    let machine = Machine {
        name: new_name.clone(),
        guid,
        disks: Vec::<Disk>::new(),
        shape: Shape::Blockdev,
        agent: false,
        memory: 0,
        idle: 0,
    };
    let vm = demo.cluster.adopt(machine, to).await?;
    let states = vm.guest.ready().await?.file_systems;
    let verdict = vm.guest.verified().await?;
    demo.cluster.kill(&new_name)?;
    demo.progress.note(format!(
        "{new_name:?} booted on {to}, file systems {}: {} blocks compared with its journal, {} wrong; everything up to \
         record {} is there, {committed} were on disk when the backup began",
        states.join(" and "),
        verdict.blocks,
        verdict.bad,
        verdict.committed
    ));
    if verdict.bad != 0
        || verdict.errors != 0
        || verdict.committed < committed
        || verdict.blocks == 0
    {
        return Err(CommandError::new(format!("the restored guest lacks data: {}", verdict.line)));
    }
    let took = job.ended_unix_ms.saturating_sub(job.created_unix_ms);
    Ok(QemuFigures::Restore {
        vm: name.to_owned(),
        restored_as: new_name,
        host: to.to_owned(),
        compared_blocks: verdict.blocks,
        duration_ms: took,
    })
}

async fn clean(demo: &mut QemuDemo) -> Result<QemuFigures, CommandError> {
    let mut bitmaps = 0;
    for name in demo.cluster.names() {
        let left = demo.cluster.leftovers(&name, "").await?;
        let disks = demo.cluster.vm(&name)?.machine.disks.len();
        let good = left.iter().all(|l| l.starts_with("bitmap outrider-"));
        if !good || left.len() != disks {
            return Err(CommandError::new(format!(
                "the QEMU of {name:?} still has: {}; expected one bitmap for each of {disks} disks",
                left.join(", ")
            )));
        }
        bitmaps += left.len();
        let machine = demo.cluster.shut_down(&name).await?;
        for disk in &machine.disks {
            let scratch = disk.path.with_extension("fsck");
            if let Some(corruption) = image::check_file_system(&disk.path, disk.format, &scratch)? {
                return Err(CommandError::new(format!(
                    "a disk of {name:?} is corrupt: {corruption}"
                )));
            }
        }
        demo.cluster.start(machine, HOSTS[0]).await?;
    }
    let cleanup_tasks = demo.operator.status().await?.open_duties;
    if cleanup_tasks != 0 {
        return Err(CommandError::new(format!("{cleanup_tasks} cleanup tasks are open")));
    }
    demo.progress.note(format!(
        "no export, no job, no node of Outrider in any QEMU; {bitmaps} dirty bitmaps, one for each disk; e2fsck finds every disk \
         intact; no cleanup task open"
    ));
    Ok(QemuFigures::HostsClean { bitmaps, open_duties: cleanup_tasks.into() })
}

fn other(host: &str) -> &'static str {
    HOSTS.iter().rev().find(|h| **h != host).copied().unwrap_or(HOSTS[0])
}
