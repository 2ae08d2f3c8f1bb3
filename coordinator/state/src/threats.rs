//! The history of unusual changes, findings and marks, for reports and the audit log. A record
//! outlasts its alarm and its recovery points.
//!
//! Recording begins with the first [`Change::RecordThreats`](crate::Change::RecordThreats), so the
//! entries of earlier releases replay unchanged. From then on, the command that raises or ends an
//! alarm also updates its record. The leader proposes that change again if an alarm has come or gone
//! in another way, such as an import.

mod sightings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use imbl::OrdMap;
use outrider_proto::ids::{PointId, VmKey};
use serde::{Deserialize, Serialize};

use crate::access::audit::{AuditCategory, AuditEntry, LEADER};
use crate::findings::Dismissal;
use crate::retention::moment;
use crate::{Outcome, State};

/// Of one workload. Beyond this, its oldest findings are given up.
const MAX_ENDED: usize = 256;
/// Of the rules in one audit entry.
const MAX_NAMED_RULES: usize = 5;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ThreatHistory {
    /// Also decides whether [proofs of restores](crate::points::proofs) are recorded.
    pub is_recording: bool,
    /// Findings and marks up to this revision are recorded, also those that were over at once.
    pub findings_revision: u64,
    /// By the instance that had the points then, in the order in which they were noticed.
    #[serde(with = "crate::pairs")]
    pub vms: OrdMap<VmKey, Vec<Threat>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Threat {
    pub subject: ThreatSubject,
    pub vm_name: String,
    /// When the first affected point was taken.
    pub began_ms: u64,
    pub noticed_ms: u64,
    pub end: Option<(u64, ThreatOutcome)>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ThreatSubject {
    UnusualChange {
        held: PointId,
    },
    /// All files that one rule has matched. Their paths need a higher role than a report does.
    Finding {
        rule: String,
    },
    Mark {
        point: PointId,
        reason: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ThreatOutcome {
    /// An operator has cleared the change or removed the mark, or the VM's data no longer descends
    /// from the finding.
    Cleared,
    Expected,
    Dismissed {
        reason: String,
    },
}

impl ThreatHistory {
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_recording
    }
}

impl Threat {
    /// Continues or ends an open threat. `of_changes` is the outcome of an unusual change.
    fn follow(&mut self, sighted: Option<Self>, of_changes: &ThreatOutcome, now: u64) {
        if let Some(sighted) = sighted {
            // A scan of older points may have found the file there, too.
            self.began_ms = self.began_ms.min(sighted.began_ms);
            self.end = sighted.end;
        } else if matches!(self.subject, ThreatSubject::UnusualChange { .. }) {
            self.end = Some((now, of_changes.clone()));
        } else {
            self.end = Some((now, ThreatOutcome::Cleared));
        }
    }

    /// A finding may also be dismissed after the VM was restored from an earlier point.
    fn follow_dismissal(&mut self, dismissals: &BTreeMap<&str, &Dismissal>) {
        if let ThreatSubject::Finding { rule } = &self.subject
            && let Some((_, outcome @ ThreatOutcome::Cleared)) = &mut self.end
            && let Some(dismissal) = dismissals.get(rule.as_str())
        {
            *outcome = ThreatOutcome::Dismissed { reason: dismissal.reason.clone() };
        }
    }

    /// Whether a point of that time may have been affected, for all that is known now.
    pub fn casts_doubt_on(&self, taken_ms: u64) -> bool {
        match &self.end {
            None => taken_ms >= self.began_ms,
            Some((ended_ms, ThreatOutcome::Cleared)) => {
                (self.began_ms..=*ended_ms).contains(&taken_ms)
            }
            Some((_, ThreatOutcome::Expected | ThreatOutcome::Dismissed { .. })) => false,
        }
    }
}

/// What an update of the history has found, by workload.
#[derive(Default)]
struct ThreatNews {
    raised: BTreeMap<VmKey, Vec<Threat>>,
    ended: Vec<(VmKey, Threat)>,
}

impl State {
    /// The history with what is not recorded yet, so that a report never disagrees with the alarms.
    pub fn threats_until(&self, now: u64) -> ThreatHistory {
        self.updated_threats(&ThreatOutcome::Cleared, now).0
    }

    /// Whether [`Change::RecordThreats`](crate::Change::RecordThreats) would change anything.
    pub fn has_unrecorded_threats(&self) -> bool {
        !self.threats.is_recording || self.threats_until(u64::MAX).vms != self.threats.vms
    }

    /// The records of all instances of a workload.
    pub(crate) fn threats_of<'s>(&'s self, vm: &'s VmKey) -> impl Iterator<Item = &'s Threat> {
        let instances = self.workloads.instances(vm).iter();

        instances.filter_map(|instance| self.threats.vms.get(instance)).flatten()
    }

    pub(crate) fn begin_recording_threats(&mut self, now: u64) -> Outcome {
        if !self.threats.is_recording {
            self.record_earlier_proofs();
            self.threats.is_recording = true;
        }
        self.record_threats(now);
        Outcome::Done
    }

    /// Follows a command that may have raised or ended an alarm.
    pub(crate) fn record_threats(&mut self, now: u64) {
        self.record_threats_as(&ThreatOutcome::Cleared, now);
    }

    /// `outcome` is that of the unusual changes that have ended.
    pub(crate) fn record_threats_as(&mut self, outcome: &ThreatOutcome, now: u64) {
        if !self.threats.is_recording {
            return;
        }
        let (history, news) = self.updated_threats(outcome, now);
        self.threats = history;

        for (vm, threat) in &news.ended {
            self.void_proofs_of_removed_points(vm, threat);
        }
        for raised in news.raised.values() {
            self.audit_threats(raised, now);
        }
    }

    fn updated_threats(&self, outcome: &ThreatOutcome, now: u64) -> (ThreatHistory, ThreatNews) {
        let mut sightings = self.sighted_threats(now);
        let mut history = self.threats.clone();
        history.findings_revision = self.findings.revision();
        let mut news = ThreatNews::default();

        for (vm, recorded) in &self.threats.vms {
            let workload = self.listed_instance(vm);
            let dismissals = self.dismissed_rules(workload);

            let mut threats = recorded.clone();
            for threat in &mut threats {
                let was_open = threat.end.is_none();
                if was_open {
                    let sighted = sightings.remove(&(workload, threat.subject.clone()));
                    threat.follow(sighted, outcome, now);
                }
                threat.follow_dismissal(&dismissals);
                if was_open && threat.end.is_some() {
                    news.ended.push((workload.clone(), threat.clone()));
                }
            }

            drop_old_threats(&mut threats, self.jobs.pruned().ended_until_ms);
            if threats.is_empty() {
                history.vms.remove(vm);
            } else if threats != *recorded {
                history.vms.insert(vm.clone(), threats);
            }
        }

        for ((vm, _), threat) in sightings {
            history.vms.entry(vm.clone()).or_default().push(threat.clone());
            news.raised.entry(vm.clone()).or_default().push(threat);
        }
        (history, news)
    }

    /// One scan makes one entry for a VM. A mark has the entry of its operator.
    fn audit_threats(&mut self, raised: &[Threat], now: u64) {
        let mut audit = |action: &str, threat: &Threat, details: String| {
            let began = moment(threat.began_ms);
            self.audit.add(AuditEntry {
                at_ms: now,
                by: LEADER.to_owned(),
                action: action.to_owned(),
                object: format!("{}{details}, in the recovery point of {began}", threat.vm_name),
                category: AuditCategory::Alarm,
                ..AuditEntry::default()
            });
        };

        let mut findings = Vec::new();
        for threat in raised {
            match &threat.subject {
                ThreatSubject::UnusualChange { .. } => {
                    audit("detect unusual change", threat, String::new());
                }
                ThreatSubject::Finding { rule } => findings.push((threat, rule.as_str())),
                ThreatSubject::Mark { .. } => {}
            }
        }

        if let Some((first, _)) = findings.iter().min_by_key(|(threat, _)| threat.began_ms) {
            let rules = findings.iter().take(MAX_NAMED_RULES).map(|(_, rule)| *rule);
            let rules = rules.map(|rule| if rule.is_empty() { "unlisted rules" } else { rule });
            let rules = Vec::from_iter(rules).join(", ");
            let details = match findings.len().saturating_sub(MAX_NAMED_RULES) {
                0 => format!(": {rules}"),
                more => format!(": {rules} and {more} more rules"),
            };
            audit("report finding", first, details);
        }
    }
}

/// No report reaches back before `horizon_ms`.
fn drop_old_threats(threats: &mut Vec<Threat>, horizon_ms: u64) {
    threats.retain(|threat| threat.end.as_ref().is_none_or(|(at_ms, _)| *at_ms >= horizon_ms));

    let ended = threats.iter().filter(|threat| threat.end.is_some()).count();
    let mut surplus = ended.saturating_sub(MAX_ENDED);
    threats.retain(|threat| {
        // A flood of findings must not displace the record of an encryption.
        let is_finding = matches!(threat.subject, ThreatSubject::Finding { .. });
        let is_dropped = surplus > 0 && threat.end.is_some() && is_finding;
        surplus -= usize::from(is_dropped);
        !is_dropped
    });
}
