//! `outrider group`

mod choice;
pub(super) mod effect;
mod keep;
mod policy;
pub(super) mod retention;
mod shown;

use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use outrider_proto::rpc;
use outrider_proto::shell::quote;
use serde_json::json;

use super::connect::Connection;
use super::{Done, view};
use crate::operator::Operator;
use crate::output;
use crate::report::Failure;
use choice::{Choice, Times};
use policy::PolicyArgs;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a protection group
    Create {
        /// Its name
        name: String,
        /// A VM by name or id; may be given several times
        #[arg(long = "vm", value_name = "VM")]
        vms: Vec<String>,
        #[command(flatten)]
        choice: Box<Choice>,
        #[command(flatten)]
        times: Box<Times>,
        #[command(flatten)]
        policy: Box<PolicyArgs>,
        /// Lock each new recovery point for this time, such as 30d; it cannot be removed before. 0s for none
        #[arg(long, value_parser = super::duration, value_name = "TIME")]
        lock_for: Option<Duration>,
        /// Encrypt the backups with keys of their own. A host then gets only the keys of the groups that it works for, but
        /// the group shares no stored data with others, and changing this reads and stores everything again
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
        own_keys: Option<bool>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Change a protection group; omitted options keep their values
    Edit {
        /// Its name or id
        group: String,
        /// New name of the group
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Add a VM by name or id; may be given several times
        #[arg(long = "vm", value_name = "VM")]
        vms: Vec<String>,
        /// Remove a VM that was added by name, or confirm that a VM has left the group
        #[arg(long = "remove-vm", value_name = "VM")]
        removed: Vec<String>,
        #[command(flatten)]
        choice: Box<Choice>,
        #[command(flatten)]
        times: Box<Times>,
        /// Apply the options of the policy (--consistency to --checkpoints) to this VM alone, by name or id
        #[arg(long, value_name = "VM")]
        only_for: Option<String>,
        /// Give this VM the policy of the group again
        #[arg(long, value_name = "VM", conflicts_with = "only_for")]
        like_group: Option<String>,
        #[command(flatten)]
        policy: Box<PolicyArgs>,
        /// Lock each new recovery point for this time, such as 30d; it cannot be removed before. 0s for none
        #[arg(long, value_parser = super::duration, value_name = "TIME")]
        lock_for: Option<Duration>,
        /// Encrypt the backups with keys of their own. A host then gets only the keys of the groups that it works for, but
        /// the group shares no stored data with others, and changing this reads and stores everything again
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
        own_keys: Option<bool>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show who is in a group and when it runs; with options, what they would change. Changes nothing
    Preview {
        /// Its name or id; none: a new group with these options
        group: Option<String>,
        /// How many days of runs to list
        #[arg(long, default_value_t = 30)]
        days: u32,
        /// Add a VM by name or id; may be given several times
        #[arg(long = "vm", value_name = "VM")]
        vms: Vec<String>,
        /// Remove a VM that was added by name
        #[arg(long = "remove-vm", value_name = "VM")]
        removed: Vec<String>,
        #[command(flatten)]
        choice: Box<Choice>,
        #[command(flatten)]
        times: Box<Times>,
        #[command(flatten)]
        connection: Connection,
    },
    /// How many recovery points groups keep
    #[command(subcommand)]
    Retention(retention::Command),
    /// Stop the runs of a group until it is resumed; jobs that have been created go on
    Pause {
        /// Its name or id
        group: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Let a paused group run by its schedule again
    Resume {
        /// Its name or id
        group: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete a protection group
    Delete {
        /// Its name or id
        group: String,
        /// Keep the recovery points of its VMs
        #[arg(long)]
        keep_points: bool,
        /// Delete the recovery points of its VMs, too, even the last ones. They can be brought back like other deleted points
        #[arg(long, conflicts_with = "keep_points")]
        delete_points: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// List protection groups
    List(Connection),
}

pub(super) async fn run(command: Command, json: bool) -> Done {
    match command {
        Command::Create { name, vms, choice, times, policy, lock_for, own_keys, connection } => {
            if vms.is_empty() && choice.is_empty() {
                return Err(Failure::usage(format!("the group {name:?} would protect nothing"))
                    .hint("Name its VMs with --vm, or a pattern with --match '*'."));
            }
            let mut wanted = rpc::Policy::default();
            policy.apply(&mut wanted)?;
            let mut changes = choice.changes();
            times.apply(&mut changes, None);
            (changes.name, changes.add_vms, changes.policy) = (Some(name), vms, Some(wanted));
            changes.lock_for_ms = lock_for.map(policy::millis);
            changes.own_keys = own_keys;
            let request = rpc::ChangeGroupRequest { changes: Some(changes), ..Default::default() };
            let reply = connection.open()?.change_group(request).await?;
            let group = reply.group.clone().unwrap_or_default();
            let name = &group.name;
            changed(&reply, json);
            if !json && group.vms.is_empty() {
                eprintln!(
                    "created, but no VM matches now: VMs that match later are backed up. See `outrider vm list`"
                );
            } else if !json {
                eprintln!("created; run it now with `outrider backup run --group {}`", quote(name));
            }
        }
        Command::Edit {
            group,
            name,
            vms,
            removed,
            choice,
            times,
            only_for,
            like_group,
            policy,
            lock_for,
            own_keys,
            connection,
        } => {
            let operator = connection.open()?;
            let known = known(&operator, &group).await?;
            let mut changes = choice.changes();
            times.apply(&mut changes, Some(&known));
            (changes.name, changes.add_vms, changes.remove_vms) = (name, vms, removed);
            changes.lock_for_ms = lock_for.map(policy::millis);
            changes.own_keys = own_keys;
            if let Some(vm) = &only_for {
                policy.suits_one_vm()?;
                changes.policy_of_vm.clone_from(vm);
            }
            if policy.is_given() {
                let mut wanted = match &only_for {
                    Some(vm) => policy_of(&operator, known, vm).await?,
                    None => known.policy.unwrap_or_default(),
                };
                policy.apply(&mut wanted)?;
                changes.policy = Some(wanted);
            }
            if let Some(vm) = like_group {
                if changes.policy.is_some() {
                    return Err(Failure::usage("--like-group takes no options of the policy")
                        .hint("Change the policy of the group in a command of its own."));
                }
                changes.policy_of_vm = vm;
            }
            let request =
                rpc::ChangeGroupRequest { group, changes: Some(changes), ..Default::default() };
            let reply = operator.change_group(request).await?;
            changed(&reply, json);
            if !json && reply.unchanged {
                eprintln!("unchanged; the group has these settings already");
            } else if !json {
                eprintln!("changed; this applies to runs that begin from now on");
            }
        }
        Command::Preview { group, days, vms, removed, choice, times, connection } => {
            let operator = connection.open()?;
            let known = match &group {
                Some(group) => Some(known(&operator, group).await?),
                None => None,
            };
            let mut changes = choice.changes();
            times.apply(&mut changes, known.as_ref());
            (changes.add_vms, changes.remove_vms) = (vms, removed);
            if group.is_none() {
                changes.name = Some("preview".to_owned());
            }
            let group = group.unwrap_or_default();
            let request = rpc::ChangeGroupRequest {
                group,
                changes: Some(changes),
                preview: true,
                days,
                ..Default::default()
            };
            let reply = operator.change_group(request).await?;
            let vms = operator.vms("").await?;
            shown::preview(&reply, &vms, json);
        }
        Command::Retention(command) => return retention::run(command, json).await,
        Command::Pause { group, connection } => pause(&connection, group, true, json).await?,
        Command::Resume { group, connection } => pause(&connection, group, false, json).await?,
        Command::Delete { group, keep_points, delete_points, connection } => {
            let operator = connection.open()?;
            let request = |preview| rpc::ChangeGroupRequest {
                group: group.clone(),
                delete: true,
                preview,
                ..Default::default()
            };
            let points = operator.change_group(request(true)).await?.points;
            if points > 0 && !keep_points && !delete_points {
                return Err(Failure::refused(format!(
                    "there are recovery points ({points}) of the VMs of protection group {group:?}"
                ))
                .hint("Say --keep-points to delete the group and keep them, or --delete-points to delete them, too."));
            }
            if delete_points {
                delete_points_of(&operator, known(&operator, &group).await?).await?;
            }
            let reply = operator.change_group(request(false)).await?;
            changed(&reply, json);
            if !json && delete_points {
                eprintln!(
                    "deleted with {points} recovery points of its VMs; bring them back with `outrider point undelete`"
                );
            } else if !json {
                eprintln!("deleted; {points} recovery points of its VMs are kept");
            }
        }
        Command::List(connection) => {
            let groups = connection.open()?.groups().await?;
            if json {
                let groups: Vec<_> = groups.iter().map(view::group).collect();
                output::json(&json!({ "ok": true, "groups": groups }));
            } else {
                shown::list(&groups);
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn pause(
    connection: &Connection,
    group: String,
    paused: bool,
    json: bool,
) -> Result<(), Failure> {
    let changes = rpc::GroupChanges { paused: Some(paused), ..Default::default() };
    let request = rpc::ChangeGroupRequest { group, changes: Some(changes), ..Default::default() };
    let reply = connection.open()?.change_group(request).await?;
    changed(&reply, json);
    if !json {
        let next = reply.group.map_or(0, |group| group.next_run_unix_ms);
        match (paused, next) {
            (true, _) => eprintln!("paused; it runs only when asked until `outrider group resume`"),
            (false, 0) => eprintln!("resumed; it has no schedule and runs when asked"),
            (false, next) => eprintln!("resumed; its next run is at {}", output::time(next)),
        }
    }
    Ok(())
}

/// Deletes all recovery points of a group's VMs, or none if one of them has to stay.
async fn delete_points_of(operator: &Operator, group: rpc::Group) -> Result<(), Failure> {
    let points = operator.points("").await?.into_iter();
    let own = points.filter(|point| point.vm.as_ref().is_some_and(|vm| group.vms.contains(vm)));
    let request = rpc::PointsRequest {
        point_ids: own.map(|point| point.point_id).collect(),
        why: format!("deleted with protection group {:?}", group.name),
        last: true,
        ..rpc::PointsRequest::default()
    };
    if !request.point_ids.is_empty() {
        operator.delete_points(request).await?;
    }
    Ok(())
}

async fn known(operator: &Operator, group: &str) -> Result<rpc::Group, Failure> {
    let found = operator.groups().await?;
    found.into_iter().find(|g| g.name == group || g.group_id == group).ok_or_else(|| {
        Failure::refused(format!("no protection group {group:?} is known"))
            .with_code(outrider_proto::error_code::UNKNOWN_GROUP.code)
    })
}

/// The present policy of a VM in the group.
async fn policy_of(
    operator: &Operator,
    group: rpc::Group,
    vm: &str,
) -> Result<rpc::Policy, Failure> {
    let keys: Vec<_> = operator.vms(vm).await?.into_iter().filter_map(|found| found.key).collect();
    let own = group.own_policies.into_iter();
    let own = own.filter(|own| own.vm.as_ref().is_some_and(|key| keys.contains(key)));
    Ok(own.filter_map(|own| own.policy).next().or(group.policy).unwrap_or_default())
}

/// Shows the changed group, and the VMs that moved to another group as a result.
fn changed(reply: &rpc::ChangeGroupReply, json: bool) {
    let Some(group) = &reply.group else { return };
    if json {
        let moves: Vec<_> = reply.moves.iter().map(shown::moved_json).collect();
        let answer = json!({ "ok": true, "group": view::group(group), "moved": moves, "changed": !reply.unchanged });
        output::json(&effect::added(answer, reply.retention.as_ref()));
        return;
    }
    println!("{}  {}", group.group_id, group.name);
    for moved in reply.moves.iter().filter(|moved| !moved.from.is_empty()) {
        eprintln!("{}", shown::moved(moved));
    }
    effect::print(reply.retention.as_ref());
}
