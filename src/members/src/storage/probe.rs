//! `outrider storage probe`

use std::process::ExitCode;

use futures::future::join_all;
use outrider_api as api;
use outrider_process::net::network::Network;
use outrider_proto::ids::{FabricId, NodeIncarnation};
use outrider_proto::layout::StorageNode;
use outrider_storage_client::ClientRole;
use outrider_storage_client::quic::probe::{Prober, describe};
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use crate::connect::Connection;

#[derive(Serialize)]
struct ProbeOutput {
    paths: Vec<ProbedPath>,
}

#[derive(Serialize)]
struct ProbedPath {
    node: String,
    address: String,
    reached: bool,
    rtt_us: Option<u64>,
    packet_bytes: Option<u16>,
    detail: String,
}

pub(super) async fn run(connection: &Connection, json: bool) -> CommandResult {
    let operator = connection.open()?;
    let status = operator.status().await?;
    let fabric: FabricId = status.fabric.parse().map_err(|_| {
        CommandError::new("the coordinators name no fabric").because(status.fabric.clone())
    })?;
    let nodes: Vec<StorageNode> = status.storage.into_iter().map(endpoint).collect();
    let network = Network::default();
    let prober = Prober::new(operator.identity(), fabric, ClientRole::Operator, network)
        .map_err(|e| CommandError::new(e.to_string()))?;
    let tries = nodes.iter().flat_map(|node| node.addresses.iter().map(move |at| (node, at)));
    let tries = tries.map(|(node, at)| {
        let prober = &prober;
        async move { (node, at, prober.try_path(node, at).await) }
    });
    let tried = join_all(tries).await;
    if tried.is_empty() {
        return Err(CommandError::new("no storage node has joined yet")
            .hint("Start them; `outrider status` shows them."));
    }
    let failed = tried.iter().filter(|(_, _, path)| path.is_err()).count();
    if json {
        let list: Vec<_> = tried
            .iter()
            .map(|(node, at, path)| {
                let found = path.as_ref().ok();
                ProbedPath {
                    node: node.name.clone(),
                    address: at.to_string(),
                    reached: found.is_some(),
                    rtt_us: found.map(|p| u64::try_from(p.rtt.as_micros()).unwrap_or(u64::MAX)),
                    packet_bytes: found.map(|p| p.packet),
                    detail: describe(path),
                }
            })
            .collect();
        output::result(failed == 0, &ProbeOutput { paths: list });
    } else {
        let rows = tried.iter().map(|(node, at, path)| {
            let rtt = path
                .as_ref()
                .map_or_else(|_| "-".into(), |p| format!("{:.1} ms", p.rtt.as_secs_f64() * 1000.0));
            let packet = path.as_ref().map_or_else(|_| "-".into(), |p| p.packet.to_string());
            [node.name.clone(), (*at).clone(), rtt, packet, describe(path)]
        });
        let headers = ["storage", "address", "round trip", "packet", "found"];
        output::right(output::table(headers, rows.collect()), &[2, 3]).print();
    }
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// A probe uses only the name and the addresses of a node.
fn endpoint(status: api::StorageNodeStatus) -> StorageNode {
    StorageNode {
        name: status.name,
        addresses: status.addresses,
        zone: status.zone,
        capacity_bytes: 0,
        receipt_key: Vec::new(),
        incarnation: NodeIncarnation(status.incarnation),
        online: status.online,
    }
}
