//! `outrider group retention`

use std::collections::{BTreeSet, HashMap};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use outrider_api::retention::{GroupRetentionList, RetentionChange, RetentionPreview};
use outrider_api::text;
use outrider_client::Operator;
use outrider_proto::rpc;
use outrider_settings::retention::{RetentionChanges, RetentionRule};
use outrider_terminal::{CommandError, CommandResult, output};

use super::effect;
use crate::connect::Connection;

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
    pub(super) fn is_given(&self) -> bool {
        self.keep_all || !self.changes.is_empty()
    }

    /// The new rule of a group, if the options change it.
    pub(super) async fn change_of(
        &self,
        operator: &Operator,
        group_id: &str,
    ) -> Result<Option<rpc::RetentionRule>, CommandError> {
        let mut rules = operator.retention_rules().await?.into_iter();
        let now = rules.find(|group| group.group_id == group_id).and_then(|group| group.rule);
        Ok(self.rule(now)?.filter(|rule| *rule != now.unwrap_or_default()))
    }

    /// Applies the options to the rule `now`. `None` if no option was given.
    pub(super) fn rule(
        &self,
        now: Option<rpc::RetentionRule>,
    ) -> Result<Option<rpc::RetentionRule>, CommandError> {
        let rule = self.changes.applied_to(now.unwrap_or_default().into());
        if rule.keeps_all() && !self.changes.is_empty() {
            return Err(CommandError::usage("this retention policy would keep nothing")
                .hint("Give at least one number above 0, or --keep-all to keep every point."));
        }
        Ok(self.is_given().then(|| rule.into()))
    }
}

pub(crate) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Set { group, keep, dry_run: true, connection } => {
            let show =
                Command::Show { vm: None, group: Some(group), expiring: false, keep, connection };
            return Box::pin(run(show, json)).await;
        }
        Command::Show { vm, group, expiring, keep, connection } => {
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
                output::result(true, &RetentionPreview::new(&points));
                return Ok(ExitCode::SUCCESS);
            }
            print(&points);
            eprintln!("{gone} of {all} recovery points expire");
        }
        Command::Set { group, keep, connection, .. } => {
            let operator = connection.open()?;
            let group = set(&operator, &group, &keep).await?.ok_or_else(|| {
                CommandError::usage("no number is given")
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
                output::result(true, &GroupRetentionList { groups: outrider_api::list(&groups) });
                return Ok(ExitCode::SUCCESS);
            }
            let rows = groups.into_iter().map(|g| {
                let keeps = describe(g.rule);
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
) -> Result<Vec<rpc::KeptPoint>, CommandError> {
    let points = operator.explain_retention(request.clone()).await?.points;
    if !keep.is_given() {
        return Ok(points);
    }
    let vm = |kept: &rpc::KeptPoint| text::vm_key(kept.point.as_ref().and_then(|p| p.vm.as_ref()));
    let mut group_of = HashMap::new();
    for group in operator.groups().await? {
        group_of
            .extend(group.vms.iter().map(|vm| (text::vm_key(Some(vm)), group.group_id.clone())));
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

pub(super) async fn count_expiring(
    operator: &Operator,
    group: String,
    rule: Option<rpc::RetentionRule>,
) -> Result<(), CommandError> {
    let request = rpc::ExplainRetentionRequest { group, ..Default::default() };
    let before = operator.explain_retention(request.clone()).await?.points;
    let after =
        operator.explain_retention(rpc::ExplainRetentionRequest { rule, ..request }).await?.points;
    let [due, gone] = [&before, &after].map(|points| {
        let expiring = points.iter().filter(|it| it.state == "expires");
        BTreeSet::from_iter(expiring.filter_map(|it| Some(&it.point.as_ref()?.point_id)))
    });
    let caused = gone.difference(&due).count();
    eprintln!("{caused} of {} recovery points would expire because of this change", after.len());
    let already_due = (gone.len() - caused) as u64;
    effect::print(Some(&rpc::RetentionEffect { already_due, ..Default::default() }));
    Ok(())
}

/// Shows a group's rule, and what its change does to the recovery points.
fn changed(group: &rpc::GroupRetention, json: bool) {
    let effect = group.effect.as_ref();
    if json {
        output::result(true, &RetentionChange::from(group));
        return;
    }
    println!("{}  keeps {}", group.group_name, describe(group.rule));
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
) -> Result<Option<rpc::GroupRetention>, CommandError> {
    let rules = operator.retention_rules().await?;
    let name = crate::show::spelling(group, rules.iter().map(|rule| &rule.group_name))?;
    let now = rules.into_iter().find(|g| g.group_name == name || g.group_id == group);
    let Some(rule) = keep.rule(now.and_then(|g| g.rule))? else { return Ok(None) };
    let request = rpc::SetRetentionRequest { group: group.to_owned(), rule: Some(rule) };
    Ok(Some(operator.set_retention(request).await?))
}

pub(super) fn describe(rule: Option<rpc::RetentionRule>) -> String {
    RetentionRule::from(rule.unwrap_or_default()).to_string()
}

/// A table of points with their states.
pub fn print(points: &[rpc::KeptPoint]) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_of_zeros_is_refused_and_only_keep_all_keeps_everything() {
        let now = Some(rpc::RetentionRule { last: 5, ..Default::default() });
        let rule = |last, keep_all| {
            KeepArgs { changes: RetentionChanges { last, ..Default::default() }, keep_all }
                .rule(now)
                .ok()
        };
        assert_eq!(rule(None, false), Some(None));
        assert_eq!(rule(Some(0), false), None);
        assert_eq!(rule(None, true), Some(Some(rpc::RetentionRule::default())));
    }
}
