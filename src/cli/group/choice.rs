//! Options that choose a group's VMs and its schedule.

use std::time::Duration;

use clap::Args;
use jiff::tz::TimeZone;
use outrider_proto::rpc;

/// Which VMs belong to a group besides those that are named. `''` empties a list.
#[derive(Debug, Args)]
pub(in crate::cli) struct Choice {
    /// A pattern of names with * and ?; VMs created later are included
    #[arg(long = "match", value_name = "PATTERN")]
    names: Vec<String>,
    /// Only VMs on hosts with such a name; alone: all of them. A VM that moves to another host leaves the group
    #[arg(long = "host", value_name = "PATTERN")]
    hosts: Vec<String>,
    /// Only VMs of clusters (or stand-alone hosts) with such a name; alone: all of them
    #[arg(long = "cluster", value_name = "PATTERN")]
    realms: Vec<String>,
    /// Only VMs with such a label, a word of their notes in Hyper-V like `backup=gold`; alone: all of them
    #[arg(long = "label", alias = "notes", value_name = "PATTERN")]
    labels: Vec<String>,
    /// Only VMs with a disk in such a folder or volume, like `C:\ClusterStorage\Volume1`; alone: all of them
    #[arg(long = "folder", alias = "csv", value_name = "PATTERN")]
    folders: Vec<String>,
    /// Only VMs whose group (role) in the failover cluster has such a name; alone: all of them
    #[arg(long = "cluster-group", value_name = "PATTERN")]
    cluster_groups: Vec<String>,
    /// Not VMs with such a name, unless they are added with --vm
    #[arg(long = "except", value_name = "PATTERN")]
    except: Vec<String>,
    /// Not VMs with such a label, unless they are added with --vm
    #[arg(long = "except-label", value_name = "PATTERN")]
    except_labels: Vec<String>,
    /// Take VMs out of other groups that they were added to with --vm
    #[arg(long = "move")]
    take: bool,
    /// Of the groups whose patterns match a VM the one with the lowest number has it, then the oldest (0 unless given)
    #[arg(long, value_name = "NUMBER")]
    order: Option<u32>,
    /// Remarks for people
    #[arg(long, value_name = "TEXT")]
    remarks: Option<String>,
}

impl Choice {
    /// Whether these options choose no VM.
    pub(super) fn is_empty(&self) -> bool {
        [&self.names, &self.hosts, &self.realms, &self.labels, &self.folders, &self.cluster_groups]
            .iter()
            .all(|patterns| patterns.is_empty())
    }

    pub(super) fn changes(self) -> rpc::GroupChanges {
        rpc::GroupChanges {
            name_patterns: texts(self.names),
            host_patterns: texts(self.hosts),
            realm_patterns: texts(self.realms),
            label_patterns: texts(self.labels),
            folder_patterns: texts(self.folders),
            cluster_group_patterns: texts(self.cluster_groups),
            except_patterns: texts(self.except),
            except_label_patterns: texts(self.except_labels),
            take: self.take,
            rank: self.order,
            remarks: self.remarks,
            ..Default::default()
        }
    }
}

/// When a group runs. `''` empties a list.
#[derive(Debug, Args)]
pub(in crate::cli) struct Times {
    /// How often to back up, 0s only when asked
    #[arg(long, value_parser = crate::cli::duration, value_name = "TIME", conflicts_with = "rules")]
    every: Option<Duration>,
    /// When to back up, such as `daily at 22:00`, `mon-fri at 12:00,20:00`, `monthly on last fri at 23:00` or
    /// `full sun at 02:00`; may be given several times
    #[arg(long = "schedule", value_name = "RULE")]
    rules: Vec<String>,
    /// Time zone of the schedule, such as Europe/Berlin; a group that has none yet gets this machine's
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Hours in which runs may start, such as `20:00-06:00`, `mon-fri 20:00-06:00` or `sat,sun`
    #[arg(long = "hours", value_name = "HOURS")]
    hours: Vec<String>,
    /// Hours in which the first full backup of a VM may start, such as `sat,sun`; those of all runs unless given
    #[arg(long = "first-full-hours", value_name = "HOURS")]
    first_full_hours: Vec<String>,
    /// Stop backups that still run at the end of their hours; they continue in the next ones
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    stop_at_end: Option<bool>,
    /// Days without runs: `2026-12-24`, `12-25` in every year, or `12-24..01-02`
    #[arg(long = "blackout", value_name = "DAYS")]
    blackouts: Vec<String>,
}

impl Times {
    /// `group`: the group as it is; `None` for a new one.
    pub(super) fn apply(self, changes: &mut rpc::GroupChanges, group: Option<&rpc::Group>) {
        let here = || TimeZone::system().iana_name().map(str::to_owned);
        let needs_zone = self.needs_zone(group);
        changes.zone = self.zone.or_else(|| needs_zone.then(here).flatten());
        let every = self.every.map(|every| match every {
            Duration::ZERO => String::new(),
            every => format!("every {}", humantime::format_duration(every)),
        });
        changes.rules = texts(every.map_or(self.rules, |every| vec![every]));
        changes.hours = texts(self.hours);
        changes.blackouts = texts(self.blackouts);
        changes.first_full_hours = texts(self.first_full_hours);
        changes.stop_at_end = self.stop_at_end;
    }

    /// Whether the group gets this machine's time zone. The zone also decides where the days of
    /// retention begin, so an existing group gets it only with its first local times.
    fn needs_zone(&self, group: Option<&rpc::Group>) -> bool {
        let lists = [&self.hours, &self.blackouts, &self.first_full_hours];
        let is_local = lists.into_iter().flatten().any(|text| !text.is_empty())
            || self.rules.iter().any(|rule| rule.contains(':'));
        match group {
            Some(group) => group.zone.is_empty() && group.schedule.is_none() && is_local,
            None => is_local || self.every.is_some() || !self.rules.is_empty(),
        }
    }
}

fn texts(texts: Vec<String>) -> Option<rpc::Texts> {
    (!texts.is_empty()).then_some(rpc::Texts { texts })
}
