//! Checks the paths from this host to the storage nodes: whether UDP works, and the largest
//! packet size.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use outrider_process::doctor::{Finding, Verdict};
use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_process::net::network::Network;
use outrider_proto::layout::Layout;
use outrider_proto::rpc::StoragePlacesRequest;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_storage_client::ClientRole;
use outrider_storage_client::quic::probe::{Prober, describe};

use crate::config::Config;

const AREA: &str = "storage";
/// How long to look for a leading coordinator.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Tries all addresses of all storage nodes concurrently.
pub(super) async fn storage(
    config: &Config,
    coordinators: Vec<String>,
    identity: Arc<Identity>,
) -> Vec<Finding> {
    let unknown = |verdict, why: String| vec![Finding::new(AREA, "paths", verdict, why)];
    let network = Network::new(config.network.clone());
    let leader = LeaderClient::new(coordinators, identity.clone()).over(network.clone());
    let asked = leader.call(LEADER_TIMEOUT, |channel| async move {
        Ok(AgentClient::new(channel).storage_places(StoragePlacesRequest {}).await?.into_inner())
    });
    let layout = match asked.await {
        Ok(layout) => layout,
        Err(e) => {
            let why = format!(
                "not checked: the coordinators did not report their addresses: {}",
                e.message()
            );
            return unknown(Verdict::Differs, why);
        }
    };
    let layout = match Layout::try_from(&layout) {
        Ok(layout) if layout.nodes.is_empty() => {
            return unknown(Verdict::Stops, "no storage node has joined yet: start them".into());
        }
        Ok(layout) => layout,
        Err(e) => return unknown(Verdict::Differs, e.to_string()),
    };
    let fabric = match config.fabric.parse() {
        Ok(fabric) => fabric,
        Err(_) => {
            return unknown(Verdict::Stops, "`fabric` in the configuration is not a UUID".into());
        }
    };
    let prober = match Prober::new(&identity, fabric, ClientRole::Agent, network) {
        Ok(prober) => prober,
        Err(e) => return unknown(Verdict::Stops, e.to_string()),
    };
    let prober = &prober;
    let tries = layout.nodes.iter().map(|node| async move {
        let of =
            node.addresses.iter().map(|at| async move { (at, prober.try_path(node, at).await) });
        (node, join_all(of).await)
    });
    let mut findings = Vec::new();
    for (node, tried) in join_all(tries).await {
        // One working path is enough for backups.
        let reached = tried.iter().any(|(_, path)| path.is_ok());
        for (address, path) in tried {
            let verdict = match &path {
                Ok(path) if path.is_narrow() => Verdict::Differs,
                Ok(_) => Verdict::Good,
                Err(_) if reached => Verdict::Differs,
                Err(_) => Verdict::Stops,
            };
            findings.push(Finding::new(
                AREA,
                format!("{} {address}", node.name),
                verdict,
                describe(&path),
            ));
        }
        if node.addresses.is_empty() {
            findings.push(Finding::new(
                AREA,
                node.name.clone(),
                Verdict::Stops,
                "it advertises no address",
            ));
        }
    }
    findings
}
