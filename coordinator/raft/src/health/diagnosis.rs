//! Finds the impaired member by comparing the members' reports. Pure.

use std::time::Duration;

use super::timeouts::QuorumDisks;
use super::{HealthReport, millis};
use crate::peers::PeerView;

/// A member is slow if it takes this long, and [`SLOW_FACTOR`] times as long as a quorum of others.
pub(crate) const MIN_SLOW_MS: u64 = 150;
const SLOW_FACTOR: u64 = 10;
/// A disk that takes this long hangs, whatever the others do.
const HUNG_MS: u64 = 30_000;
/// Members notice within this time of each other that storage nodes have started or stopped.
const STORAGE_PATH_MS: u64 = 8_000;
/// How long a report counts. A slow member misses some questions.
const REPORT_TTL: Duration = Duration::from_secs(10);
/// The number of checks after which an impairment is shown, and after which it is withdrawn.
const CHECKS_BEFORE_ALARM: u32 = 12;

/// What keeps a running member from working properly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Impairment {
    Disk {
        flush_ms: u64,
    },
    /// The process gets too little processor time.
    Starved {
        lag_ms: u64,
    },
    /// Calls from one member to another fail or crawl.
    PeerPath {
        from: u64,
        to: u64,
    },
    /// It reaches no storage node, so it could neither admit one nor write state backups.
    StoragePath,
    /// This many agents and storage nodes cannot reach it.
    ClientPath {
        members: usize,
        example: String,
    },
}

/// Smooths the findings about one member.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// Checks that found a fault, less those that found none.
    checks: u32,
    pub(super) established: Option<Impairment>,
}

impl Evidence {
    pub(super) fn add(&mut self, found: Option<Impairment>) {
        self.checks = match found {
            Some(_) => CHECKS_BEFORE_ALARM.min(self.checks + 1),
            None => self.checks.saturating_sub(1),
        };
        if matches!(self.checks, 0 | CHECKS_BEFORE_ALARM) {
            self.established = found;
        }
    }
}

impl PeerView {
    pub(super) fn health(&self) -> Option<&HealthReport> {
        self.heard.filter(|heard| self.member && *heard < REPORT_TTL)?;
        self.facts.as_ref()?.health.as_ref()
    }
}

/// The reports of the members that can be part of a quorum.
pub(super) fn voters(views: &[PeerView]) -> impl Iterator<Item = (u64, &HealthReport)> + Clone {
    let voting = views.iter().filter(|view| view.votes);
    let voting = voting.filter(|view| view.facts.as_ref().is_some_and(|facts| facts.takes_part));
    voting.filter_map(|view| Some((view.id, view.health()?)))
}

pub(super) fn quorum(views: &[PeerView]) -> usize {
    views.iter().filter(|view| view.votes).count() / 2 + 1
}

/// The time for a flush, or to be scheduled, on the slowest member of the fastest quorum.
pub(super) fn quorum_flush(views: &[PeerView]) -> Duration {
    let mut times: Vec<u64> = voters(views).map(|(_, it)| it.flush_ms.max(it.lag_ms)).collect();
    times.sort_unstable();
    Duration::from_millis(times.get(quorum(views) - 1).copied().unwrap_or_default())
}

/// Why a quorum of other members works much better than this one.
pub(super) fn outlier(views: &[PeerView], id: u64) -> Option<Impairment> {
    let view = views.iter().find(|view| view.id == id)?;
    let own = view.health()?;
    let others = voters(views).filter(|(other, _)| *other != id);
    let is_slow = |own_ms: u64, time: fn(&HealthReport) -> u64| {
        let faster = others.clone().filter(|(_, other)| time(other) <= own_ms / SLOW_FACTOR);
        own_ms >= MIN_SLOW_MS && faster.count() >= quorum(views)
    };
    // Starvation makes the disk and the network seem slow, too.
    if is_slow(own.lag_ms, |other| other.lag_ms) {
        return Some(Impairment::Starved { lag_ms: own.lag_ms });
    }

    // On a shared array, each member has the slowest flush now and then. So a disk is worse than the
    // others only if it hangs, if all its flushes are slow, or if it alone stalls again and again.
    let history = own.flushes;
    let is_hung = own.flush_ms >= millis(QuorumDisks::of(views).stall_limit());
    let lasting_ms = if is_hung { own.flush_ms } else { history.steady_ms };
    let recurring_ms = own.flush_ms.min(history.recurring_ms);
    if is_slow(lasting_ms, |other| other.flush_ms)
        || is_slow(recurring_ms, |other| other.flushes.slowest_ms)
    {
        return Some(Impairment::Disk { flush_ms: own.flush_ms });
    }

    let storage_path_is = |it: &HealthReport, expected| {
        it.storage_path.is_some_and(|(works, ms)| works == expected && ms >= STORAGE_PATH_MS)
    };
    if storage_path_is(own, false)
        && others.clone().filter(|(_, it)| storage_path_is(it, true)).count() >= quorum(views)
    {
        return Some(Impairment::StoragePath);
    }
    let fails = |from: &HealthReport, to| from.unreachable.contains(&to) || from.slow.contains(&to);
    let connected = others.clone().filter(|(_, from)| {
        others.clone().filter(|(to, _)| !fails(from, *to)).count() >= quorum(views)
    });
    let broken = connected.filter_map(|(other, health)| match fails(health, id) {
        true => Some(Impairment::PeerPath { from: other, to: id }),
        false => fails(own, other).then_some(Impairment::PeerPath { from: id, to: other }),
    });
    broken.clone().next().filter(|_| view.reachable && broken.count() >= quorum(views))
}

/// What is wrong with a member. A fault between two members is ascribed to one of them.
pub(super) fn diagnose(views: &[PeerView], id: u64) -> Option<Impairment> {
    let own = views.iter().find(|view| view.id == id)?.health()?;
    let hung = || (own.flush_ms >= HUNG_MS).then_some(Impairment::Disk { flush_ms: own.flush_ms });
    let peer_path = || {
        let mut missed = views.iter().filter(|it| it.reachable && own.unreachable.contains(&it.id));
        let to = missed.find(|to| {
            let is_mutual = to.health().is_some_and(|it| it.unreachable.contains(&id));
            outlier(views, to.id).is_none() && !(is_mutual && to.id < id)
        })?;
        Some(Impairment::PeerPath { from: id, to: to.id })
    };
    let client_path = || {
        voters(views).find_map(|(_, health)| {
            let clients = health.cut_off.get(&id)?;
            let example = clients.lasting.clone()?;
            Some(Impairment::ClientPath { members: clients.members, example })
        })
    };
    outlier(views, id).or_else(hung).or_else(peer_path).or_else(client_path)
}

/// A member that clients reach while they search for `leader` in vain, and that fewer agents and
/// storage nodes miss. `may_follow_one`: a single client is reason enough.
pub(super) fn better_connected(
    views: &[PeerView],
    leader: u64,
    may_follow_one: bool,
) -> Option<u64> {
    let missed_by = |id| {
        let reports = voters(views).filter_map(|(_, health)| health.cut_off.get(&id));
        reports.map(|clients| clients.members).max().unwrap_or_default()
    };
    let asked = voters(views).filter(|(id, health)| {
        health.cut_off.get(&leader).is_some_and(|clients| clients.is_searching)
            && outlier(views, *id).is_none()
    });
    let (missed, id) = asked.map(|(id, _)| (missed_by(id), id)).min()?;
    let now = missed_by(leader);
    (missed < now.max(1) && (may_follow_one || now > 1)).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::CutOffClients;
    use crate::health::FlushHistory;
    use crate::peers::MemberFacts;

    fn members(count: usize, report: impl Fn(u64, &mut HealthReport)) -> Vec<PeerView> {
        let view = |id| {
            let mut health = HealthReport::default();
            report(id, &mut health);
            let facts =
                MemberFacts { takes_part: true, health: Some(health), ..Default::default() };
            let (heard, facts) = (Some(Duration::ZERO), Some(facts));
            let view = PeerView { id, heard, facts, ..PeerView::default() };
            PeerView { member: true, votes: true, reachable: true, ..view }
        };
        (0..count as u64).map(view).collect()
    }

    /// The members that get an alarm, and those that would give up leadership.
    fn verdicts(views: &[PeerView]) -> [Vec<u64>; 2] {
        [diagnose, outlier].map(|judge| {
            views.iter().map(|view| view.id).filter(|id| judge(views, *id).is_some()).collect()
        })
    }

    #[test]
    fn a_disk_is_slow_only_beside_a_faster_quorum() {
        let check = |times: &[u64], expected: [&[u64]; 2], shared| {
            let views = members(times.len(), |id, it| {
                let flush_ms = times[id as usize];
                it.flush_ms = flush_ms;
                it.flushes = FlushHistory {
                    steady_ms: flush_ms,
                    slowest_ms: flush_ms,
                    recurring_ms: flush_ms,
                };
            });
            assert_eq!(verdicts(&views), expected, "{times:?}");
            assert_eq!(quorum_flush(&views).as_millis(), shared, "{times:?}");
        };
        check(&[300, 2, 3], [&[0], &[0]], 3);
        check(&[40, 0, 0], [&[], &[]], 0);
        check(&[3_000, 900, 500], [&[], &[]], 900);
        check(&[900, 900, 1], [&[], &[]], 900);
        check(&[900, 900, 1, 1, 1], [&[0, 1], &[0, 1]], 1);
        check(&[9_000], [&[], &[]], 9_000);
        check(&[40_000], [&[0], &[]], 40_000);
    }

    #[test]
    fn a_member_without_storage_gives_way_only_to_others_that_have_had_it_for_a_while() {
        for (others, count) in [((true, 60_000), 1), ((true, 2_000), 0), ((false, 60_000), 0)] {
            let views = members(3, |id, it| {
                it.storage_path = Some(if id == 0 { (false, 60_000) } else { others });
            });
            assert_eq!(verdicts(&views), [vec![0; count], vec![0; count]], "{others:?}");
        }
    }

    #[test]
    fn a_network_fault_is_ascribed_to_one_member() {
        let check = |cuts: &[(u64, u64)], expected: [&[u64]; 2]| {
            let views = members(3, |id, it| {
                it.unreachable = cuts.iter().filter(|cut| cut.0 == id).map(|cut| cut.1).collect();
            });
            assert_eq!(verdicts(&views), expected, "{cuts:?}");
        };
        check(&[(0, 2), (1, 2)], [&[2], &[2]]);
        check(&[(2, 0), (2, 1)], [&[2], &[2]]);
        check(&[(2, 1)], [&[2], &[]]);
        check(&[(2, 1), (1, 2)], [&[1], &[]]);
        let overloaded = members(3, |id, it| {
            (it.lag_ms, it.slow) = (900, (0..3).filter(|other| *other != id).collect());
        });
        assert!(verdicts(&overloaded).iter().all(Vec::is_empty));
    }

    #[test]
    fn leadership_moves_only_to_a_member_that_fewer_clients_miss() {
        let successor = |missed: [usize; 3], may_follow_one| {
            let views = members(3, |id, it| {
                for (other, members) in (0..).zip(missed).filter(|(other, _)| *other != id) {
                    let clients = CutOffClients { members, lasting: None, is_searching: true };
                    it.cut_off.insert(other, clients);
                }
            });
            better_connected(&views, 0, may_follow_one)
        };
        assert_eq!(successor([5, 1, 0], false), Some(2));
        assert_eq!(successor([2, 2, 2], true), None);
        assert_eq!(successor([0, 0, 1], true), Some(1), "for an operator");
        assert_eq!(successor([1, 0, 0], false), None);
    }

    #[test]
    fn a_single_check_neither_raises_nor_ends_an_impairment() {
        let (mut evidence, fault) = (Evidence::default(), Some(Impairment::Disk { flush_ms: 500 }));
        for found in [fault, None] {
            for _ in 0..CHECKS_BEFORE_ALARM {
                assert_ne!(evidence.established, found);
                evidence.add(found.clone());
            }
            assert_eq!(evidence.established, found);
        }
    }
}
