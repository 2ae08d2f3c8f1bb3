//! `outrider storage scale`: what has to happen before a StatefulSet shrinks, and after it has grown.

use std::process::ExitCode;

use outrider_api as api;
use outrider_terminal::{CommandError, CommandResult};

use super::layout::{show, wait_for_copies, wait_until};
use crate::connect::Connection;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Scale {
    /// Drain the nodes beyond the new size, and return when they can be stopped
    In(Set),
    /// Wait until the added nodes are connected, and rebalance
    Out {
        #[command(flatten)]
        set: Set,
        /// Number of nodes that the set had before
        #[arg(long, value_name = "N", default_value_t = 0)]
        from: u32,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Set {
    /// Name of the set; its nodes are called NAME-0, NAME-1 and so on
    name: String,
    /// Number of nodes that the set is to have
    #[arg(long, value_name = "N")]
    to: u32,
    #[command(flatten)]
    connection: Connection,
}

impl Set {
    fn ordinal(&self, node: &api::LayoutNode) -> Option<u32> {
        node.name.strip_prefix(&self.name)?.strip_prefix('-')?.parse().ok()
    }

    /// Refuses a misspelled name, for which `in` would report success without draining anything.
    fn check_name(&self, now: &api::StorageLayout) -> Result<(), CommandError> {
        if now.nodes.iter().any(|node| self.ordinal(node).is_some()) {
            return Ok(());
        }
        Err(CommandError::refused(format!("no storage node is called {}-NUMBER", self.name))
            .hint("`outrider storage list` shows their names."))
    }
}

pub(super) async fn run(command: Scale, json: bool) -> CommandResult {
    let now = match command {
        Scale::In(set) => shrink(&set, json).await?,
        Scale::Out { set, from } => grow(&set, from, json).await?,
    };
    show(&now, json);
    Ok(ExitCode::SUCCESS)
}

async fn shrink(set: &Set, json: bool) -> Result<api::StorageLayout, CommandError> {
    let operator = set.connection.open()?;
    let now = operator.show_layout().await?;
    set.check_name(&now)?;
    let leaves = |node: &&api::LayoutNode| set.ordinal(node).is_some_and(|n| n >= set.to);
    let (leaving, staying): (Vec<_>, Vec<_>) =
        now.nodes.iter().filter(|node| node.is_needed()).partition(leaves);
    if !leaving.is_empty() && staying.len() < now.copies as usize {
        return Err(CommandError::refused(format!(
            "{} storage nodes would remain for {} replicas; nothing was drained",
            staying.len(),
            now.copies
        ))
        .hint("Keep more nodes, or first run `outrider storage layout apply --replicas N`."));
    }
    let drains = !leaving.is_empty();
    let drain = api::DrainRequest::default();
    for node in leaving {
        operator.call(api::layout_calls::drain().of(&node.name), &drain).await?;
    }
    let now = wait_until(&operator, now, json, |now| {
        now.nodes.iter().filter(leaves).all(api::LayoutNode::is_released)
    })
    .await?;
    if drains { wait_for_copies(&operator, now, json).await } else { Ok(now) }
}

async fn grow(set: &Set, from: u32, json: bool) -> Result<api::StorageLayout, CommandError> {
    let operator = set.connection.open()?;
    let now = operator.show_layout().await?;
    set.check_name(&now)?;
    let added = from..set.to;
    let has_joined = |node: &&api::LayoutNode| {
        node.state != "offline" && set.ordinal(node).is_some_and(|n| added.contains(&n))
    };
    if !json {
        eprintln!("waiting until {} nodes of {} are connected", set.to, set.name);
    }
    let now = wait_until(&operator, now, json, |now| {
        now.nodes.iter().filter(has_joined).count() >= added.len()
    })
    .await?;
    let keep = api::DrainRequest { cancel: true, dry_run: false };
    for node in now.nodes.iter().filter(has_joined) {
        operator.call(api::layout_calls::drain().of(&node.name), &keep).await?;
    }
    Ok(operator.show_layout().await?)
}
