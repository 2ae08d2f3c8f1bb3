//! `outrider group retention`

use std::collections::{BTreeSet, HashMap};
use std::process::ExitCode;

use clap::Subcommand;
use outrider_proto::rpc;
use serde_json::{Value, json};

use super::effect;
use super::keep::{KeepArgs, words};
use crate::cli::connect::Connection;
use crate::cli::{Done, view};
use crate::operator::Operator;
use crate::output;
use crate::report::Failure;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show which recovery points are kept, which expire, and why; changes nothing. Options count as they do for `set`
    Preview {
        /// Only points of this VM (name or id)
        #[arg(long, conflicts_with = "group")]
        vm: Option<String>,
        /// Only VMs of this protection group (name or id)
        #[arg(long)]
        group: Option<String>,
        /// Show points that expire only
        #[arg(long)]
        expiring: bool,
        #[command(flatten)]
        keep: KeepArgs,
        #[command(flatten)]
        connection: Connection,
    },
    /// Change how many recovery points a protection group keeps; omitted numbers keep their values
    Set {
        /// Its name or id
        group: String,
        #[command(flatten)]
        keep: KeepArgs,
        #[command(flatten)]
        connection: Connection,
    },
    /// Apply a group's retention policy to the recovery points that its VMs made before they joined it. Until then these
    /// points do not expire
    Accept {
        /// Its name or id
        group: String,
        /// Only for this VM (name or id)
        #[arg(long)]
        vm: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// List how many recovery points each protection group keeps
    List(Connection),
}

pub(crate) async fn run(command: Command, json: bool) -> Done {
    match command {
        Command::Preview { vm, group, expiring, keep, connection } => {
            let request = rpc::ExplainRetentionRequest {
                point_id: String::new(),
                vm: vm.unwrap_or_default(),
                group: group.unwrap_or_default(),
                rule: None,
            };
            let mut points = preview(&connection.open()?, request, &keep).await?;
            let gone = points.iter().filter(|point| point.state == "expires").count();
            let all = points.len();
            points.retain(|point| !expiring || point.state == "expires");
            if json {
                let points: Vec<_> = points.iter().map(kept).collect();
                output::json(&json!({ "ok": true, "points": points, "expiring": gone }));
                return Ok(ExitCode::SUCCESS);
            }
            print(&points);
            eprintln!("{gone} of {all} recovery points expire");
        }
        Command::Set { group, keep, connection } => {
            let operator = connection.open()?;
            let group = set(&operator, &group, &keep).await?.ok_or_else(|| {
                Failure::usage("no number is given")
                    .hint("For example --keep-daily 14, or --keep-all.")
            })?;
            changed(&group, json);
        }
        Command::Accept { group, vm, connection } => {
            let request = rpc::AcceptRetentionRequest { group, vm: vm.unwrap_or_default() };
            changed(&connection.open()?.accept_retention(request).await?, json);
        }
        Command::List(connection) => {
            let groups = connection.open()?.retention_rules().await?;
            if json {
                let groups: Vec<_> = groups.iter().map(group_rule).collect();
                output::json(&json!({ "ok": true, "groups": groups }));
                return Ok(ExitCode::SUCCESS);
            }
            let rows = groups.into_iter().map(|g| {
                let keeps = words(g.rule.as_ref());
                [g.group_name, keeps, g.group_id]
            });
            println!("{}", output::table(["group", "keeps", "id"], rows.collect()));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The points that `request` asks for, as they would be after `set` with these options for their groups.
async fn preview(
    operator: &Operator,
    request: rpc::ExplainRetentionRequest,
    keep: &KeepArgs,
) -> Result<Vec<rpc::KeptPoint>, Failure> {
    let points = operator.explain_retention(request.clone()).await?.points;
    if !keep.is_given() {
        return Ok(points);
    }
    let vm = |kept: &rpc::KeptPoint| view::vm_key(kept.point.as_ref().and_then(|p| p.vm.as_ref()));
    let mut group_of = HashMap::new();
    for group in operator.groups().await? {
        group_of
            .extend(group.vms.iter().map(|vm| (view::vm_key(Some(vm)), group.group_id.clone())));
    }
    let rules = operator.retention_rules().await?;
    let groups: BTreeSet<_> = points.iter().map(|kept| group_of.get(&vm(kept))).collect();
    let id = |kept: &rpc::KeptPoint| kept.point.as_ref().map(|point| point.point_id.clone());
    let mut judged = HashMap::new();
    for group in groups {
        let now = rules.iter().find(|rule| Some(&rule.group_id) == group);
        let request = rpc::ExplainRetentionRequest {
            group: group.cloned().unwrap_or_default(),
            rule: keep.rule(now.and_then(|now| now.rule))?,
            ..request.clone()
        };
        // For VMs without a group the request covers other VMs, too.
        let answer = operator.explain_retention(request).await?.points.into_iter();
        let own = answer.filter(|kept| group_of.get(&vm(kept)) == group);
        judged.extend(own.map(|kept| (id(&kept), kept)));
    }
    Ok(points.iter().filter_map(|kept| judged.remove(&id(kept))).collect())
}

/// Shows a group's rule, and what its change does to the recovery points.
fn changed(group: &rpc::GroupRetention, json: bool) {
    let effect = group.effect.as_ref();
    if json {
        output::json(&effect::added(json!({ "ok": true, "group": group_rule(group) }), effect));
        return;
    }
    println!("{}  keeps {}", group.group_name, words(group.rule.as_ref()));
    if effect.is_some_and(|effect| effect.expiring == 0) {
        eprintln!("0 recovery points expire now");
    }
    effect::print(effect);
}

/// Changes a group's rule according to the given options. Returns `None` if no option was given.
async fn set(
    operator: &Operator,
    group: &str,
    keep: &KeepArgs,
) -> Result<Option<rpc::GroupRetention>, Failure> {
    let rules = operator.retention_rules().await?;
    let now = rules.into_iter().find(|g| g.group_name == group || g.group_id == group);
    let Some(rule) = keep.rule(now.and_then(|g| g.rule))? else { return Ok(None) };
    let request = rpc::SetRetentionRequest { group: group.to_owned(), rule: Some(rule) };
    Ok(Some(operator.set_retention(request).await?))
}

/// A table of points with their states.
pub(crate) fn print(points: &[rpc::KeptPoint]) {
    let rows = points.iter().map(|kept| {
        let point = kept.point.clone().unwrap_or_default();
        let until = match kept.state.as_str() {
            "deleted" => {
                format!(", can come back until {}", output::time(kept.removed_after_unix_ms))
            }
            _ => String::new(),
        };
        [
            point.point_id,
            point.vm_name,
            output::time(point.taken_unix_ms),
            format!("{}{until}", kept.state),
            kept.reasons.join("; "),
        ]
    });
    println!("{}", output::table(["point", "vm", "taken", "state", "why"], rows.collect()));
}

pub(crate) fn kept(kept: &rpc::KeptPoint) -> Value {
    json!({
        "point": kept.point.as_ref().map(view::point), "state": kept.state, "reasons": kept.reasons,
        "held_by": kept.held_by, "held_why": kept.held_why, "locked_until_unix_ms": kept.locked_until_unix_ms,
        "deleted_by": kept.deleted_by, "deleted_unix_ms": kept.deleted_unix_ms,
        "removed_after_unix_ms": kept.removed_after_unix_ms,
    })
}

fn group_rule(group: &rpc::GroupRetention) -> Value {
    let rule = group.rule.unwrap_or_default();
    json!({
        "group_id": group.group_id, "name": group.group_name,
        "keep": {
            "last": rule.last, "hourly": rule.hourly, "daily": rule.daily, "weekly": rule.weekly,
            "monthly": rule.monthly, "yearly": rule.yearly,
            "quarterly": rule.quarterly, "cycles": rule.cycles,
        },
    })
}
