//! `outrider group retention`

use std::process::ExitCode;

use clap::{Args, Subcommand};
use outrider_api as api;
use outrider_client::Operator;
use outrider_settings::retention::{RetentionChanges, RetentionRule};
use outrider_terminal::{CommandError, CommandResult, output};

use super::{effect, not_empty};
use crate::connect::Connection;

/// Recovery points in one answer.
const PAGE_POINTS: usize = 1_000;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show which recovery points are kept, which expire, and why; changes nothing. Options count as they do for `set`
    Show {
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
        /// Show which recovery points would expire, and change nothing
        #[arg(long)]
        dry_run: bool,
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

#[derive(Debug, Args)]
pub(crate) struct KeepArgs {
    #[command(flatten)]
    changes: RetentionChanges,
    /// Keep every recovery point until it is deleted by hand; the default of a new group
    #[arg(long, conflicts_with = "RetentionChanges")]
    keep_all: bool,
}

impl KeepArgs {
    /// `None` if no option was given.
    pub(super) fn changes(&self) -> Option<RetentionChanges> {
        (self.keep_all || !self.changes.is_empty()).then_some(self.changes)
    }

    /// Applies the options to the rule `now`. `None` if no option was given.
    pub(super) fn rule(&self, now: RetentionRule) -> Result<Option<RetentionRule>, CommandError> {
        let rule = self.changes().map(|changes| changes.applied_to(now));

        if rule.is_some_and(RetentionRule::keeps_all) && !self.keep_all {
            return Err(CommandError::usage("this retention policy would keep nothing")
                .hint("Give at least one number above 0, or --keep-all to keep every point."));
        }
        Ok(rule)
    }

    /// Checks the options against the rule of a group, or against all rules if it is empty.
    async fn check(&self, operator: &Operator, group: &str) -> Result<(), CommandError> {
        // Only zeros can empty a rule.
        if self.rule(RetentionRule::default()).is_ok() {
            return Ok(());
        }

        let rules = operator.retention_rules().await?;
        let name = crate::show::spelling(group, rules.iter().map(|rule| &rule.name))?;
        for rule in &rules {
            if group.is_empty() || rule.name == name || rule.group_id == group {
                self.rule(rule.keep)?;
            }
        }
        Ok(())
    }
}

pub(crate) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Set { group, keep, dry_run: true, connection } => {
            let request = api::RetentionPreviewRequest { group, ..Default::default() };
            show(&connection.open()?, request, &keep, json).await?;
        }
        Command::Show { vm, group, expiring, keep, connection } => {
            let request = api::RetentionPreviewRequest {
                vm: vm.unwrap_or_default(),
                group: group.unwrap_or_default(),
                list: if expiring { api::ListedPoints::Expiring } else { api::ListedPoints::All },
                ..Default::default()
            };
            show(&connection.open()?, request, &keep, json).await?;
        }
        Command::Set { group, keep, connection, .. } => {
            let operator = connection.open()?;
            let changes = keep.changes().ok_or_else(|| {
                CommandError::usage("no number is given")
                    .hint("For example --keep-daily 14, or --keep-all.")
            })?;
            keep.check(&operator, not_empty(&group)?).await?;

            let call = api::retention_calls::change().of(&group);
            changed(&operator.call(call, &changes).await?, json);
        }
        Command::Accept { group, vm, connection } => {
            let call = api::retention_calls::accept().of(&group);
            let request = api::AcceptRetentionRequest { vm: vm.unwrap_or_default() };
            changed(&connection.open()?.call(call, &request).await?, json);
        }
        Command::List(connection) => {
            let groups = connection.open()?.retention_rules().await?;
            if json {
                output::result(true, &api::GroupRetentionList { groups });
                return Ok(ExitCode::SUCCESS);
            }
            let rows = groups.into_iter().map(|it| [it.name, it.keep.to_string(), it.group_id]);
            output::table(["group", "keeps", "id"], rows.collect()).print();
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the points that `request` asks for, as they would be after `set` with these options for
/// their groups.
async fn show(
    operator: &Operator,
    mut request: api::RetentionPreviewRequest,
    keep: &KeepArgs,
    json: bool,
) -> Result<(), CommandError> {
    if request.vm.is_empty() {
        keep.check(operator, &request.group).await?;
    } else if keep.rule(RetentionRule::default()).is_err() {
        for vm in operator.vms(&request.vm).await? {
            keep.check(operator, &vm.group_id).await?;
        }
    }

    request.keep = keep.changes();
    request.limit = Some(PAGE_POINTS);
    let mut preview = api::RetentionPreview::default();
    loop {
        preview.append(operator.call(api::retention_calls::preview(), &request).await?);
        if preview.next_vm.is_empty() {
            break;
        }
        request.from_vm.clone_from(&preview.next_vm);
    }

    if json {
        output::result(true, &preview);
    } else {
        print(&preview.points);
        eprintln!("{} of {} recovery points expire", preview.expiring, preview.total);
    }
    Ok(())
}

/// Says how many points of a group's present members a new rule would let expire.
pub(super) async fn count_expiring(
    operator: &Operator,
    group: String,
    rule: RetentionRule,
) -> Result<(), CommandError> {
    let keep = Some(rule.into());
    let list = api::ListedPoints::None;
    let request = api::RetentionPreviewRequest { group, keep, list, ..Default::default() };
    let api::RetentionPreview { expiring, already_due, total, .. } =
        operator.call(api::retention_calls::preview(), &request).await?;

    let caused = expiring - already_due;
    eprintln!("{caused} of {total} recovery points would expire because of this change");
    let already_due = Some(already_due as u64);
    effect::print(&api::RetentionEffect { already_due, ..Default::default() });
    Ok(())
}

/// Shows a group's rule, and what its change does to the recovery points.
fn changed(change: &api::RetentionChange, json: bool) {
    if json {
        return output::result(true, change);
    }

    println!("{}  keeps {}", change.group.name, change.group.keep);
    if change.effect.expiring == Some(0) {
        eprintln!("0 recovery points expire now");
    }
    effect::print(&change.effect);
}

/// A table of points with their states.
pub fn print(points: &[api::RetainedPoint]) {
    let rows = points.iter().map(|kept| {
        let point = &kept.point;
        let until = match kept.state {
            api::RetentionState::Deleted => {
                format!(", can come back until {}", output::time(kept.removed_after_unix_ms))
            }
            _ => String::new(),
        };
        [
            point.point_id.clone(),
            point.vm_name.clone(),
            output::time(point.taken_unix_ms),
            format!("{}{until}", kept.state),
            kept.reasons.join("; "),
        ]
    });
    output::table(["point", "vm", "taken", "state", "why"], rows.collect()).print();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_of_zeros_is_refused_and_only_keep_all_keeps_everything() {
        let now = RetentionRule { last: 5, ..Default::default() };
        let rule = |last, keep_all| {
            KeepArgs { changes: RetentionChanges { last, ..Default::default() }, keep_all }
                .rule(now)
                .ok()
        };
        assert_eq!(rule(None, false), Some(None));
        assert_eq!(rule(Some(0), false), None);
        assert_eq!(rule(None, true), Some(Some(RetentionRule::default())));
    }
}
