//! leader-killed: kills the leading coordinator; the others and the running job continue.

use outrider_api as api;
use outrider_harness::fabric::{WAIT_TIMEOUT, coordinator_name, wait_until};

use super::StepFigures;
use crate::fabric::LabDemo;
use outrider_terminal::CommandError;
use outrider_terminal::output::bytes;

const WRITTEN_BYTES: u64 = 48 << 20;

pub(super) async fn run(demo: &mut LabDemo) -> Result<StepFigures, CommandError> {
    let vm = demo.by_size(1);
    let name = demo.vms[vm].name.clone();
    let written = demo.guest_writes(vm, WRITTEN_BYTES, true, 200).await?;
    let gate = demo.gate(vm, written / 2).await?;
    let jobs = demo.start_backup(Some(vm), api::BackupKind::Incremental).await?;
    demo.held(gate, &jobs).await?;

    let old = demo.operator.status().await?.leader_id;
    let pid = demo.processes.kill(&coordinator_name(old)).await?;
    demo.progress.note(format!(
        "the backup of {name} is paused; the leader, coordinator {old}, is killed (pid {pid})"
    ));
    let new = wait_until("the coordinators elect another leader", WAIT_TIMEOUT, async || {
        let s = demo.operator.status().await?;
        Ok(if s.leader_id != old && s.leader_id != 0 && !s.stale {
            Ok(s.leader_id)
        } else {
            Err(format!("leader {} in term {}", s.leader_id, s.term))
        })
    })
    .await;
    demo.lab.release_gate(gate).await?;
    let new = new?;
    demo.progress.note(format!("coordinator {new} has taken over"));
    let jobs = demo.finish(&jobs).await?;
    let compared = demo.verify(vm, &jobs[0].point_id).await?;
    demo.progress.note(format!(
        "the backup has completed, and is identical to the checkpoint ({} compared)",
        bytes(compared)
    ));

    demo.processes.restart(&coordinator_name(old)).await?;
    wait_until("the killed coordinator follows again", WAIT_TIMEOUT, async || {
        let s = demo.operator.status().await?;
        let role =
            s.members.iter().find(|m| m.id == old).map(|m| m.role.clone()).unwrap_or_default();
        Ok(if matches!(role.as_str(), "follower" | "leader") {
            Ok(())
        } else {
            Err(format!("it is {role:?}"))
        })
    })
    .await?;
    demo.progress.note(format!("coordinator {old} was started again and has rejoined"));
    Ok(StepFigures::LeaderKilled {
        stats: jobs[0].stats.unwrap_or_default(),
        vm: name,
        killed_leader: old,
        new_leader: new,
        attempts: jobs[0].attempts.len(),
        compared_bytes: compared,
    })
}
