//! Which threats the state has now.

use std::collections::BTreeMap;

use outrider_proto::ids::VmKey;

use super::{Threat, ThreatOutcome, ThreatSubject};
use crate::State;
use crate::findings::{Dismissal, Finding, Mark};
use crate::points::Point;

/// By the listed instance of their workload.
type Sightings<'s> = BTreeMap<(&'s VmKey, ThreatSubject), Threat>;

impl State {
    pub(super) fn sighted_threats(&self, now: u64) -> Sightings<'_> {
        let mut sightings = Sightings::new();

        for (held, change) in self.unusual_changes() {
            let has_change = |point: &&Point| {
                self.change_before(point).is_some_and(|(before, _)| before.id == held.id)
            };
            let changed = self.points.of(&held.vm).filter(has_change);
            let began_ms = changed.map(|point| point.taken_ms).min().unwrap_or(change.noticed_ms);

            let subject = ThreatSubject::UnusualChange { held: held.id };
            self.sight(&mut sightings, &held.vm, subject, began_ms, change.noticed_ms);
        }
        for vm in self.exposed_vms() {
            self.sight_findings(&mut sightings, vm, now);
        }
        sightings
    }

    /// The rules of which a workload has only dismissed findings, each with the last dismissal.
    pub(super) fn dismissed_rules(&self, vm: &VmKey) -> BTreeMap<&str, &Dismissal> {
        let mut dismissals = BTreeMap::<_, &Dismissal>::new();
        for finding in self.findings_of(vm) {
            let Some(dismissal) = &finding.dismissal else { continue };
            let last = dismissals.entry(finding.rule.as_str()).or_insert(dismissal);
            if last.at_ms < dismissal.at_ms {
                *last = dismissal;
            }
        }

        for finding in self.findings_of(vm).filter(|finding| finding.is_open()) {
            dismissals.remove(finding.rule.as_str());
        }
        dismissals
    }

    /// A finding is a threat while the VM's data descends from it. One in points that the VM has left
    /// behind is over when it is noticed, and is sighted only that once.
    fn sight_findings<'s>(&'s self, sightings: &mut Sightings<'s>, vm: &'s VmKey, now: u64) {
        let mut sight = |findings: Vec<&Finding>, marks: Vec<&Mark>, end: Option<_>| {
            let of_findings = findings.into_iter().map(|finding| {
                let subject = ThreatSubject::Finding { rule: finding.rule.clone() };
                (subject, finding.first().taken_ms, finding.noticed_ms)
            });
            let of_marks = marks.into_iter().map(|mark| {
                let subject =
                    ThreatSubject::Mark { point: mark.place.id, reason: mark.reason.clone() };
                (subject, mark.place.taken_ms, mark.at_ms)
            });

            for (subject, began_ms, noticed_ms) in of_findings.chain(of_marks) {
                self.sight(sightings, vm, subject, began_ms, noticed_ms).end.clone_from(&end);
            }
        };

        let recorded = self.threats.findings_revision;
        let findings = self.findings_of(vm).filter(|new| new.is_open() && new.revision > recorded);
        let marks = self.marks_of(vm).filter(|new| new.is_suspect() && new.revision > recorded);
        sight(findings.collect(), marks.collect(), Some((now, ThreatOutcome::Cleared)));

        let (findings, marks) = self.causes_on_disks(vm);
        sight(findings, marks, None);
    }

    fn sight<'s, 'm>(
        &'s self,
        sightings: &'m mut Sightings<'s>,
        vm: &'s VmKey,
        subject: ThreatSubject,
        began_ms: u64,
        noticed_ms: u64,
    ) -> &'m mut Threat {
        let vm = self.listed_instance(vm);
        let threat = sightings.entry((vm, subject.clone())).or_insert_with(|| {
            let listed_name = self.vms.get(vm).map(|listed| listed.name.clone());
            let name_in_point = || self.points.of(vm).next().map(|point| point.vm_name.clone());
            let vm_name = listed_name.or_else(name_in_point).unwrap_or_else(|| vm.to_string());

            Threat { subject, vm_name, began_ms, noticed_ms, end: None }
        });

        threat.began_ms = threat.began_ms.min(began_ms);
        threat.noticed_ms = threat.noticed_ms.min(noticed_ms);
        threat
    }
}
