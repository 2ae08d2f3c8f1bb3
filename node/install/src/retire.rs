//! Removes a host from the fabric. Before the agent is removed, the coordinators have it
//! remove what Outrider left at the hypervisor. Only they know which items those are, and whether
//! another host still works on them. Without the coordinators nothing is removed.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_node::Config;
use outrider_process::causes::with_causes;
use outrider_process::config::load;
use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_process::net::network::Network;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::{RetireReply, RetireRequest, RetireStep};
use outrider_proto::shell::quote;
use outrider_proto::{error_code, status};
use tokio::time::Instant;
use tonic::Status;

use crate::InstallError;
use crate::paths::InstallPaths;

/// How long a call searches for the leading coordinator.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// Polling interval for the progress of the cleanup.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A host that is leaving the fabric.
pub(crate) struct HostRetirement {
    leader: LeaderClient,
    /// The coordinators have already forgotten this host, in an earlier attempt.
    forgotten: bool,
    /// Number of VMs whose next backup must read everything.
    pub(crate) vms_without_base: u32,
}

/// Has everything of Outrider removed from the hypervisor, and waits for that. The agent itself
/// stays unchanged.
///
/// # Errors
/// Refused: the coordinators are unreachable, or the cleanup took longer than `timeout`. The host
/// then stays in the fabric.
pub(crate) async fn clean(
    paths: &InstallPaths,
    timeout: Duration,
    progress: impl Fn(&str),
) -> Result<HostRetirement, InstallError> {
    let identity = Identity::load(&paths.identity).map_err(InstallError::IdentityUnusable)?;
    let config: Config = load(&paths.config)?;
    let network = Network::new(config.network.clone());
    let leader = LeaderClient::new(config.coordinators, Arc::new(identity))
        .over(network)
        .remembering(&paths.identity);
    let mut retirement = HostRetirement { leader, forgotten: false, vms_without_base: 0 };
    let mut reply = match retirement.call(RetireStep::Begin).await {
        Ok(reply) => reply,
        Err(failure) if has_code(&failure, &error_code::REVOKED) => {
            retirement.forgotten = true;
            return Ok(retirement);
        }
        Err(failure) if has_code(&failure, &error_code::UNKNOWN_HOST) => {
            progress("the coordinators do not know this host: Outrider left nothing on it");
            retirement.forgotten = true;
            return Ok(retirement);
        }
        Err(failure) => return Err(InstallError::CoordinatorsUnreachable(failure)),
    };
    let until = Instant::now() + timeout;
    let mut reported = Vec::new();
    while !reply.waits.is_empty() {
        if reply.waits != reported {
            reply.waits.iter().for_each(|wait| progress(wait));
            reported.clone_from(&reply.waits);
        }
        if Instant::now() >= until {
            // The host must stay in the fabric. Otherwise its VMs would silently get no more
            // backups.
            let cancel_failure = retirement.call(RetireStep::Cancel).await.err();
            return Err(InstallError::CleanupTimeout {
                timeout,
                pending: reply.waits,
                cancel_failure,
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        match retirement.call(RetireStep::Look).await {
            Ok(look) => reply = look,
            // The leader may be changing: retry.
            Err(failure) if Instant::now() < until => {
                reported = vec![failure.message().to_owned()];
                reply.waits.clone_from(&reported);
            }
            Err(failure) => return Err(InstallError::CoordinatorsUnreachable(failure)),
        }
    }
    retirement.vms_without_base = reply.voided;
    Ok(retirement)
}

impl HostRetirement {
    async fn call(&self, step: RetireStep) -> Result<RetireReply, Status> {
        self.leader
            .call(LEADER_TIMEOUT, |channel| async move {
                let request = RetireRequest { step: step.into() };
                Ok(AgentClient::new(channel).retire(request).await?.into_inner())
            })
            .await
    }

    /// Releases the host's name and revokes its certificate. The agent must have stopped.
    ///
    /// # Errors
    /// Refused, or there is no leader: retry.
    pub(crate) async fn forget(&self) -> Result<(), InstallError> {
        if self.forgotten {
            return Ok(());
        }
        match self.call(RetireStep::Forget).await {
            Ok(_) => Ok(()),
            // An earlier attempt succeeded, but its reply was lost.
            Err(failure) if has_code(&failure, &error_code::REVOKED) => Ok(()),
            Err(failure) => Err(InstallError::NotForgotten(failure)),
        }
    }
}

/// Lists what stays behind when the agent is removed without the coordinators' help.
pub(crate) async fn left_behind(config: &Path) -> Vec<String> {
    let mut left = Vec::new();
    let config = match load::<Config>(config) {
        Ok(config) => config,
        Err(e) => return vec![format!("cannot determine what is left: {}", with_causes(&e))],
    };
    let name = config.name.clone();
    match outrider_node::agent::scan_orphans(&config, &outrider_backends::BuiltIn).await {
        Ok(found) => {
            for vm in found {
                for checkpoint in vm.checkpoints.iter().filter(|c| c.ours) {
                    left.push(format!("checkpoint {:?} of VM {:?}", checkpoint.name, vm.name));
                }
                if let Some(why) = &vm.unknown {
                    left.push(format!("cannot determine what is left of VM {:?}: {why}", vm.name));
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
    left.push(format!(
        "the name {name:?} stays taken, and its certificate good, until \
         `outrider host remove {} --force`",
        quote(&name)
    ));
    left
}

fn has_code(failure: &Status, code: &error_code::ErrorCode) -> bool {
    status::detail(failure).is_some_and(|detail| detail.code == code.code)
}
