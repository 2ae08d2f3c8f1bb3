//! `outrider storage gc`

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Subcommand;
use outrider_api as api;
use outrider_client::Operator;
use outrider_proto::status::detail;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use tonic::{Code, Status};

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
    let now = match command {
        Gc::Status(connection) => status(&connection.open()?).await?,
        Gc::Confirm(connection) => confirm(&connection.open()?).await?,
        Gc::Run { wait, connection } if wait.wait => {
            return run_to_end(&connection.open()?, wait, json).await;
        }
        Gc::Run { connection, .. } => start(&connection.open()?).await?,
    };

    show(&now, json);
    Ok(ExitCode::SUCCESS)
}

async fn status(operator: &Operator) -> Result<api::GarbageCollection, Status> {
    operator.call(api::storage_calls::gc_status(), &()).await
}

async fn start(operator: &Operator) -> Result<api::GarbageCollection, Status> {
    operator.call(api::storage_calls::run_gc(), &api::Empty {}).await
}

async fn confirm(operator: &Operator) -> Result<api::GarbageCollection, CommandError> {
    match operator.call(api::storage_calls::confirm_gc(), &api::Empty {}).await {
        Err(refusal)
            if refusal.code() == Code::FailedPrecondition && detail(&refusal).is_none() =>
        {
            Err(CommandError::refused(refusal.message()).hint("See `outrider storage gc status`."))
        }
        answer => Ok(answer?),
    }
}

async fn run_to_end(operator: &Operator, wait: WaitArgs, json: bool) -> CommandResult {
    let before = status(operator).await?;
    let mut now = start(operator).await?;

    let work = AwaitedWork::new(operator, "the garbage collection", "outrider storage gc status");
    let ended = async {
        let mut state_began = Instant::now();
        while !has_finished(&before, &now) {
            let is_blocked = now.state == "blocked" && state_began.elapsed() > MAX_BLOCKED_TIME;
            if is_blocked || now.state == "needs confirmation" {
                return Ok(ExitCode::FAILURE);
            }

            tokio::time::sleep(POLL_INTERVAL).await;
            let asks_again = now.state == "idle" && state_began.elapsed() > MAX_IDLE_TIME;
            let next = if asks_again {
                work.poll(|| start(operator)).await?
            } else {
                work.poll(|| status(operator)).await?
            };
            if asks_again || next.state != now.state {
                state_began = Instant::now();
            }
            now = next;
        }

        let has_failed = now.nodes.iter().any(|node| !node.problem.is_empty());
        Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    };

    let exit = wait.until(&work, ended).await?;
    show(&now, json);
    Ok(exit)
}

/// A new leader knows of no earlier run, and reports the time 0.
fn has_finished(before: &api::GarbageCollection, now: &api::GarbageCollection) -> bool {
    now.last_unix_ms != 0 && now.last_unix_ms != before.last_unix_ms
}

fn show(now: &api::GarbageCollection, json: bool) {
    if json {
        output::result(true, now);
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
    output::right(output::table(headers, rows.collect()), &[2, 3, 4, 5, 6, 7]).print();
}
