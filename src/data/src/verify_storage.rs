//! `outrider storage verify`

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use outrider_api as api;
use outrider_client::Operator;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use uuid::Uuid;

use crate::connect::Connection;
use crate::wait::AwaitedWork;
use crate::warnings::damage_label;
use crate::which::newest_point;

/// Polling interval while the verification runs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub struct Verify {
    /// Read only what this recovery point needs
    #[arg(long, value_name = "ID")]
    point: Option<String>,
    /// Read only what the newest recovery point of this VM needs (name or id)
    #[arg(long, conflicts_with = "point")]
    vm: Option<String>,
    /// Only what this storage node keeps
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(args: Verify, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    let point = match &args.vm {
        Some(vm) => newest_point(&operator, vm).await?,
        None => args.point.unwrap_or_default(),
    };
    let node = args.node.unwrap_or_default();
    let reply = read_all(&operator, point, node, json).await?;
    let all_read = !reply.nodes.is_empty() && reply.nodes.iter().all(|node| node.state == "done");
    let whole = all_read && reply.damaged_points.is_empty();
    if json {
        output::result(whole, &reply);
    } else {
        show(&reply, all_read);
    }
    Ok(if whole { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Lets storage nodes read a point, and waits for them. Empty texts stand for all points and nodes.
pub(crate) async fn read_all(
    operator: &Operator,
    point_id: String,
    node: String,
    json: bool,
) -> Result<api::StorageVerification, CommandError> {
    let request = api::VerifyStorageRequest { id: Uuid::new_v4().to_string(), point_id, node };
    let shows = !json && std::io::stderr().is_terminal();
    let work = AwaitedWork::new(operator, "the verification", "outrider job list");
    let ask = || operator.call(api::storage_calls::verify(), &request);

    let mut reported = String::new();
    let reply = loop {
        let reply = work.poll(ask).await?.verification;
        if reply.nodes.iter().all(is_over) {
            break reply;
        }
        let now = reply.nodes.iter().map(progress).collect::<Vec<_>>().join("  ");
        if shows && now != reported {
            output::status_line(&now);
            reported = now;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if shows && !reported.is_empty() {
        eprintln!();
    }
    Ok(reply)
}

fn is_over(node: &api::NodeVerification) -> bool {
    matches!(node.state.as_str(), "done" | "offline" | "cut off")
}

fn progress(node: &api::NodeVerification) -> String {
    let share = match node.total_bytes {
        0 => bytes(node.bytes),
        total => format!("{}%", node.bytes.min(total) * 100 / total),
    };
    format!("{}: {} {share}", node.node, node.state)
}

fn show(reply: &api::StorageVerification, all_read: bool) {
    let rows = reply.nodes.iter().map(|node| {
        [
            node.node.clone(),
            node.state.clone(),
            node.records.to_string(),
            bytes(node.bytes),
            node.damaged_records.to_string(),
            node.lost_records.to_string(),
        ]
    });
    let headers = ["storage", "state", "records", "read", "damaged", "lost"];
    output::right(output::table(headers, rows.collect()), &[2, 3, 4, 5]).print();
    for point in &reply.damaged_points {
        let of_vm = match point.vm_name.as_str() {
            "" => String::new(),
            name => format!(" of VM {name:?}"),
        };
        println!(
            "\nrecovery point {}{of_vm} is {}: {}",
            point.point_id,
            damage_label(point),
            point.damage
        );
        println!("    {}", point.remedy);
    }
    let healed: u64 = reply.nodes.iter().map(|node| node.damaged_records).sum();
    let end = match (all_read, reply.damaged_points.is_empty()) {
        (false, _) if reply.nodes.iter().any(|node| node.state == "cut off") => {
            "a storage node could not read pages from the others: start them all, check the \
             network between them, and verify again"
        }
        (false, _) => "not all storage nodes took part: start them, and verify again",
        (true, true) if reply.nodes.iter().any(|node| node.lost_records > 0) => {
            "the listed recovery points are intact, but other records are lost or cannot be read: \
             check the disks; `outrider storage gc run` names any unlisted point that needs them"
        }
        (true, true) if healed > 0 => {
            "all data is intact again: damaged replicas were repaired from good ones"
        }
        (true, true) => "all data is intact",
        (true, false) => return,
    };
    println!("\n{end}");
}
