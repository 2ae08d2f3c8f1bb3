//! Removes a host from the fabric (O9). Before the agent is removed, the coordinators have it
//! remove what Outrider left at the hypervisor. Only they know which items those are, and whether
//! another host still works on them. Without the coordinators nothing is removed.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_node::Config;
use outrider_process::config::load;
use outrider_process::identity::Identity;
use outrider_process::leader::LeaderClient;
use outrider_process::network::Network;
use outrider_process::shell::quote;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::{RetireReply, RetireRequest, RetireStep};
use outrider_proto::{error_code, status};
use tokio::time::Instant;
use tonic::Status;

use super::places::Places;
use crate::report::Failure;

/// How long a call searches for the leading coordinator.
const PATIENCE: Duration = Duration::from_secs(15);
/// Polling interval for the progress of the cleanup.
const LOOK: Duration = Duration::from_secs(1);

/// A host that is leaving the fabric.
pub(super) struct Farewell {
    leader: LeaderClient,
    /// The coordinators have already forgotten this host, in an earlier attempt.
    gone: bool,
    /// Number of VMs whose next backup must read everything.
    pub(super) voided: u32,
}

/// Has everything of Outrider removed from the hypervisor, and waits for that. The agent itself
/// stays unchanged.
///
/// # Errors
/// Refused: the coordinators are unreachable, or the cleanup took longer than `patience`. The host
/// then stays in the fabric.
pub(super) async fn clean(
    places: &Places,
    patience: Duration,
    say: impl Fn(&str),
) -> Result<Farewell, Failure> {
    let identity = Identity::load(&places.identity).map_err(|e| {
        Failure::from(e).during("the coordinators cannot be asked what is to be removed")
    })?;
    let config: Config = load(&places.config)?;
    let network = Network::new(config.network.clone());
    let leader = LeaderClient::new(config.coordinators, Arc::new(identity)).over(network);
    let mut farewell = Farewell { leader, gone: false, voided: 0 };
    let mut reply = match farewell.ask(RetireStep::Begin).await {
        Ok(reply) => reply,
        Err(failure) if is(&failure, &error_code::REVOKED) => {
            farewell.gone = true;
            return Ok(farewell);
        }
        Err(failure) if is(&failure, &error_code::UNKNOWN_HOST) => {
            say("the coordinators do not know this host: Outrider left nothing on it");
            farewell.gone = true;
            return Ok(farewell);
        }
        Err(failure) => return Err(unreachable(&failure)),
    };
    let until = Instant::now() + patience;
    let mut reported = Vec::new();
    while !reply.waits.is_empty() {
        if reply.waits != reported {
            reply.waits.iter().for_each(|wait| say(wait));
            reported.clone_from(&reply.waits);
        }
        if Instant::now() >= until {
            // The host must stay in the fabric. Otherwise its VMs would silently get no more
            // backups.
            let kept = farewell.ask(RetireStep::Cancel).await;
            let mut failure = Failure::refused(format!(
                "this host is not clean after {}; the agent was left as it is",
                humantime::format_duration(patience)
            ))
            .because(reply.waits.join("; "))
            .hint("See to what is named, or give more time with --wait. --force removes the agent and leaves the rest behind.");
            if let Err(e) = kept {
                failure = failure.during(format!(
                    "and the coordinators still hold it for leaving ({}); `outrider host retire --cancel` keeps it",
                    e.message()
                ));
            }
            return Err(failure);
        }
        tokio::time::sleep(LOOK).await;
        match farewell.ask(RetireStep::Look).await {
            Ok(look) => reply = look,
            // The leader may be changing: retry.
            Err(failure) if Instant::now() < until => {
                reported = vec![failure.message().to_owned()];
                reply.waits.clone_from(&reported);
            }
            Err(failure) => return Err(unreachable(&failure)),
        }
    }
    farewell.voided = reply.voided;
    Ok(farewell)
}

impl Farewell {
    async fn ask(&self, step: RetireStep) -> Result<RetireReply, Status> {
        self.leader
            .call(PATIENCE, |channel| async move {
                let request = RetireRequest { step: step.into() };
                Ok(AgentClient::new(channel).retire(request).await?.into_inner())
            })
            .await
    }

    /// Releases the host's name and revokes its certificate. The agent must have stopped.
    ///
    /// # Errors
    /// Refused, or there is no leader: retry.
    pub(super) async fn forget(&self) -> Result<(), Failure> {
        if self.gone {
            return Ok(());
        }
        match self.ask(RetireStep::Forget).await {
            Ok(_) => Ok(()),
            // An earlier attempt succeeded, but its reply was lost.
            Err(failure) if is(&failure, &error_code::REVOKED) => Ok(()),
            Err(failure) => Err(Failure::from(failure)
                .during("the host is clean, and the coordinators did not forget it")
                .hint("Run the same command again, or `outrider host forget` as an operator.")),
        }
    }
}

/// Lists what stays behind when the agent is removed without the coordinators' help.
pub(super) async fn left_behind(config: &Path) -> Vec<String> {
    let mut left = Vec::new();
    let config = match load::<Config>(config) {
        Ok(config) => config,
        Err(e) => return vec![format!("cannot determine what is left: {}", Failure::from(e))],
    };
    let name = config.name.clone();
    match outrider_node::agent::look(&config, &outrider_backends::BuiltIn).await {
        Ok(found) => {
            for vm in found {
                for checkpoint in vm.checkpoints.iter().filter(|c| c.ours) {
                    left.push(format!("checkpoint {:?} of VM {:?}", checkpoint.name, vm.name));
                }
                let points = vm.points.iter().filter(|p| p.ours != Some(false)).count();
                if points > 0 {
                    left.push(format!(
                        "{points} reference point(s) of VM {:?}; only the coordinators know which are Outrider's",
                        vm.name
                    ));
                }
            }
        }
        Err(e) => left.push(format!("cannot determine what is left in the hypervisor: {e}")),
    }
    left.push(format!("the name {name:?} stays taken, and its certificate good, until `outrider host forget {} --force`", quote(&name)));
    left
}

fn unreachable(failure: &Status) -> Failure {
    Failure::refused("the coordinators cannot be asked, so nothing was removed: only they know which reference points are Outrider's")
        .because(failure.message())
        .hint(
            "Start the coordinators, or look at the network between. --force removes the agent and leaves Outrider's checkpoints in the \
             hypervisor behind.",
        )
}

fn is(failure: &Status, code: &error_code::ErrorCode) -> bool {
    status::detail(failure).is_some_and(|detail| detail.code == code.code)
}
