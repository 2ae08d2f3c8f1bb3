//! hosts-clean: checks in the lab that Outrider has left nothing except one bound reference point
//! per VM.

use super::StepFigures;
use crate::fabric::LabDemo;
use outrider_harness::fabric::{WAIT_TIMEOUT, wait_until};
use outrider_terminal::CommandError;

pub(super) async fn run(demo: &mut LabDemo) -> Result<StepFigures, CommandError> {
    // Merges continue in the background. This step waits only until they end.
    wait_until("every host is clean", WAIT_TIMEOUT, async || {
        let problems = problems(demo).await?;
        Ok(if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) })
    })
    .await?;
    let status = demo.operator.status().await?;
    demo.progress.note(format!(
        "Outrider has left no checkpoint or differencing disk; each VM ({} in all) keeps one \
         reference point for its next incremental backup",
        demo.vms.len()
    ));
    let vms = demo.vms.len();
    Ok(StepFigures::HostsClean {
        vms,
        reference_points: vms,
        open_duties: status.open_duties.into(),
    })
}

async fn problems(demo: &LabDemo) -> Result<Vec<String>, CommandError> {
    let mut found = Vec::new();
    let lab = demo.lab.state().await?;
    let known = demo.operator.vms("").await?;
    for state in &lab.vms {
        let ours = demo.vms.iter().find(|v| v.guid == state.id);
        let name = &state.name;
        let checkpoints = state.recovery_checkpoints().count();
        if checkpoints != 0 {
            found.push(format!("{name:?} has {checkpoints} recovery checkpoints"));
        }
        if state.merges != 0 {
            found.push(format!("{name:?} has {} merges pending", state.merges));
        }
        let wanted = usize::from(ours.is_some());
        if state.reference_points.len() != wanted {
            found.push(format!(
                "{name:?} has {} reference points, not {wanted}",
                state.reference_points.len()
            ));
        }
        let Some(vm) = ours else { continue };
        let chains: Vec<_> = state.disks.iter().map(|d| d.chain.len()).collect();
        if chains != vm.chains {
            found.push(format!(
                "the chains of {name:?} have {chains:?} files, {:?} at the start",
                vm.chains
            ));
        }
        let bound = known
            .iter()
            .find(|listed| listed.key().is_some_and(|key| key.guid.0 == vm.guid))
            .map(|k| k.bound_reference_point.to_lowercase())
            .unwrap_or_default();
        let exists = state.reference_points.iter().any(|r| bound.contains(&r.id.to_string()));
        if !exists {
            found.push(format!(
                "{name:?} is bound to reference point {bound:?}, which its host does not have"
            ));
        }
    }
    let cleanup_tasks = demo.operator.status().await?.open_duties;
    if cleanup_tasks != 0 {
        found.push(format!("{cleanup_tasks} cleanup tasks are open"));
    }
    Ok(found)
}
