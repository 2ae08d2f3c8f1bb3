//! Finds the disk or the network path that explains the members' reports.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use outrider_proto::rpc::{DiskHealth, StorageStatus};

use crate::alarm::{Alarm, AlarmCode};

/// A probe or a report that is overdue by this long hangs.
const HANG_TIME: Duration = Duration::from_secs(15);
/// The same for a probe, if there is no other node or the others are slow, too.
const SHARED_HANG_TIME: Duration = Duration::from_secs(45);
/// A probe of this length explains why other members have found the node slow.
const STALL_TIME: Duration = Duration::from_secs(5);
/// A slow disk needs this many times as long as the others, in [`SLOW_PROBES`] probes in a row.
const SLOW_FACTOR: u32 = 10;
const SLOW_PROBES: usize = 4;
/// Shorter probes are never slow.
const MIN_SLOW_SSD: Duration = Duration::from_millis(100);
const MIN_SLOW_HDD: Duration = Duration::from_millis(800);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Member {
    Host(String),
    Storage(String),
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(name) => write!(f, "host {name}"),
            Self::Storage(name) => write!(f, "storage node {name}"),
        }
    }
}

/// A fault that one member has reported about another.
pub(super) struct Path<'a> {
    pub(super) from: Member,
    pub(super) to: Member,
    /// Empty if the path is only slow.
    pub(super) error: &'a str,
}

#[derive(Debug)]
pub(super) enum Diagnosis {
    HungDisk {
        folders: String,
    },
    SlowDisk {
        folders: String,
        own: Duration,
        usual: Duration,
    },
    /// The node keeps its stream open, but sends no reports.
    Silent,
    Paths {
        others: BTreeSet<Member>,
        /// An error of one path; `None` if any is only slow.
        error: Option<String>,
        /// Whether most of the other storage nodes are among `others`.
        is_isolated: bool,
    },
}

/// Judges a node by its last report, whose age is `silence`, beside the disks of the others.
pub(super) fn of_node<'a>(
    status: Option<&StorageStatus>,
    silence: Duration,
    others: impl Iterator<Item = &'a DiskHealth>,
    was_sick: bool,
) -> Option<Diagnosis> {
    let Some(status) = status else { return (silence >= HANG_TIME).then_some(Diagnosis::Silent) };
    let disk = status.disk.as_ref()?;
    let mut others = Vec::from_iter(others.filter_map(usual_time));
    others.sort_unstable();
    let usual = others.get(others.len() / 2).copied();
    let limit = usual.map_or(Duration::MAX, |usual| usual.saturating_mul(SLOW_FACTOR));
    if Duration::from_millis(disk.waiting_ms) >= limit.clamp(HANG_TIME, SHARED_HANG_TIME) {
        return Some(Diagnosis::HungDisk { folders: disk.folders.clone() });
    }
    if silence >= Duration::from_millis(status.next_report_ms) + HANG_TIME {
        return Some(Diagnosis::Silent);
    }
    // Four very slow probes would take minutes.
    let (last, fastest) = (probes(disk).next_back()?, probes(disk).min()?);
    let own = if last >= HANG_TIME { last } else { fastest };
    let limit = limit.max(if disk.is_hdd { MIN_SLOW_HDD } else { MIN_SLOW_SSD });
    let is_slow = (last >= HANG_TIME || disk.probe_us.len() >= SLOW_PROBES)
        && own >= if was_sick { limit / 3 } else { limit };
    let usual = usual.filter(|_| is_slow)?;
    Some(Diagnosis::SlowDisk { folders: disk.folders.clone(), own, usual })
}

pub(super) fn has_stalled(status: &StorageStatus) -> bool {
    status.disk.as_ref().is_some_and(|disk| latest_time(disk) >= STALL_TIME)
}

fn probes(disk: &DiskHealth) -> impl DoubleEndedIterator<Item = Duration> {
    disk.probe_us.iter().map(|us| Duration::from_micros(*us))
}

fn latest_time(disk: &DiskHealth) -> Duration {
    probes(disk).next_back().unwrap_or_default().max(Duration::from_millis(disk.waiting_ms))
}

/// The median, or the latest time if that is longer: slowness may just be reaching all nodes.
fn usual_time(disk: &DiskHealth) -> Option<Duration> {
    let mut times = Vec::from_iter(probes(disk));
    times.sort_unstable();
    Some(latest_time(disk).max(*times.get(times.len() / 2)?))
}

/// Blames as few members as explain all paths: each time, the one with the most partners.
pub(super) fn of_paths(mut paths: Vec<Path<'_>>, nodes: usize) -> Vec<(Member, Diagnosis)> {
    let mut found = Vec::new();
    loop {
        let partners = |member: &Member| -> BTreeSet<Member> {
            let own = paths.iter().filter(|path| path.from == *member || path.to == *member);
            own.map(|path| if path.to == *member { &path.from } else { &path.to }.clone()).collect()
        };
        let is_target = |member: &Member| paths.iter().any(|path| path.to == *member);
        let members = BTreeSet::from_iter(paths.iter().flat_map(|path| [&path.from, &path.to]));
        let worst = members.into_iter().max_by_key(|one| (partners(one).len(), is_target(one)));
        let Some(member) = worst.cloned() else { return found };
        let others = partners(&member);
        let own = Vec::from_iter(paths.extract_if(.., |it| it.from == member || it.to == member));
        let inbound = own.iter().max_by_key(|path| path.to == member);
        let error = inbound.filter(|_| own.iter().all(|path| !path.error.is_empty()));
        let error = error.map(|path| path.error.to_owned());
        let peers = others.iter().filter(|other| matches!(other, Member::Storage(_))).count();
        let is_isolated = peers >= 2 && 2 * peers >= nodes;
        found.push((member, Diagnosis::Paths { others, error, is_isolated }));
    }
}

impl Diagnosis {
    pub(super) fn concerns_all_clients(&self) -> bool {
        !matches!(self, Self::Paths { is_isolated: false, .. })
    }

    pub(super) fn is_slowness(&self) -> bool {
        matches!(self, Self::SlowDisk { .. } | Self::Paths { error: None, .. })
    }

    pub(super) fn state(&self) -> &'static str {
        match self {
            Self::HungDisk { .. } | Self::Silent => "hung",
            Self::SlowDisk { .. } | Self::Paths { error: None, .. } => "slow",
            Self::Paths { .. } => "unreachable",
        }
    }

    pub(super) fn alarm(&self, member: &Member) -> Alarm {
        let check_disk = "check that disk, its controller or storage network, and the machine's \
                          load; the node catches up by itself afterwards";
        let (what, next) = match self {
            Self::HungDisk { folders } => (
                format!("the disk of {member} hangs: I/O in {folders} does not complete"),
                check_disk,
            ),
            Self::SlowDisk { folders, own, usual } => (
                format!(
                    "the disk of {member} is slow: one block in {folders} takes {} ms, and {} ms \
                     on the other nodes",
                    own.as_millis(),
                    usual.as_millis().max(1)
                ),
                check_disk,
            ),
            Self::Silent => (
                format!(
                    "{member} is connected but has stopped reporting, as it does when the disk of \
                     its `data_dir` hangs"
                ),
                check_disk,
            ),
            Self::Paths { others, error, .. } => {
                let others = Vec::from_iter(others.iter().map(Member::to_string)).join(", ");
                let path = format!("the network path between {member} and {others}");
                match error {
                    Some(error) => (
                        format!("{path} does not carry UDP ({error})"),
                        "check firewalls, routes and the `advertise` addresses in both directions; \
                         `outrider storage probe` tests them",
                    ),
                    None => (
                        format!("{path} is far slower than the other paths"),
                        "check that link's speed and packet loss, and the load of both machines; \
                         `outrider storage probe` tests it",
                    ),
                }
            }
        };
        let object = match member {
            Member::Host(name) => format!("host/{name}"),
            Member::Storage(name) => format!("storage/{name}"),
        };
        Alarm::new(AlarmCode::StorageUnhealthy, object, what, next)
    }
}
