//! Where an operation leaves the VM, and with which data. Pure.

use outrider_proto::ids::VmKey;
use outrider_proto::rpc::{PlanItem, StandbyOperation as Kind};
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::retention::moment;
use outrider_state::standby::Operation;
use outrider_state::workloads::BranchKind;

use super::plan::host_of;
use super::warnings::{lacking_disks, started_point};
use super::{resync_point, wanted_point};

/// The result of an operation that succeeds.
#[derive(Debug, Clone)]
pub struct Destination {
    pub host: String,
    pub point: DataSource,
    /// What is lost and what is kept. Empty for a routine operation.
    pub data: String,
    pub starts_vm: bool,
}

/// The data that the VM on the destination has.
#[derive(Debug, Clone)]
pub enum DataSource {
    /// No disk is written.
    Unchanged,
    LastBackup,
    /// A standby keeps the data of a point that was deleted.
    Point {
        id: String,
        taken_ms: u64,
    },
}

impl From<&Point> for DataSource {
    fn from(point: &Point) -> Self {
        Self::Point { id: point.id.to_string(), taken_ms: point.taken_ms }
    }
}

impl Destination {
    /// `key` has a standby.
    pub fn of(state: &State, key: &VmKey, operation: &Operation) -> Self {
        let standby = &state.standbys.vms[key];
        let home = host_of(state, key).unwrap_or(&operation.options.to_host);
        let standby_host = state.moved_standby_host(standby).unwrap_or(&standby.host);
        let source = |point: Option<&Point>| point.map_or(DataSource::Unchanged, DataSource::from);
        let held = match &standby.report {
            report if report.point_id.is_empty() => DataSource::Unchanged,
            report => {
                DataSource::Point { id: report.point_id.clone(), taken_ms: report.taken_unix_ms }
            }
        };

        let (host, point) = match operation.kind {
            Kind::PlannedFailover => (&standby.host, DataSource::LastBackup),
            Kind::UnplannedFailover if standby.failover.is_none() || operation.point.is_some() => {
                let started = started_point(state, standby, operation);
                (&standby.host, started.map_or(held, DataSource::from))
            }
            Kind::Failback if state.is_standby_lost(standby) => {
                (home, source(standby.active().and_then(|active| state.latest(active))))
            }
            Kind::Failback => (home, DataSource::LastBackup),
            Kind::Undo => match standby.overwritten.filter(|_| standby.failover.is_some()) {
                Some(id) => {
                    let taken_ms = state.points.get(&id).map_or(0, |point| point.taken_ms);
                    (home, DataSource::Point { id: id.to_string(), taken_ms })
                }
                None => (home, DataSource::Unchanged),
            },
            Kind::Test | Kind::Verify => (&standby.host, held),
            Kind::Update => (&standby.host, source(wanted_point(state, key, standby))),
            Kind::Resync => (&standby.host, source(resync_point(state, key, standby))),
            _ => (standby_host, DataSource::Unchanged),
        };

        let starts_vm = matches!(
            operation.kind,
            Kind::Test
                | Kind::PlannedFailover
                | Kind::UnplannedFailover
                | Kind::Failback
                | Kind::Undo
        );
        let data = fate_of_data(state, key, operation, &point);
        Self { host: host.clone(), point, data, starts_vm }
    }

    /// Its lines in a plan.
    pub(super) fn items(&self) -> Vec<PlanItem> {
        let point = match &self.point {
            DataSource::Unchanged => "",
            DataSource::LastBackup => "a last backup, which is taken after the shutdown",
            DataSource::Point { id, .. } => id,
        };

        let lines = [("host", self.host.as_str()), ("point", point), ("data", self.data.as_str())];
        let lines = lines.into_iter().filter(|(_, text)| !text.is_empty());
        lines.map(|(kind, text)| PlanItem::new(kind, text)).collect()
    }
}

fn fate_of_data(state: &State, key: &VmKey, operation: &Operation, point: &DataSource) -> String {
    let standby = &state.standbys.vms[key];

    match (operation.kind, point) {
        (Kind::PlannedFailover, _) if lacking_disks(state, key, operation) > 0 => {
            "the disks that are not backed up stay behind, and the VM runs without them".into()
        }
        (Kind::PlannedFailover, _) => "nothing is lost".into(),
        (Kind::UnplannedFailover, DataSource::Point { taken_ms, .. }) => {
            let mut lost =
                format!("the standby lacks what was written after {}", moment(*taken_ms));
            if standby.failover.is_some() {
                lost += "; the running standby is shut down, and its changes are kept only as \
                         recovery points";
            }
            lost
        }
        (Kind::UnplannedFailover, _) => "the standby starts as it is".into(),
        (Kind::Failback, DataSource::LastBackup) => format!(
            "the original gets all changes of the standby; the original's present data is kept as \
             recovery points of \"{}\"",
            BranchKind::Original.label(&standby.name)
        ),
        (Kind::Failback, _) => "the original gets the data of the standby's last backup".into(),
        (Kind::Undo, _) if standby.failover.is_none() => {
            "the VM is not failed over: the original starts as it is".into()
        }
        (Kind::Undo, _) => {
            // The recorded time is that of the last change to another point, or of a late report.
            let since = if standby.follows_failed_failback() {
                "the failed failback"
            } else {
                "it first took the original's place"
            };
            format!(
                "all changes of the standby since {since} are discarded, and kept only as \
                 recovery points of \"{}\"",
                BranchKind::Standby.label(&standby.name)
            )
        }
        (Kind::Commit, _) => "nothing is deleted, but you can no longer fail back".into(),
        _ => String::new(),
    }
}
