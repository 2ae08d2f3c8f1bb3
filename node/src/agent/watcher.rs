//! Reports what the hypervisor shows: a full inventory, then differences. Sends a full inventory
//! again after events were lost or the hypervisor was unreachable.

use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::{Hypervisor, HypervisorError, InventoryEvent, ReplicaRole};
use outrider_process::runtime::backoff::Backoff;
use outrider_process::telemetry::observability::Readiness;
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::agent_up::What;
use tokio::sync::{mpsc, watch};

use super::Agent;
use super::messages::MessageEncoder;

const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Sends messages for one stream to the leader until its receiver is gone. An agent that is
/// connected but cannot reach its hypervisor is not ready.
pub(super) async fn report(
    agent: &Arc<Agent>,
    up: mpsc::Sender<What>,
    readiness: &watch::Sender<Readiness>,
) {
    let wire = MessageEncoder { realm: agent.config.realm.clone() };
    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF, Backoff::any_seed());
    loop {
        match watch_once(agent, &wire, &up, readiness).await {
            Ok(()) if up.is_closed() => return,
            Ok(()) => backoff.reset(),
            Err(e) => {
                tracing::warn!(error = %e, "cannot subscribe to the hypervisor's events; will retry");
                let why = format!("the hypervisor cannot be watched: {e}");
                readiness.send_replace(Readiness::NotReady(why));
                if up.send(What::InventoryError(e.to_string())).await.is_err() {
                    return;
                }
            }
        }
        tokio::select! {
            () = up.closed() => return,
            () = tokio::time::sleep(backoff.next_wait()) => {}
        }
    }
}

async fn watch_once(
    agent: &Agent,
    wire: &MessageEncoder,
    up: &mpsc::Sender<What>,
    readiness: &watch::Sender<Readiness>,
) -> Result<(), HypervisorError> {
    // Subscribe before taking the inventory, so that no change is missed in between.
    let mut changes = agent.source.watch().await?;
    let mut realized = Vec::new();
    if !send_inventory(agent, wire, up, &mut realized).await? {
        return Ok(());
    }
    readiness.send_replace(Readiness::Ready);
    loop {
        agent.metrics.vms.set(i64::try_from(realized.len()).unwrap_or(i64::MAX));
        let change = tokio::select! {
            () = up.closed() => return Ok(()),
            change = changes.recv() => change,
        };
        let Some(change) = change else { return Ok(()) };
        let going_on = match wire.change(&change) {
            Some(message) => up.send(What::Change(message)).await.is_ok(),
            None => send_inventory(agent, wire, up, &mut realized).await?,
        };
        match change {
            InventoryEvent::VmChanged(vm)
                if vm.realized && !realized.contains(&(vm.guid, vm.replica)) =>
            {
                realized.push((vm.guid, vm.replica));
            }
            InventoryEvent::VmRemoved(vm, role) => {
                realized.retain(|known| *known != (vm, role));
                tracing::info!(%vm, "a VM left this host");
            }
            _ => {}
        }
        if !going_on {
            return Ok(());
        }
    }
}

/// Excludes networks that the cluster reserves for itself.
pub(super) async fn exclude_cluster_networks(agent: &Agent) {
    let Some(cluster) = agent.source.feature(Hypervisor::cluster) else { return };
    match cluster.cluster_only_networks().await {
        Ok(networks) => agent.network.keep_off(networks),
        // The excluded networks stay as they were; the next inventory tries again.
        Err(e) => tracing::warn!(error = %e, "cannot list the cluster's networks"),
    }
}

async fn send_inventory(
    agent: &Agent,
    wire: &MessageEncoder,
    up: &mpsc::Sender<What>,
    realized: &mut Vec<(VmGuid, ReplicaRole)>,
) -> Result<bool, HypervisorError> {
    let inventory = agent.source.inventory().await?;
    exclude_cluster_networks(agent).await;
    *realized =
        inventory.vms.iter().filter(|vm| vm.realized).map(|vm| (vm.guid, vm.replica)).collect();
    if let Some(node) = &inventory.node
        && up.send(What::ClusterNode(node.to_string())).await.is_err()
    {
        return Ok(false);
    }
    Ok(up.send(What::Inventory(wire.inventory(&inventory))).await.is_ok())
}
