//! `outrider storage gc`

use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use outrider_proto::rpc;
use serde_json::json;

use crate::cli::Done;
use crate::cli::connect::Connection;
use crate::output::{self, bytes};
use crate::report::Failure;

/// Polling interval while a collection runs.
const LOOK: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub(crate) enum Gc {
    /// What can be given back, what waits, and how far the storage nodes are
    Status(Connection),
    /// Collect the space of removed recovery points now instead of at the next interval
    Run {
        /// Return when it has ended
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Go on with a collection that would remove an unusual share of the data
    Confirm(Connection),
}

pub(crate) async fn run(command: Gc, json: bool) -> Done {
    let (connection, run, confirm, wait) = match &command {
        Gc::Status(connection) => (connection, false, false, false),
        Gc::Run { wait, connection } => (connection, true, false, *wait),
        Gc::Confirm(connection) => (connection, false, true, false),
    };
    let operator = connection.open()?;
    let ask =
        |run, confirm| operator.collection(rpc::CollectionRequest { run, confirm, groups: false });
    let before = ask(false, false).await?;
    if confirm && before.state != "needs confirmation" {
        return Err(Failure::refused("no collection waits for a confirmation")
            .hint("See `outrider storage gc status`."));
    }
    let mut now = ask(run, confirm).await?;
    while wait && now.last_unix_ms == before.last_unix_ms {
        if ["blocked", "needs confirmation"].contains(&now.state.as_str()) {
            show(&now, json);
            return Ok(ExitCode::FAILURE);
        }
        tokio::time::sleep(LOOK).await;
        now = ask(false, false).await?;
    }
    show(&now, json);
    Ok(ExitCode::SUCCESS)
}

fn show(now: &rpc::CollectionReply, json: bool) {
    if json {
        let nodes: Vec<_> = now
            .nodes
            .iter()
            .map(|n| {
                json!({
                    "node": n.node, "phase": n.phase, "stored_bytes": n.stored_bytes,
                    "reclaimable_bytes": n.reclaimable_bytes, "freed_bytes": n.freed_bytes,
                    "locked_bytes": n.locked_bytes, "waiting_bytes": n.waiting_bytes,
                    "done": n.done, "total": n.total, "left_ms": n.left_ms, "problem": n.problem,
                })
            })
            .collect();
        output::json(&json!({
            "ok": true, "state": now.state, "reason": now.reason, "next": now.next,
            "waits_for": now.waits_for, "last_unix_ms": now.last_unix_ms, "freed_bytes": now.freed_bytes,
            "next_unix_ms": now.next_unix_ms, "deleted_points": now.deleted_points,
            "locked_points": now.locked_points, "nodes": nodes,
        }));
        return;
    }
    println!("state       {}", now.state);
    if !now.reason.is_empty() {
        println!("because     {}", now.reason);
    }
    if !now.next.is_empty() {
        println!("next        {}", now.next);
    }
    for job in &now.waits_for {
        println!("waits for   backup {job}");
    }
    println!("last        {}, {} freed", output::time(now.last_unix_ms), bytes(now.freed_bytes));
    if now.next_unix_ms > 0 {
        println!("next run    {}", output::time(now.next_unix_ms));
    }
    println!("points      {} deleted, {} locked", now.deleted_points, now.locked_points);
    let rows = now.nodes.iter().map(|n| {
        let progress = match n.total {
            0 => "-".to_owned(),
            total if n.left_ms >= 1000 => {
                format!("{}%, {} left", n.done.min(total) * 100 / total, output::millis(n.left_ms))
            }
            total => format!("{}%", n.done.min(total) * 100 / total),
        };
        [
            n.node.clone(),
            n.phase.clone(),
            progress,
            bytes(n.stored_bytes),
            bytes(n.reclaimable_bytes),
            bytes(n.freed_bytes),
            bytes(n.waiting_bytes),
            bytes(n.locked_bytes),
            output::or_dash(&n.problem),
        ]
    });
    let headers = [
        "storage",
        "phase",
        "done",
        "stored",
        "reclaimable",
        "freed",
        "waiting",
        "locked",
        "problem",
    ];
    println!("{}", output::right(output::table(headers, rows.collect()), &[2, 3, 4, 5, 6, 7]));
}
