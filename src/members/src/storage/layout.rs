//! `outrider storage list`, `show`, `layout`, `drain`, `remove`, `replace`, `accept-empty`, `set-capacity`, `set-zone`

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use outrider_api as api;
use outrider_client::Operator;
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
    /// Also if the off-site copies to a target stop without this node
    #[arg(long)]
    reduce_protection: bool,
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
                output::result(true, &now);
            } else {
                groups(&now);
            }
            Ok(ExitCode::SUCCESS)
        }
        Layout::Apply { wanted, dry_run, wait } => apply(&wanted, dry_run, wait, json).await,
    }
}

async fn apply(
    wanted: &ReplicaOptions,
    dry_run: bool,
    wait: WaitArgs,
    json: bool,
) -> CommandResult {
    let operator = wanted.connection.open()?;
    let request = api::ApplyLayoutRequest {
        copies: wanted.replicas.unwrap_or(0),
        min_durable: wanted.min_durable.unwrap_or(0),
    };
    if dry_run {
        show_plan(&operator.call(api::layout_calls::plan(), &request).await?, json);
        return Ok(ExitCode::SUCCESS);
    }

    let now = operator.call(api::layout_calls::apply(), &request).await?;
    follow(&operator, now, wait, None, json).await
}

fn show_plan(planned: &api::StorageLayout, json: bool) {
    if json {
        return output::result(true, planned);
    }

    nodes(planned);
    match planned.moving_groups {
        0 => println!("\nnothing would move"),
        _ => println!(
            "\nabout {} would move; to begin, repeat the command without --dry-run",
            bytes(planned.left_bytes)
        ),
    }
    warn(planned);
}

fn warn(layout: &api::StorageLayout) {
    layout.warnings.iter().for_each(output::note);
    for target in &layout.stranded_targets {
        output::note(target.warning());
    }
    if layout.needs_approval {
        output::note("a second operator has to agree to this change");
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
    show::print(json, ("node", node), fields);
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn drain(args: Drain, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    let request = api::DrainRequest { cancel: args.cancel, dry_run: args.dry_run };
    let now = operator.call(api::layout_calls::drain().of(&args.node), &request).await?;
    if args.dry_run {
        show_plan(&now, json);
        return Ok(ExitCode::SUCCESS);
    }

    follow(&operator, now, args.wait, (!args.cancel).then_some(args.node.as_str()), json).await
}

pub(crate) async fn remove(args: Remove, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    let request = api::RemoveNodeRequest {
        force: args.force,
        lose_data: args.lose_data,
        reduce_protection: args.reduce_protection,
        dry_run: false,
    };
    let now = operator.call(api::layout_calls::remove().of(&args.node), &request).await?;

    follow(&operator, now, WaitArgs::default(), None, json).await
}

pub(crate) async fn replace(args: Replace, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    let request = api::ReplaceNodeRequest { new: args.new, dry_run: false };
    let now = operator.call(api::layout_calls::replace().of(&args.old), &request).await?;

    follow(&operator, now, args.wait, Some(&args.old), json).await
}

pub(crate) async fn accept_empty(node: &str, connection: &Connection, json: bool) -> CommandResult {
    let accept = api::layout_calls::accept_empty().of(node);
    let now = connection.open()?.call(accept, &api::Empty {}).await?;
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
    let operator = args.connection.open()?;
    let request = api::NodeCapacityRequest { capacity_bytes: args.size };
    let now = operator.call(api::layout_calls::set_capacity().of(&args.node), &request).await?;

    show_staged(&now, json);
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn set_zone(args: SetZone, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    let request = api::NodeZoneRequest { zone: args.zone };
    let now = operator.call(api::layout_calls::set_zone().of(&args.node), &request).await?;

    show_staged(&now, json);
    Ok(ExitCode::SUCCESS)
}

/// Shows a change that takes effect with the next `apply`.
fn show_staged(now: &api::StorageLayout, json: bool) {
    show(now, json);
    if !json {
        println!(
            "\nit counts from the next change on: see `outrider storage layout apply --dry-run`"
        );
    }
}

/// Shows the layout after a change, and waits for its moves if asked to. `drained` is the node that
/// the change empties.
async fn follow(
    operator: &Operator,
    mut now: api::StorageLayout,
    wait: WaitArgs,
    drained: Option<&str>,
    json: bool,
) -> CommandResult {
    if !json {
        warn(&now);
    }

    let work = data_move(operator);
    if let Some(node) = drained.filter(|_| wait.wait) {
        now = wait.until(&work, wait_for_copies(operator, now, json)).await?;
        if now.nodes.iter().any(|place| place.name == node && place.groups > 0) {
            return Err(CommandError::new(format!(
                "storage node {node} still holds replicas: its drain was cancelled"
            ))
            .hint("`outrider audit` shows by whom."));
        }
    } else if wait.wait {
        now = wait.until(&work, wait_until(operator, now, json, has_moved)).await?;
    }

    show(&now, json);
    Ok(ExitCode::SUCCESS)
}

fn data_move(operator: &Operator) -> AwaitedWork<'_> {
    AwaitedWork::new(operator, "the move of the data", "outrider storage list")
}

fn has_moved(now: &api::StorageLayout) -> bool {
    !now.unplanned && now.moving_groups == 0
}

/// Waits until all data has moved, and the replicas confirm that they hold what recovery points need.
pub(super) async fn wait_for_copies(
    operator: &Operator,
    now: api::StorageLayout,
    json: bool,
) -> Result<api::StorageLayout, CommandError> {
    let confirmed = |now: &api::StorageLayout| has_moved(now) && now.unconfirmed_groups == 0;
    let now = wait_until(operator, now, json, confirmed).await?;
    if now.lost_groups == 0 {
        return Ok(now);
    }
    Err(CommandError::new(format!(
        "the data has moved, but recovery points need records of {} placement groups that none of the remaining storage nodes has",
        now.lost_groups
    ))
    .hint("`outrider point list` shows the damaged points. Keep the data folders of drained storage nodes: `outrider storage drain NODE --cancel` copies back what one of them still has."))
}

/// Waits for a state of the layout. Prints the reasons for waiting whenever they change.
pub(super) async fn wait_until(
    operator: &Operator,
    mut now: api::StorageLayout,
    json: bool,
    is_reached: impl Fn(&api::StorageLayout) -> bool,
) -> Result<api::StorageLayout, CommandError> {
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

pub(super) fn show(now: &api::StorageLayout, json: bool) {
    if json {
        output::result(true, now);
        return;
    }
    nodes(now);
    if now.moving_groups > 0 {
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

fn nodes(now: &api::StorageLayout) {
    let rows = now.nodes.iter().map(row);
    output::right(output::table(HEADERS, rows.collect()), &[4, 5, 6, 7, 8]).print();
    println!("\n{}", replicas(now));
}

fn replicas(now: &api::StorageLayout) -> String {
    format!("replicas: {} of all data; a backup needs {} to complete", now.copies, now.min_durable)
}

fn groups(now: &api::StorageLayout) {
    println!(
        "{}\n{} of {} placement groups are moving, about {} left\n",
        replicas(now),
        now.moving_groups,
        now.groups.len(),
        bytes(now.left_bytes)
    );
    let rows = now.groups.iter().map(|pg| {
        [
            pg.group.to_string(),
            pg.nodes.join(" "),
            pg.phase.clone(),
            output::or_dash(&pg.to.join(" ")),
        ]
    });
    output::table(["group", "on", "phase", "to"], rows.collect()).print();
    now.waits.iter().for_each(|why| println!("waits: {why}"));
}

const HEADERS: [&str; 10] = [
    "storage", "zone", "standing", "state", "groups", "capacity", "stored", "free", "to fetch",
    "version",
];

fn row(n: &api::LayoutNode) -> [String; 10] {
    let groups = match n.groups == n.groups_to_be {
        true => n.groups.to_string(),
        false => format!("{} -> {}", n.groups, n.groups_to_be),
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
