//! `outrider group`

pub mod effect;
mod lists;
mod options;
pub mod retention;
mod runs;
mod shown;

use std::process::ExitCode;

use clap::Subcommand;
use outrider_api::groups::Group;
use outrider_client::Operator;
use outrider_proto::rpc;
use outrider_proto::shell::quote;
use outrider_settings::group::policy_of_member;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use super::connect::Connection;
use super::targets::losses;
use options::GroupOptions;
use shown::changed;

const PREVIEW_DAYS: u32 = 30;
const MAX_NAMED_VMS: usize = 10;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a protection group
    Create {
        /// Its name
        name: String,
        #[command(flatten)]
        options: Box<GroupOptions>,
        #[command(flatten)]
        keep: retention::KeepArgs,
        /// Show the members and runs that this would give, and change nothing
        #[arg(long)]
        dry_run: bool,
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

        /// Remove a VM that was added by name, or confirm that a VM has left the group
        #[arg(long = "remove-vm", value_name = "VM")]
        removed: Vec<String>,

        /// Apply the options of the policy (--consistency to --checkpoints) to this VM alone, by name or id
        #[arg(long, value_name = "VM")]
        only_for: Option<String>,
        /// Give this VM the policy of the group again
        #[arg(long, value_name = "VM", conflicts_with = "only_for")]
        like_group: Option<String>,
        /// Accept that a list of exceptions, rules, windows or blackouts loses the entries that are not given again
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        options: Box<GroupOptions>,
        #[command(flatten)]
        keep: retention::KeepArgs,
        /// Show the members and runs that this would give, and change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show the members, retention policy and next runs of a group
    Show {
        /// Its name or id
        group: String,
        /// How many days of runs to list
        #[arg(long, default_value_t = PREVIEW_DAYS)]
        days: u32,
        #[command(flatten)]
        connection: Connection,
    },
    /// Retention policies: how many recovery points groups keep
    #[command(subcommand)]
    Retention(retention::Command),
    /// Stop the runs of a group until it is resumed; jobs that have been created continue
    Pause {
        /// Its name or id
        group: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Resume the schedule of a paused group
    Resume {
        /// Its name or id
        group: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Remove a protection group
    Remove {
        /// Its name or id
        group: String,
        /// Keep the recovery points of its VMs
        #[arg(long)]
        keep_points: bool,
        /// Delete the recovery points of its VMs, too, even the last ones. They can be undeleted like other deleted points
        #[arg(long, conflicts_with = "keep_points")]
        delete_points: bool,
        /// Show what becomes of its VMs and their off-site copies, and change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// List protection groups
    List(Connection),
    /// List the runs of groups with their results, newest first
    Runs(runs::RunsArgs),
}

#[derive(Serialize)]
struct GroupListOutput {
    groups: Vec<Group>,
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Create { name, mut options, keep, dry_run, connection } => {
            if !options.settings.selects_vms() {
                return Err(CommandError::usage(format!(
                    "the group {name:?} would protect nothing"
                ))
                .hint("Name its VMs with --vm, or a pattern with --match '*'."));
            }
            options.settings.name = Some(name.clone());
            let changes = options.into_changes(None, None)?;
            let rule = keep.rule(None)?;
            let request = rpc::ChangeGroupRequest { changes: Some(changes), ..Default::default() };
            let operator = connection.open()?;
            if !json {
                warn_of_similar_name(&operator, &name, "").await?;
            }
            if dry_run {
                return preview(&operator, request, PREVIEW_DAYS, rule, json).await;
            }
            let reply = operator.change_group(request).await?;
            losses::warn(reply.copy_loss.as_ref().filter(|_| !json));
            let group = reply.group.clone().unwrap_or_default();
            let name = &group.name;
            if rule.is_some() {
                let request = rpc::SetRetentionRequest { group: group.group_id.clone(), rule };
                operator.set_retention(request).await.map_err(|error| {
                    CommandError::from(error)
                        .during(format!(
                            "the group {name:?} is created, but keeps all its recovery points"
                        ))
                        .hint(format!(
                            "Set its retention policy with `outrider group retention set {}`.",
                            quote(name)
                        ))
                })?;
            }
            changed(&reply, json);
            if !json {
                shown::runs(&group);
                eprintln!("it keeps {}", retention::describe(rule));
                if rule.is_none() {
                    output::note(format_args!(
                        "without a retention policy, its recovery points will fill the storage. \
                         Set one with `outrider group retention set {} --keep-daily 14`",
                        quote(&group.name)
                    ));
                }
            }
            if !json && group.vms.is_empty() {
                explain_empty_group(&operator, &group).await;
            } else if !json {
                eprintln!("created; run it now with `outrider backup run --group {}`", quote(name));
            }
        }
        Command::Edit {
            group,
            name,
            removed,
            only_for,
            like_group,
            replace,
            mut options,
            keep,
            dry_run,
            connection,
        } => {
            let operator = connection.open()?;
            let known = known(&operator, &group).await?;
            if keep.is_given() && (only_for.is_some() || like_group.is_some()) {
                return Err(CommandError::usage("retention is set for the whole group")
                    .hint("Change it in a command of its own, or give the VM its own group."));
            }
            let rule = keep.change_of(&operator, &known.group_id).await?;
            let mut policy = known.policy.clone();
            if let Some(vm) = &only_for {
                options.check_for_one_vm()?;
                let vms = operator.vms(vm).await?;
                policy = policy_of_member(known.clone(), |key| {
                    vms.iter().any(|vm| vm.key.as_ref() == Some(key))
                });
            }
            if like_group.is_some() && !options.settings.policy.is_empty() {
                return Err(CommandError::usage("--like-group takes no options of the policy")
                    .hint("Change the policy of the group in a command of its own."));
            }
            let chunk_size = options.settings.policy.chunk_size;
            if !json && chunk_size.is_some_and(|new| policy.iter().any(|old| old.chunk_size != new))
            {
                eprintln!(
                    "note: a VM whose chunk size changes is read and stored in full by its next backup, and shares no data with recovery points of another size"
                );
            }
            if !json && let Some(name) = &name {
                warn_of_similar_name(&operator, name, &known.group_id).await?;
            }
            (options.settings.name, options.settings.remove_vms) = (name, removed);
            options.settings.only_for = only_for.or(like_group).unwrap_or_default();
            let consent = lists::Consent {
                replace: replace || dry_run,
                reduce_protection: options.settings.reduce_protection || dry_run,
            };
            let changes = options.into_changes(Some(&known), policy)?;
            let request =
                rpc::ChangeGroupRequest { group, changes: Some(changes), ..Default::default() };
            let trial = rpc::ChangeGroupRequest { preview: true, ..request.clone() };
            if dry_run {
                let code = preview(&operator, request, PREVIEW_DAYS, rule, json).await?;
                let planned_group = operator.change_group(trial).await?.group;
                lists::accept_dropped(&known, &planned_group.unwrap_or_default(), consent)?;
                if rule.is_some() && !json {
                    retention::count_expiring(&operator, known.group_id, rule).await?;
                }
                return Ok(code);
            }
            let mut reply = operator.change_group(trial).await?;
            // A change of retention alone leaves one audit entry.
            if rule.is_none() || !reply.unchanged {
                lists::accept_dropped(&known, &reply.group.unwrap_or_default(), consent)?;
                reply = operator.change_group(request).await?;
                losses::warn(reply.copy_loss.as_ref().filter(|_| !json));
            }
            if !json && reply.group.as_ref().is_some_and(|it| it.policy != known.policy) {
                let own = |vm: &&rpc::Vm| known.own_policies.iter().any(|it| it.vm == vm.key);
                for rpc::Vm { name, .. } in operator.vms("").await?.iter().filter(own) {
                    eprintln!("note: {name:?} keeps its own policy, which --like-group removes");
                }
            }
            if rule.is_some() {
                let request = rpc::SetRetentionRequest { group: known.group_id, rule };
                let set = operator.set_retention(request).await.map_err(|error| {
                    CommandError::from(error).during("all but the retention policy is changed")
                })?;
                (reply.unchanged, reply.retention) = (false, set.effect);
            }
            changed(&reply, json);
            if !json && let Some(group) = &reply.group {
                shown::runs(group);
            }
            if rule.is_some() && !json {
                eprintln!("it keeps {}", retention::describe(rule));
            }
            if !json && reply.unchanged {
                eprintln!("unchanged; the group has these settings already");
            } else if !json {
                eprintln!("changed; this applies to runs that begin from now on");
            }
        }
        Command::Show { group, days, connection } => {
            let changes = Some(rpc::GroupChanges::default());
            let request = rpc::ChangeGroupRequest { group, changes, ..Default::default() };
            return preview(&connection.open()?, request, days, None, json).await;
        }
        Command::Retention(command) => return retention::run(command, json).await,
        Command::Pause { group, connection } => pause(&connection, group, true, json).await?,
        Command::Resume { group, connection } => pause(&connection, group, false, json).await?,
        Command::Remove { group, keep_points, delete_points, dry_run, connection } => {
            let operator = connection.open()?;
            let request = |preview| rpc::ChangeGroupRequest {
                group: group.clone(),
                delete: true,
                preview,
                ..Default::default()
            };
            let plan = operator.change_group(request(true)).await?;
            losses::warn(plan.copy_loss.as_ref().filter(|_| !json));
            if dry_run {
                shown::planned_deletion(&plan, json);
                return Ok(ExitCode::SUCCESS);
            }
            let points = plan.points;
            if points > 0 && !keep_points && !delete_points {
                return Err(CommandError::refused(format!(
                    "there are recovery points ({points}) of the VMs of protection group {group:?}"
                ))
                .hint("Use --keep-points to delete the group and keep them, or --delete-points to delete them, too."));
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
        Command::Runs(args) => return runs::run(args, json).await,
        Command::List(connection) => {
            let groups = connection.open()?.groups().await?;
            if json {
                output::result(true, &GroupListOutput { groups: outrider_api::list(&groups) });
            } else {
                shown::list(&groups);
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// `own_id` is that of the group that gets the name; empty for a new group.
async fn warn_of_similar_name(
    operator: &Operator,
    name: &str,
    own_id: &str,
) -> Result<(), CommandError> {
    let groups = operator.groups().await?;
    let others = groups.iter().filter(|group| group.group_id != own_id);
    let names = others.map(|group| group.name.as_str());

    if let Some(warning) = outrider_api::text::similar_group_warning(name, names) {
        output::note(warning);
    }
    Ok(())
}

/// Names the matching VMs that other groups keep, by previewing the command that would move them.
/// The group exists by now, so a failed preview does not fail the command.
async fn explain_empty_group(operator: &Operator, group: &rpc::Group) {
    eprintln!("created, but it has no VM now; it takes each matching VM that no earlier group has");

    let later_rank = group.rank.saturating_add(1);
    for other in operator.groups().await.unwrap_or_default() {
        if other.vms.is_empty() || other.rank > group.rank {
            continue;
        }

        let request = rpc::ChangeGroupRequest {
            group: other.group_id,
            changes: Some(rpc::GroupChanges { rank: Some(later_rank), ..Default::default() }),
            preview: true,
            ..Default::default()
        };
        let Ok(preview) = operator.change_group(request).await else { continue };
        let matching = preview.moves.iter().filter(|vm| vm.to == group.name);
        let mut names = Vec::from_iter(matching.map(|vm| vm.name.as_str()));
        if names.len() > MAX_NAMED_VMS {
            names.truncate(MAX_NAMED_VMS);
            names.push("and more");
        }

        if !names.is_empty() {
            output::note(format_args!(
                "matching VMs stay in group {:?}, which comes first: {}. Move them with \
                 `outrider group edit {} --order {later_rank}`",
                other.name,
                names.join(", "),
                quote(&other.name)
            ));
        }
    }
}

/// Shows a group as it would be after `request`. `rule`: its retention policy, if that is to change.
async fn preview(
    operator: &Operator,
    request: rpc::ChangeGroupRequest,
    days: u32,
    rule: Option<rpc::RetentionRule>,
    json: bool,
) -> CommandResult {
    let reply =
        operator.change_group(rpc::ChangeGroupRequest { preview: true, days, ..request }).await?;
    shown::preview(&reply, &operator.vms("").await?, json);
    if !json {
        losses::warn(reply.copy_loss.as_ref());
        let id = reply.group.unwrap_or_default().group_id;
        let stored =
            operator.retention_rules().await?.into_iter().find(|group| group.group_id == id);
        println!("\nkeeps {}", retention::describe(rule.or_else(|| stored?.rule)));
    }
    Ok(ExitCode::SUCCESS)
}

async fn pause(
    connection: &Connection,
    group: String,
    paused: bool,
    json: bool,
) -> Result<(), CommandError> {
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
async fn delete_points_of(operator: &Operator, group: rpc::Group) -> Result<(), CommandError> {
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

async fn known(operator: &Operator, group: &str) -> Result<rpc::Group, CommandError> {
    let found = operator.groups().await?;
    let name = crate::show::spelling(group, found.iter().map(|known| &known.name))?;
    found.into_iter().find(|g| g.name == name || g.group_id == group).ok_or_else(|| {
        CommandError::refused(format!("no protection group {group:?} is known"))
            .with_code(outrider_proto::error_code::UNKNOWN_GROUP.code)
    })
}
