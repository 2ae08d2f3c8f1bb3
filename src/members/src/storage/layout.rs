//! `outrider storage list`, `show`, `layout`, `drain`, `remove`, `replace`, `accept-empty`, `set-capacity`, `set-zone`

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use outrider_api::layout::{LayoutNode, StorageLayout};
use outrider_client::Operator;
use outrider_proto::rpc::{self, LayoutAction};
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};

use crate::connect::Connection;
use crate::show;
use crate::wait::{AwaitedWork, WaitArgs};

/// Polling interval while data moves.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(crate) enum Layout {
    /// Show the storage nodes of each placement group, and the pending moves
    Show(Connection),
    /// Rebalance data across all storage nodes, new ones included, by their capacities and zones
    Apply {
        #[command(flatten)]
        wanted: ReplicaOptions,
        /// Show what would change and how much data would move, and do nothing
        #[arg(long, conflicts_with = "wait")]
        dry_run: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ReplicaOptions {
    /// Replicas of each chunk, each on another storage node
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    replicas: Option<u8>,
    /// Replicas that must be on disk before a recovery point counts as complete; a quorum of the replicas by default
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    min_durable: Option<u8>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct Drain {
    /// The storage node
    node: String,
    /// Cancel the drain; the storage node keeps its replicas
    #[arg(long, conflicts_with = "wait")]
    cancel: bool,
    /// Show what would move and whether it fits, and do nothing
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct Remove {
    /// The storage node
    node: String,
    /// Its machine is gone for good: its replicas are rebuilt from the others
    #[arg(long)]
    force: bool,
    /// Also when no other node has some of its data; recovery points are lost then
    #[arg(long, requires = "force")]
    lose_data: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct Replace {
    /// The storage node to drain
    old: String,
    /// The one that takes its place; it has joined and holds no replicas yet
    new: String,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct SetCapacity {
    /// The storage node
    node: String,
    /// Its share of all replicas follows from it, for example "8 TiB"
    #[arg(value_parser = outrider_proto::quantity::size)]
    size: u64,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct SetZone {
    /// The storage node
    node: String,
    /// The failure domain: a rack, a room, a site
    zone: String,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn layout(command: Layout, json: bool) -> CommandResult {
    match command {
        Layout::Show(connection) => {
            let now = connection.open()?.show_layout().await?;
            if json {
                output::result(true, &StorageLayout::from(&now));
            } else {
                groups(&now);
            }
            Ok(ExitCode::SUCCESS)
        }
        Layout::Apply { wanted, dry_run: true, .. } => {
            dry_run(&wanted.connection, request(&wanted), json).await
        }
        Layout::Apply { wanted, wait, .. } => {
            change(&wanted.connection, request(&wanted), wait, json).await
        }
    }
}

async fn dry_run(
    connection: &Connection,
    request: rpc::ChangeLayoutRequest,
    json: bool,
) -> CommandResult {
    let request = rpc::ChangeLayoutRequest { dry_run: true, ..request };
    let planned = connection.open()?.change_layout(request).await?;
    if json {
        output::result(true, &StorageLayout::from(&planned));
        return Ok(ExitCode::SUCCESS);
    }

    nodes(&planned);
    match planned.moving_pgs {
        0 => println!("\nnothing would move"),
        _ => println!(
            "\nabout {} would move; to begin, repeat the command without --dry-run",
            bytes(planned.left_bytes)
        ),
    }
    warn(&planned);
    Ok(ExitCode::SUCCESS)
}

fn warn(layout: &rpc::LayoutReply) {
    layout.warnings.iter().for_each(output::note);
}

fn request(wanted: &ReplicaOptions) -> rpc::ChangeLayoutRequest {
    rpc::ChangeLayoutRequest {
        action: LayoutAction::Apply.into(),
        copies: wanted.replicas.unwrap_or(0).into(),
        min_durable: wanted.min_durable.unwrap_or(0).into(),
        ..rpc::ChangeLayoutRequest::default()
    }
}

pub(crate) async fn list(connection: &Connection, json: bool) -> CommandResult {
    let layout = connection.open()?.show_layout().await?;
    show(&layout, json);
    if !json {
        warn(&layout);
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn show_node(name: &str, connection: &Connection, json: bool) -> CommandResult {
    let layout = connection.open()?.show_layout().await?;
    let node = show::host("storage", name, layout.nodes.iter().collect(), |node| &node.name)?;
    let fields = HEADERS.into_iter().zip(row(node)).chain([("next", node.next.clone())]);
    show::print(json, ("node", LayoutNode::from(node)), fields);
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn drain(args: Drain, json: bool) -> CommandResult {
    let action = if args.cancel { LayoutAction::Keep } else { LayoutAction::Drain };
    let request = of(action, args.node);
    if args.dry_run {
        return dry_run(&args.connection, request, json).await;
    }
    change(&args.connection, request, args.wait, json).await
}

pub(crate) async fn remove(args: Remove, json: bool) -> CommandResult {
    let request = rpc::ChangeLayoutRequest {
        force: args.force,
        lose_data: args.lose_data,
        ..of(LayoutAction::Remove, args.node)
    };
    change(&args.connection, request, WaitArgs::default(), json).await
}

pub(crate) async fn replace(args: Replace, json: bool) -> CommandResult {
    let request =
        rpc::ChangeLayoutRequest { other: args.new, ..of(LayoutAction::Replace, args.old) };
    change(&args.connection, request, args.wait, json).await
}

pub(crate) async fn accept_empty(node: &str, connection: &Connection, json: bool) -> CommandResult {
    let request = rpc::AcceptEmptyNodeRequest { node: node.to_owned() };
    let now = connection.open()?.accept_empty_node(request).await?;
    if json {
        show(&now, json);
    } else {
        println!(
            "storage node {node} may continue with an empty data folder, and will fetch what other replicas hold; `outrider status` \
             shows its progress, and any recovery points that needed the old disk"
        );
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn set_capacity(args: SetCapacity, json: bool) -> CommandResult {
    let capacity_bytes = args.size;
    let request =
        rpc::ChangeLayoutRequest { capacity_bytes, ..of(LayoutAction::SetCapacity, args.node) };
    stage(&args.connection, request, json).await
}

pub(crate) async fn set_zone(args: SetZone, json: bool) -> CommandResult {
    let request =
        rpc::ChangeLayoutRequest { zone: args.zone, ..of(LayoutAction::SetZone, args.node) };
    stage(&args.connection, request, json).await
}

pub(super) fn of(action: LayoutAction, node: String) -> rpc::ChangeLayoutRequest {
    rpc::ChangeLayoutRequest { action: action.into(), node, ..rpc::ChangeLayoutRequest::default() }
}

/// Records a change that takes effect with the next `apply`.
async fn stage(
    connection: &Connection,
    request: rpc::ChangeLayoutRequest,
    json: bool,
) -> CommandResult {
    show(&connection.open()?.change_layout(request).await?, json);
    if !json {
        println!(
            "\nit counts from the next change on: see `outrider storage layout apply --dry-run`"
        );
    }
    Ok(ExitCode::SUCCESS)
}

async fn change(
    connection: &Connection,
    request: rpc::ChangeLayoutRequest,
    wait: WaitArgs,
    json: bool,
) -> CommandResult {
    let operator = connection.open()?;
    let drains = matches!(request.action(), LayoutAction::Drain | LayoutAction::Replace);
    let node = request.node.clone();
    let mut now = operator.change_layout(request).await?;
    if !json {
        warn(&now);
    }
    let work = data_move(&operator);
    if wait.wait && drains {
        now = wait.until(&work, wait_for_copies(&operator, now, json)).await?;
        if now.nodes.iter().any(|place| place.name == node && place.pgs > 0) {
            return Err(CommandError::new(format!(
                "storage node {node} still holds replicas: its drain was cancelled"
            ))
            .hint("`outrider audit` shows by whom."));
        }
    } else if wait.wait {
        now = wait.until(&work, wait_until(&operator, now, json, has_moved)).await?;
    }
    show(&now, json);
    Ok(ExitCode::SUCCESS)
}

fn data_move(operator: &Operator) -> AwaitedWork<'_> {
    AwaitedWork::new(operator, "the move of the data", "outrider storage list")
}

fn has_moved(now: &rpc::LayoutReply) -> bool {
    !now.unplanned && now.moving_pgs == 0
}

/// Waits until all data has moved, and the replicas confirm that they hold what recovery points need.
pub(super) async fn wait_for_copies(
    operator: &Operator,
    now: rpc::LayoutReply,
    json: bool,
) -> Result<rpc::LayoutReply, CommandError> {
    let confirmed = |now: &rpc::LayoutReply| has_moved(now) && now.unconfirmed_pgs == 0;
    let now = wait_until(operator, now, json, confirmed).await?;
    if now.lost_pgs == 0 {
        return Ok(now);
    }
    Err(CommandError::new(format!(
        "the data has moved, but recovery points need records of {} placement groups that none of the remaining storage nodes has",
        now.lost_pgs
    ))
    .hint("`outrider point list` shows the damaged points. Keep the data folders of drained storage nodes: `outrider storage drain NODE --cancel` copies back what one of them still has."))
}

/// Waits for a state of the layout. Prints the reasons for waiting whenever they change.
pub(super) async fn wait_until(
    operator: &Operator,
    mut now: rpc::LayoutReply,
    json: bool,
    is_reached: impl Fn(&rpc::LayoutReply) -> bool,
) -> Result<rpc::LayoutReply, CommandError> {
    let work = data_move(operator);
    let mut said = Vec::new();
    while !is_reached(&now) {
        if !json && now.waits != said {
            now.waits.iter().for_each(|why| eprintln!("waiting: {why}"));
            said.clone_from(&now.waits);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        now = work.poll(|| operator.show_layout()).await?;
    }
    Ok(now)
}

pub(super) fn show(now: &rpc::LayoutReply, json: bool) {
    if json {
        output::result(true, &StorageLayout::from(now));
        return;
    }
    nodes(now);
    if now.moving_pgs > 0 {
        println!(
            "\ndata is moving, about {} left; `outrider storage layout show` has the details",
            bytes(now.left_bytes)
        );
    }
    now.waits.iter().for_each(|why| println!("waits: {why}"));
    for node in now.nodes.iter().filter(|node| !node.next.is_empty()) {
        let condition = if node.state == "empty" { &node.state } else { &node.standing };
        println!("{} is {condition}: {}", node.name, node.next);
    }
}

fn nodes(now: &rpc::LayoutReply) {
    let rows = now.nodes.iter().map(row);
    println!("{}", output::right(output::table(HEADERS, rows.collect()), &[4, 5, 6, 7, 8]));
    println!("\n{}", replicas(now));
}

fn replicas(now: &rpc::LayoutReply) -> String {
    format!("replicas: {} of all data; a backup needs {} to complete", now.copies, now.min_durable)
}

fn groups(now: &rpc::LayoutReply) {
    println!(
        "{}\n{} of {} placement groups are moving, about {} left\n",
        replicas(now),
        now.moving_pgs,
        now.pgs.len(),
        bytes(now.left_bytes)
    );
    let rows = now.pgs.iter().map(|pg| {
        [pg.pg.to_string(), pg.nodes.join(" "), pg.phase.clone(), output::or_dash(&pg.to.join(" "))]
    });
    println!("{}", output::table(["group", "on", "phase", "to"], rows.collect()));
    now.waits.iter().for_each(|why| println!("waits: {why}"));
}

const HEADERS: [&str; 10] = [
    "storage", "zone", "standing", "state", "groups", "capacity", "stored", "free", "to fetch",
    "version",
];

fn row(n: &rpc::StoragePlace) -> [String; 10] {
    let groups = match n.pgs == n.pgs_to_be {
        true => n.pgs.to_string(),
        false => format!("{} -> {}", n.pgs, n.pgs_to_be),
    };
    [
        n.name.clone(),
        n.zone.clone(),
        n.standing.clone(),
        n.state.clone(),
        groups,
        bytes(n.capacity_bytes),
        bytes(n.stored_bytes),
        bytes(n.free_bytes),
        if n.left_bytes == 0 { "-".to_owned() } else { bytes(n.left_bytes) },
        output::or_dash(&n.version),
    ]
}
