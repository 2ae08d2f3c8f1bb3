//! `outrider storage gc`

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Subcommand;
use outrider_api::storage::GarbageCollection;
use outrider_proto::rpc;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};

use crate::connect::Connection;
use crate::wait::{AwaitedWork, WaitArgs};

/// A new leader is blocked until the storage nodes have connected, which takes less than this.
const MAX_BLOCKED_TIME: Duration = Duration::from_secs(15);
/// A request lasts only as long as its leader, so it is repeated if no run has started after this time.
const MAX_IDLE_TIME: Duration = Duration::from_secs(10);

/// Polling interval during a GC run.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub(crate) enum Gc {
    /// Show reclaimable space, what garbage collection waits for, and its progress
    Status(Connection),
    /// Start garbage collection now instead of at the next interval
    Run {
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        connection: Connection,
    },
    /// Confirm a garbage collection that would remove an unusual share of the data
    Confirm(Connection),
}

pub(crate) async fn run(command: Gc, json: bool) -> CommandResult {
    let (connection, run, confirm, wait) = match &command {
        Gc::Status(connection) => (connection, false, false, WaitArgs::default()),
        Gc::Run { wait, connection } => (connection, true, false, *wait),
        Gc::Confirm(connection) => (connection, false, true, WaitArgs::default()),
    };
    let operator = connection.open()?;
    let ask =
        |run, confirm| operator.collection(rpc::CollectionRequest { run, confirm, groups: false });
    let before = ask(false, false).await?;
    if confirm && before.state != "needs confirmation" {
        return Err(CommandError::refused("no garbage collection waits for a confirmation")
            .hint("See `outrider storage gc status`."));
    }
    let mut now = ask(run, confirm).await?;

    let work = AwaitedWork::new(&operator, "the garbage collection", "outrider storage gc status");
    let ended = async {
        let mut state_began = Instant::now();
        while wait.wait && !has_finished(&before, &now) {
            let is_blocked = now.state == "blocked" && state_began.elapsed() > MAX_BLOCKED_TIME;
            if is_blocked || now.state == "needs confirmation" {
                return Ok(ExitCode::FAILURE);
            }

            tokio::time::sleep(POLL_INTERVAL).await;
            let asks_again = now.state == "idle" && state_began.elapsed() > MAX_IDLE_TIME;
            let next = work.poll(|| ask(asks_again, false)).await?;
            if asks_again || next.state != now.state {
                state_began = Instant::now();
            }
            now = next;
        }
        let has_failed = wait.wait && now.nodes.iter().any(|node| !node.problem.is_empty());
        Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    };
    let exit = wait.until(&work, ended).await?;
    show(&now, json);
    Ok(exit)
}

/// A new leader knows of no earlier run, and reports the time 0.
fn has_finished(before: &rpc::CollectionReply, now: &rpc::CollectionReply) -> bool {
    now.last_unix_ms != 0 && now.last_unix_ms != before.last_unix_ms
}

fn show(now: &rpc::CollectionReply, json: bool) {
    if json {
        output::result(true, &GarbageCollection::from(now));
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
