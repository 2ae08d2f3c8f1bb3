//! restore: restores a VM to another host under another name, and compares every byte with the
//! checkpoint.

use outrider_api as api;
use outrider_proto::ids::VmKey;

use super::StepFigures;
use crate::configs::HOSTS;
use crate::fabric::LabDemo;
use outrider_terminal::CommandError;
use outrider_terminal::output::{bytes, millis};

pub(super) async fn run(demo: &mut LabDemo) -> Result<StepFigures, CommandError> {
    let vm = demo.by_size(0);
    let name = demo.vms[vm].name.clone();
    let point_id = demo.vms[vm].points.last().cloned().unwrap_or_default();
    let point = demo.point(vm, &point_id).await?;
    let from = demo.lab_vm(vm).await?.host;
    let to = HOSTS.iter().rev().find(|h| **h != from).copied().unwrap_or(HOSTS[0]);
    let new_name = format!("{name} (restored)");
    let request = api::RestoreRequest {
        point_id,
        to_host: to.into(),
        name: new_name.clone(),
        power_on: true,
        ..Default::default()
    };
    let job = demo.operator.restore(request).await?;
    let jobs = demo.finish(&[job]).await?;
    let reported = &jobs[0].restored_vm;
    let VmKey { guid, .. } = reported.parse().map_err(|_| {
        CommandError::new(format!(
            "the restore does not report the VM that it created (it reports {reported:?})"
        ))
    })?;
    let restored = demo.lab.vm(&guid.to_string()).await?;
    if restored.id == demo.vms[vm].guid {
        return Err(CommandError::new(
            "the restored VM has the GUID of the original, which still exists",
        ));
    }
    if restored.host != to || restored.name != new_name {
        return Err(CommandError::new(format!(
            "asked for {new_name:?} on {to}; the lab has {:?} on {}",
            restored.name, restored.host
        )));
    }
    if restored.enabled_state != 2 {
        return Err(CommandError::new(format!(
            "{new_name:?} was to be started, but its state is {}",
            restored.enabled_state
        )));
    }
    let files: Vec<_> = restored.disks.iter().filter_map(|d| d.chain.last().cloned()).collect();
    if files.len() != demo.vms[vm].disks.len() {
        return Err(CommandError::new(format!(
            "{new_name:?} came back with {} disks, {name:?} has {}",
            files.len(),
            demo.vms[vm].disks.len()
        )));
    }
    demo.compare(vm, &point, &files).await?;
    let took = jobs[0].ended_unix_ms.saturating_sub(jobs[0].created_unix_ms);
    let size = demo.vms[vm].size();
    demo.progress.note(format!(
        "{new_name:?} runs on {to} after {}; its {} are identical to the checkpoint of {name:?}",
        millis(took),
        bytes(size)
    ));
    Ok(StepFigures::Restore {
        vm: name,
        restored_as: new_name,
        host: to.to_owned(),
        compared_bytes: size,
        duration_ms: took,
    })
}
