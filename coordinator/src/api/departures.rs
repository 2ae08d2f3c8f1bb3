//! Draining and removing hosts, for operators and for the hosts themselves.

use outrider_control::orphans::{OrphanOwner, RecordedArtifacts, orphans};
use outrider_state::{Change, Outcome};
use tonic::Status;

use crate::leader::Leader;

/// Removes a host from the fabric. It must be clean, unless the operator forces the removal.
pub(super) async fn forget(
    leader: &Leader,
    host: &str,
    by: String,
    force: bool,
) -> Result<(), Status> {
    let change = Change::ForgetHost { host: host.to_owned(), by: by.clone(), force };
    match leader.propose(change).await {
        Ok(Outcome::Refused(refusal)) => Err(super::refused(&refusal)),
        Ok(_) => {
            tracing::info!(host, by, force, "a host was removed from the fabric");
            leader.forget_host(host).await;
            leader.await_durability().await;
            Ok(())
        }
        Err(error) => Err(super::proposal(leader, error)),
    }
}

/// Finds Outrider's orphans on a host that no recorded cleanup task accounts for, and describes
/// them to the operator. This changes nothing: the leader acts on what was seen (`schedule`).
pub(super) async fn describe_orphans(leader: &Leader, host: &str) -> Vec<String> {
    let found = match leader.survey(host).await {
        Ok(found) => found,
        Err(error) => return vec![format!("host {host} cannot be looked at: {error}")],
    };
    let waits = found.into_iter().filter_map(|vm| {
        let known = leader.member().replica().read(|state| RecordedArtifacts::of(state, &vm.vm));
        let (unexplained, _) = orphans(&vm, &known);
        let first = unexplained.into_iter().find(|orphan| orphan.owner == OrphanOwner::Outrider);
        let Some(first) = first else { return vm.gap() };
        Some(format!(
            "VM {:?}: {} {:?} of Outrider is there, and is being removed",
            vm.name,
            first.what.as_str(),
            first.id
        ))
    });
    waits.collect()
}
