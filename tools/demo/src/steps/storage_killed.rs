//! storage-killed: kills a storage node during a job. The data is safe on the other nodes, and the
//! node catches up.

use outrider_api as api;
use outrider_harness::fabric::{WAIT_TIMEOUT, storage_name, wait_until};

use super::StepFigures;
use crate::configs::STORAGE;
use crate::fabric::LabDemo;
use outrider_terminal::CommandError;

const WRITTEN_BYTES: u64 = 48 << 20;

pub(super) async fn run(demo: &mut LabDemo) -> Result<StepFigures, CommandError> {
    let vm = demo.by_size(2);
    let name = demo.vms[vm].name.clone();
    let written = demo.guest_writes(vm, WRITTEN_BYTES, true, 300).await?;
    let gate = demo.gate(vm, written / 2).await?;
    let jobs = demo.start_backup(Some(vm), api::BackupKind::Incremental).await?;
    demo.held(gate, &jobs).await?;

    let node = STORAGE[1];
    let before = incarnation(demo, node).await?;
    let pid = demo.processes.kill(&storage_name(node)).await?;
    demo.progress.note(format!("the backup of {name} is paused; {node} is killed (pid {pid})"));
    demo.lab.release_gate(gate).await?;
    let jobs = demo.finish(&jobs).await?;
    demo.progress.note("the backup has completed on the two remaining storage nodes");
    let compared = demo.verify(vm, &jobs[0].point_id).await?;
    demo.progress.note("the recovery point was read back, and is identical to the checkpoint");

    demo.processes.restart(&storage_name(node)).await?;
    wait_until("the storage node has caught up", WAIT_TIMEOUT, async || {
        let s = demo.operator.status().await?;
        let Some(now) = s.storage.iter().find(|listed| listed.name == node) else {
            return Ok(Err("it is not listed".into()));
        };
        let online = now.online && now.incarnation > before;
        Ok(
            if online
                && now.catching_up_ids == 0
                && now.state == "serving"
                && now.damaged_records == 0
            {
                Ok(())
            } else {
                Err(format!("online {online}, {:?}, {} ids behind", now.state, now.catching_up_ids))
            },
        )
    })
    .await?;
    demo.progress.note(format!("{node} was started again and has caught up"));
    Ok(StepFigures::StorageKilled {
        stats: jobs[0].stats.unwrap_or_default(),
        vm: name,
        killed: node.to_owned(),
        attempts: jobs[0].attempts.len(),
        compared_bytes: compared,
    })
}

async fn incarnation(demo: &LabDemo, node: &str) -> Result<u64, CommandError> {
    let status = demo.operator.status().await?;
    let nodes = status.storage.into_iter();
    Ok(nodes.filter(|n| n.name == node).map(|n| n.incarnation).max().unwrap_or(0))
}
