//! Hosts that were compromised, and the recovery points that they could have forged.
//!
//! Such a host can store wrong content under the id of a right chunk, which storage nodes cannot
//! detect. So all keys are replaced: later backups compute other ids, and share nothing with what the
//! host has stored. No record is removed or overwritten, because that would let a stolen operator's
//! identity destroy locked points.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{DomainId, PointId, VmKey};
use outrider_proto::source::guest_realm;
use serde::{Deserialize, Serialize};

use super::keys::{DedupDomain, GroupKeys};
use crate::offsite::PointVerdict;
use crate::points::Point;
use crate::points::verification::VerificationLevel;
use crate::{Outcome, Refusal, State};

/// An operator's decision to distrust a host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DistrustRequest {
    pub host: String,
    pub since_ms: u64,
    pub by: String,
    /// The successor of each domain in use.
    pub keys: BTreeMap<DomainId, (DomainId, DedupDomain)>,
}

/// A period in which a host was not to be trusted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SecurityIncident {
    pub host: String,
    since_ms: u64,
    until_ms: u64,
    /// The domains whose keys it may know.
    domains: BTreeSet<DomainId>,
    /// The VMs that it has backed up. Their later incremental backups inherit what it stored.
    pub vms: BTreeSet<VmKey>,
}

impl State {
    /// The domains in which new backups are stored.
    pub fn domains_in_use(&self) -> BTreeSet<DomainId> {
        let own = self.groups.values().filter_map(|group| group.domain);
        let own = own.chain(self.guests.values().map(|guest| guest.domain));
        own.chain(self.shared_domain.or(self.first_domain())).collect()
    }

    fn first_domain(&self) -> Option<DomainId> {
        self.keys.as_ref().map(|keys| keys.default_domain)
    }

    pub(crate) fn distrust(&mut self, new: DistrustRequest, now: u64) -> Outcome {
        let DistrustRequest { host, since_ms, by, keys } = new;
        if !self.domains_in_use().iter().all(|domain| keys.contains_key(domain)) {
            return Refusal::KeysChanged.into();
        }
        let vms = self.worked_on(&host, since_ms);
        let was_member = self.forget_host(&host, &by, true, now) == Outcome::Done;
        if !was_member {
            // A repeated command can widen the period, and needs no further keys.
            // A host that has worked since then knows the current ones.
            let last = self.incidents.iter().rposition(|known| known.host == host);
            let is_over =
                |at: &usize| self.worked_on(&host, self.incidents[*at].until_ms + 1).is_empty();
            if let Some(known) = last.filter(is_over).map(|at| &mut self.incidents[at]) {
                known.since_ms = known.since_ms.min(since_ms);
                known.vms.extend(vms);
                let widened = known.clone();
                self.distrust_copies(&widened);
                return Outcome::Done;
            }
            if self.worked_on(&host, 0).is_empty() {
                return Refusal::UnknownHost(host).into();
            }
        }
        let domains = self.keys.iter().flat_map(|keys| keys.domains.keys().copied()).collect();
        let incident = SecurityIncident { host, since_ms, until_ms: now, domains, vms };
        self.incidents.push(incident.clone());
        self.distrust_copies(&incident);
        let successor = |old: Option<DomainId>| Some(keys.get(&old?)?.0);
        self.shared_domain = successor(self.shared_domain.or(self.first_domain()));
        for group in self.groups.values_mut() {
            group.domain = successor(group.domain);
        }
        for guest in self.guests.values_mut() {
            guest.domain = successor(Some(guest.domain)).unwrap_or(guest.domain);
        }
        for (id, mut domain) in keys.into_values() {
            let owner = self.guests.iter().find(|(_, guest)| guest.domain == id);
            domain.guest = owner.map(|(name, _)| guest_realm(name)).unwrap_or_default();
            self.add_domain(GroupKeys::Own(id, Box::new(domain)));
        }
        Outcome::Done
    }

    /// The VMs for which a host has made a recovery point or run a job since this time.
    fn worked_on(&self, host: &str, since_ms: u64) -> BTreeSet<VmKey> {
        let points = self.stored_points().filter(|point| {
            point.committed_ms >= since_ms && point.hosts.iter().any(|name| name == host)
        });
        let jobs = self.jobs.iter().filter(|job| {
            let mut attempts = job.attempts.iter().filter(|attempt| attempt.host == host);
            attempts.any(|attempt| attempt.ended_ms == 0 || attempt.ended_ms >= since_ms)
        });
        points.map(Point::origin).chain(jobs.map(|job| &job.vm)).cloned().collect()
    }

    /// The incident that makes a point suspect. A restore checks each chunk against its id, so it
    /// clears a point whose ids a trusted host has computed.
    pub fn incident_of(&self, point: &Point) -> Option<&SecurityIncident> {
        self.incidents.iter().find(|incident| {
            let domain = point.domain.or(self.first_domain());
            let restored = self
                .verifications
                .points
                .get(&point.id)
                .and_then(|v| v.get(&VerificationLevel::Restore));
            let is_cleared = !incident.vms.contains(point.origin())
                && restored.is_some_and(|c| c.failure.is_empty() && c.at_ms > incident.until_ms);
            point.committed_ms >= incident.since_ms
                && domain.is_some_and(|domain| incident.domains.contains(&domain))
                && !is_cleared
        })
    }

    /// Why a point may be forged or lack writes, and what to do.
    pub fn suspicion(&self, point: &Point) -> Option<String> {
        self.suspect_verdict(point).map(|verdict| verdict.suspicion)
    }

    /// Of several suspicions, one that no restore clears.
    pub(crate) fn suspect_verdict(&self, point: &Point) -> Option<PointVerdict> {
        let incident = self.incident_of(point).map(|it| it.verdict(point.id, point.origin()));
        let all = [
            incident,
            self.mismatch_verdict(&point.id),
            self.carried_suspicion(&point.id).cloned(),
        ];
        all.into_iter().flatten().min_by_key(|verdict| verdict.restore_clears)
    }

    fn distrust_copies(&mut self, incident: &SecurityIncident) {
        self.suspect_copies(|id, copy| {
            let is_affected = (incident.since_ms..=incident.until_ms).contains(&copy.taken_ms);
            is_affected.then(|| incident.verdict(id, &copy.vm))
        });
    }
}

impl SecurityIncident {
    fn verdict(&self, point: PointId, vm: &VmKey) -> PointVerdict {
        let (host, restore_clears) = (&self.host, !self.vms.contains(vm));
        let suspicion = match restore_clears {
            false => format!(
                "distrusted host {host} has worked on this VM and may have forged its content; \
                 restore an older point, or inspect the restored VM"
            ),
            true => format!(
                "it may share chunks that distrusted host {host} has stored; check it with \
                 `outrider verify restore --point {point}`"
            ),
        };
        PointVerdict { suspicion, restore_clears, ..PointVerdict::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Change;
    use crate::testing::World;

    #[test]
    fn a_host_that_has_returned_worked_and_left_is_a_new_incident() {
        let mut w = World::new();
        let distrust = |w: &mut World| {
            let new = DistrustRequest {
                host: "hv1".into(),
                since_ms: 0,
                by: "ann".into(),
                keys: BTreeMap::new(),
            };
            assert_eq!(w.apply(Change::Distrust(Box::new(new))), Outcome::Done);
            w.state.incidents.len()
        };
        let (host, first) = (w.state.hosts["hv1"].clone(), w.vm(1, "hv1"));
        w.leased(&first, "hv1");
        assert_eq!((distrust(&mut w), distrust(&mut w)), (1, 1));

        w.state.hosts.insert("hv1".into(), host);
        let second = w.vm(2, "hv1");
        w.leased(&second, "hv1");
        w.state.forget_host("hv1", "ann", true, w.now);
        assert_eq!((distrust(&mut w), distrust(&mut w)), (2, 2));
    }
}
