//! The result of each scanned recovery point, and the findings that its matches become.
//!
//! A guest decides how many files match and how long their names are, so all of this has bounds.
//! What does not fit is never dropped silently: it becomes a finding without a file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::scan::{
    Coverage, FileMatch, GuestPath, MAX_LISTED_MATCHES, MAX_LISTED_UNREAD, PointScan, UnreadPart,
};
use serde::{Deserialize, Serialize};

use super::{Finding, FindingId, Ledger, PointPlace, RuleSetRef};
use crate::points::Point;
use crate::{Outcome, State};

/// Rule sets whose results one point keeps, and that one finding names.
const MAX_RULE_SETS: usize = 8;
/// Bytes of a path, a rule's name or a reason. A longer one loses its middle.
const MAX_TEXT_BYTES: usize = 600;
/// Bytes of the matches' texts in one entry of the Raft log.
const MAX_RECORD_BYTES: usize = 300 << 10;
/// Rules that one record names for its unlisted matches.
const MAX_UNLISTED_RULES: usize = 100;

/// Up to here, each matching file is a finding.
const ROOM_FOR_FILES: Room = Room { of_vm: 2000, of_fabric: 30_000 };
/// Beyond that and up to here, a rule still gets its first file, and one finding for all others.
const ROOM_FOR_RULES: Room = Room { of_vm: 3000, of_fabric: 50_000 };

/// Bytes of the lists of all instances. Each gets an equal share, within these limits.
const LIST_BYTES_OF_FABRIC: usize = 64 << 20;
const MIN_LIST_BYTES: usize = 32 << 10;
const MAX_LIST_BYTES: usize = 2 << 20;

/// A number of findings.
#[derive(Debug, Clone, Copy)]
struct Room {
    of_vm: usize,
    of_fabric: usize,
}

/// The scan of one point, within the bounds of a log entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScanRecord {
    rules: RuleSetRef,
    scan: PointScan,
    /// Whether a text was shortened.
    is_shortened: bool,
}

/// What one rule set has found in one point.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScanResult {
    pub rules: RuleSetRef,
    pub at_ms: u64,
    /// With the dismissed and the unlisted ones.
    pub match_count: u64,
    pub coverage: Coverage,
    /// The key of its [`ScanLists`]. Empty if nothing has matched, and all was read.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    lists: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ScanLists {
    /// Derived from the other fields.
    key: String,
    findings: Arc<[FindingId]>,
    unread: Arc<[UnreadPart]>,
    /// Whether they give back the scan exactly.
    is_exact: bool,
}

impl ScanRecord {
    pub fn new(mut rules: RuleSetRef, mut scan: PointScan) -> Self {
        shorten(&mut rules.name);
        scan.match_count = scan.match_count.max(scan.matches.len() as u64);
        scan.unread.truncate(MAX_LISTED_UNREAD);

        let mut is_shortened = false;
        for found in &mut scan.matches {
            is_shortened |= shorten(&mut found.rule) | shorten_path(&mut found.file);
        }
        for part in &mut scan.unread {
            is_shortened |= shorten_path(&mut part.place);
            shorten(&mut part.reason);
        }

        if scan.match_count > scan.matches.len() as u64 && scan.unlisted_rules.is_empty() {
            scan.unlisted_rules.push(String::new());
        }
        let surplus = take_surplus(&mut scan.matches);
        let mut unlisted_rules = BTreeSet::from_iter(surplus.into_iter().map(|found| found.rule));
        for mut rule in std::mem::take(&mut scan.unlisted_rules) {
            shorten(&mut rule);
            unlisted_rules.insert(rule);
        }

        // The empty name comes first, and stands for the rules that are cut off.
        if unlisted_rules.len() > MAX_UNLISTED_RULES {
            unlisted_rules.insert(String::new());
        }
        scan.unlisted_rules = unlisted_rules.into_iter().take(MAX_UNLISTED_RULES).collect();

        Self { rules, scan, is_shortened }
    }

    pub fn point(&self) -> PointId {
        self.scan.point
    }
}

/// Removes the matches that do not fit. Each rule keeps its first one before any keeps a second.
fn take_surplus(matches: &mut Vec<FileMatch>) -> Vec<FileMatch> {
    let mut counts = BTreeMap::<&str, usize>::new();
    let mut turns = Vec::new();
    for (index, found) in matches.iter().enumerate() {
        let turn = counts.entry(&found.rule).or_default();
        turns.push((*turn, index));
        *turn += 1;
    }
    turns.sort_unstable();

    let mut bytes = 0;
    let mut kept = BTreeSet::new();
    for (_, index) in turns.into_iter().take(MAX_LISTED_MATCHES) {
        let found = &matches[index];
        bytes += found.rule.len() + path_bytes(&found.file) + found.sha256.len();
        if bytes <= MAX_RECORD_BYTES {
            kept.insert(index);
        }
    }

    let mut indexes = 0..;
    matches.extract_if(.., |_| indexes.next().is_some_and(|own| !kept.contains(&own))).collect()
}

fn path_bytes(file: &GuestPath) -> usize {
    file.volume_key.len() + file.path.len() + file.display.len()
}

fn shorten_path(file: &mut GuestPath) -> bool {
    shorten(&mut file.volume_key) | shorten(&mut file.path) | shorten(&mut file.display)
}

/// Replaces the middle of a long text by its hash, so that different texts stay different.
fn shorten(text: &mut String) -> bool {
    if text.len() <= MAX_TEXT_BYTES {
        return false;
    }

    let head = &text[..text.floor_char_boundary(MAX_TEXT_BYTES / 3)];
    let tail = &text[text.ceil_char_boundary(text.len() - MAX_TEXT_BYTES / 2)..];
    *text = format!("{head}[...{}...]{tail}", key_of(text));
    true
}

fn key_of(value: &impl Serialize) -> String {
    let json = serde_json::to_vec(value).unwrap_or_default();

    hex::encode(&blake3::hash(&json).as_bytes()[..8])
}

impl ScanResult {
    pub fn unread_count(&self) -> u64 {
        self.coverage.unread_volumes.saturating_add(self.coverage.unread_files)
    }
}

impl ScanLists {
    fn bytes(&self) -> usize {
        let unread =
            self.unread.iter().map(|part| 64 + path_bytes(&part.place) + part.reason.len());

        64 + 20 * self.findings.len() + unread.sum::<usize>()
    }
}

impl Ledger {
    pub(super) fn add_lists(&mut self, lists: ScanLists) {
        self.lists.retain(|known| known.key != lists.key);
        self.lists.push(lists);
    }
}

impl Room {
    fn is_within(self, limit: Self) -> bool {
        self.of_vm < limit.of_vm && self.of_fabric < limit.of_fabric
    }
}

/// Turns the matches of one scan into findings.
struct Recorder<'r> {
    point: &'r Point,
    rules: &'r RuleSetRef,
    now: u64,
    /// The instances of the point's workload that have a ledger, and its own.
    instances: Vec<VmKey>,
    used: Room,
    /// The rules that have an open finding with a file.
    shown_rules: BTreeSet<String>,
    /// What an earlier scan of this point by these rules has found.
    earlier: BTreeSet<FindingId>,
}

impl State {
    pub fn scan_results(&self, point: &PointId) -> &[ScanResult] {
        self.findings.results.get(point).map_or(&[], Vec::as_slice)
    }

    pub fn scan_result(&self, point: &PointId, digest: &str) -> Option<&ScanResult> {
        self.scan_results(point).iter().find(|result| result.rules.digest == digest)
    }

    /// The open and the dismissed findings that a point has.
    pub fn findings_in(&self, point: &Point) -> Vec<&Finding> {
        let mut findings = Vec::from_iter(self.findings_of(&point.vm));
        if findings.is_empty() {
            return findings;
        }

        let mut listed = BTreeSet::new();
        let mut digests_without_lists = Vec::new();
        for result in self.scan_results(&point.id).iter().filter(|result| result.match_count > 0) {
            match self.lists_of(point, result) {
                Some(lists) => listed.extend(lists.findings.iter()),
                None => digests_without_lists.push(&result.rules.digest),
            }
        }

        let place = PointPlace::of(point);
        findings.retain(|finding| {
            let is_here =
                |known: &PointPlace| self.follows(&place, known) && self.follows(known, &place);
            let is_between = || {
                finding.firsts.iter().any(|first| self.follows(&place, first))
                    && finding.lasts.iter().any(|last| self.follows(last, &place))
            };

            listed.contains(&finding.id)
                || finding.firsts.iter().chain(&finding.lasts).any(is_here)
                || digests_without_lists.iter().any(|digest| finding.is_of_rules(digest))
                    && is_between()
        });
        findings
    }

    /// The first of the parts that a scan could not read. Older results may have lost them.
    pub fn unread_in(&self, point: &Point, result: &ScanResult) -> &[UnreadPart] {
        self.lists_of(point, result).map_or(&[], |lists| &lists.unread)
    }

    /// Whether a scan is known not to have matched a finding.
    pub(super) fn lacks_finding(&self, point: &Point, result: &ScanResult, id: &FindingId) -> bool {
        let lists = self.lists_of(point, result);

        result.match_count == 0
            || lists.is_some_and(|lists| lists.is_exact && !lists.findings.contains(id))
    }

    /// The scan as it was recorded. `None` also if its lists did not fit.
    pub fn recorded_scan(&self, point: &Point, digest: &str) -> Option<PointScan> {
        let result = self.scan_result(&point.id, digest)?;
        let mut scan = PointScan {
            point: point.id,
            matches: Vec::new(),
            match_count: result.match_count,
            unlisted_rules: Vec::new(),
            unread: Vec::new(),
            coverage: result.coverage,
        };
        if result.lists.is_empty() {
            return Some(scan);
        }

        let lists = self.lists_of(point, result).filter(|lists| lists.is_exact)?;
        let ledgers = self.ledgers_of(&point.vm);
        for id in lists.findings.iter() {
            let finding = ledgers.iter().find_map(|(_, ledger)| ledger.findings.get(id))?;
            scan.matches.push(FileMatch {
                rule: finding.rule.clone(),
                file: finding.file.clone()?,
                size_bytes: finding.size_bytes,
                sha256: finding.sha256.clone(),
            });
        }
        scan.unread = lists.unread.to_vec();
        Some(scan)
    }

    /// The scan of the nearest other point of the VM, from which this one needs only its differences.
    pub fn scan_baseline(&self, point: &Point, digest: &str) -> Option<PointScan> {
        let place = PointPlace::of(point);
        let mut others = self.history(&point.vm);
        others.retain(|other| other.id != point.id && self.missing(&other.id) == 0);

        let (ancestors, rest): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|other| self.follows(&place, &PointPlace::of(other)));
        ancestors.into_iter().rev().chain(rest).find_map(|other| self.recorded_scan(other, digest))
    }

    fn lists_of(&self, point: &Point, result: &ScanResult) -> Option<&ScanLists> {
        let ledger = self.findings.ledgers.get(point.origin())?;

        ledger.lists.iter().rfind(|lists| lists.key == result.lists)
    }

    /// Replaces the point's result for these rules. A finding stays even if the new scan lacks it.
    pub(crate) fn record_scan(&mut self, record: ScanRecord, now: u64) -> Outcome {
        let ScanRecord { rules, scan, is_shortened } = record;
        let Some(point) = self.stored_point(&scan.point).cloned() else { return Outcome::Done };
        self.findings.next_revision(now);

        let PointScan { match_count, coverage, .. } = scan;
        let mut result =
            ScanResult { rules, at_ms: now, match_count, coverage, lists: String::new() };
        if match_count > 0 || result.unread_count() > 0 || !scan.unread.is_empty() {
            let (findings, lists_all) = self.record_matches(&point, &result.rules, &scan, now);
            let is_exact = lists_all && !is_shortened;

            result.lists = key_of(&(&findings, &scan.unread, is_exact));
            let (findings, unread) = (findings.into(), scan.unread.into());
            let lists = ScanLists { key: result.lists.clone(), findings, unread, is_exact };
            self.findings.ledgers.entry(point.origin().clone()).or_default().add_lists(lists);
        }

        self.store_result(&point, result);
        self.trim_lists(&point);
        Outcome::Done
    }

    /// Also returns whether each match has a finding of its own.
    fn record_matches(
        &mut self,
        point: &Point,
        rules: &RuleSetRef,
        scan: &PointScan,
        now: u64,
    ) -> (Vec<FindingId>, bool) {
        if scan.match_count == 0 {
            return (Vec::new(), true);
        }

        let mut recorder = Recorder::new(self, point, rules, now);
        let mut ids = Vec::new();
        let mut unlisted_rules = BTreeSet::from_iter(&scan.unlisted_rules);
        for found in &scan.matches {
            match recorder.record_file(self, found) {
                Some(id) => ids.push(id),
                None => _ = unlisted_rules.insert(&found.rule),
            }
        }

        let lists_all = unlisted_rules.is_empty();
        for rule in unlisted_rules {
            ids.push(recorder.record_unlisted(self, rule));
        }
        (ids, lists_all)
    }

    /// The results that prove a point free of an open finding are the last to be displaced.
    fn store_result(&mut self, point: &Point, result: ScanResult) {
        let mut results = self.scan_results(&point.id).to_vec();
        results.retain(|known| known.rules.digest != result.rules.digest);

        if results.len() >= MAX_RULE_SETS {
            let is_spare = |known: &ScanResult| {
                let mut open = self.findings_of(&point.vm).filter(|finding| finding.is_open());
                !open.any(|finding| finding.is_of_rules(&known.rules.digest))
            };
            results.remove(results.iter().position(is_spare).unwrap_or(0));
        }

        results.push(result);
        self.findings.results.insert(point.id, results);
    }

    /// Drops the oldest lists of the point's instance beyond its share.
    fn trim_lists(&mut self, point: &Point) {
        let share = LIST_BYTES_OF_FABRIC / self.findings.ledgers.len().max(1);
        let Some(ledger) = self.findings.ledgers.get_mut(point.origin()) else { return };

        let mut room = share.clamp(MIN_LIST_BYTES, MAX_LIST_BYTES);
        let fitting = ledger.lists.iter().rev().take_while(|lists| {
            room.checked_sub(lists.bytes()).inspect(|rest| room = *rest).is_some()
        });
        let surplus = ledger.lists.len() - fitting.count();
        ledger.lists.drain(..surplus);
    }

    /// Notes that a point has a finding. Returns whether no ancestor was known to have it.
    pub(super) fn add_sighting(&self, finding: &mut Finding, place: &PointPlace) -> bool {
        if !finding.lasts.iter().any(|last| self.follows(last, place)) {
            finding.lasts.retain(|last| !self.follows(place, last));
            finding.lasts.push(place.clone());
        }

        let is_first = !finding.firsts.iter().any(|first| self.follows(place, first));
        if is_first {
            finding.firsts.retain(|first| !self.follows(first, place));
            finding.firsts.push(place.clone());
        }
        is_first
    }
}

impl<'r> Recorder<'r> {
    fn new(state: &State, point: &'r Point, rules: &'r RuleSetRef, now: u64) -> Self {
        let ledgers = state.ledgers_of(&point.vm);
        let mut instances = Vec::from_iter(ledgers.iter().map(|(instance, _)| (*instance).clone()));
        instances.push(point.origin().clone());

        let used = Room {
            of_vm: ledgers.iter().map(|(_, ledger)| ledger.findings.len()).sum(),
            of_fabric: state.findings.ledgers.values().map(|ledger| ledger.findings.len()).sum(),
        };
        let shown = state.findings_of(&point.vm).filter(|own| own.is_open() && own.file.is_some());

        let result = state.scan_result(&point.id, &rules.digest);
        let lists = result.and_then(|result| state.lists_of(point, result));
        Self {
            point,
            rules,
            now,
            instances,
            used,
            shown_rules: shown.map(|finding| finding.rule.clone()).collect(),
            earlier: lists.iter().flat_map(|lists| lists.findings.iter().cloned()).collect(),
        }
    }

    /// `None` if there is no room for it.
    fn record_file(&mut self, state: &mut State, found: &FileMatch) -> Option<FindingId> {
        let FileMatch { rule, file, size_bytes, sha256 } = found;
        let id_in = |instance: &VmKey| {
            FindingId(key_of(&(instance, rule, &file.volume_key, &file.path, size_bytes, sha256)))
        };

        for instance in &self.instances {
            let id = id_in(instance);
            if let Some(known) =
                state.findings.ledgers.get(instance).and_then(|own| own.findings.get(&id))
            {
                return Some(self.store(state, instance, known.clone()));
            }
        }

        let has_room = self.used.is_within(ROOM_FOR_FILES)
            || self.used.is_within(ROOM_FOR_RULES) && !self.shown_rules.contains(rule);
        if !has_room {
            return None;
        }

        self.shown_rules.insert(rule.clone());
        let finding = Finding {
            file: Some(file.clone()),
            size_bytes: *size_bytes,
            sha256: sha256.clone(),
            ..self.new_finding(state, id_in(self.point.origin()), rule)
        };
        Some(self.store(state, self.point.origin(), finding))
    }

    /// Nobody has seen these files, so a dismissal holds only for the points that had them then.
    fn record_unlisted(&mut self, state: &mut State, rule: &str) -> FindingId {
        let origin = self.point.origin();
        let known_for = |rule: &str| {
            let mut findings = state.findings.ledgers.get(origin)?.findings.values();
            findings.find(|known| {
                known.file.is_none()
                    && known.rule == rule
                    && (known.is_open() || self.earlier.contains(&known.id))
            })
        };

        let has_room = self.used.is_within(ROOM_FOR_RULES);
        let rule = if has_room || known_for(rule).is_some() { rule } else { "" };
        let finding = known_for(rule).cloned().unwrap_or_else(|| {
            let id = FindingId(key_of(&(origin, rule, state.findings.revision)));
            self.new_finding(state, id, rule)
        });
        self.store(state, origin, finding)
    }

    fn new_finding(&mut self, state: &State, id: FindingId, rule: &str) -> Finding {
        self.used.of_vm += 1;
        self.used.of_fabric += 1;

        Finding {
            id,
            rule: rule.to_owned(),
            file: None,
            size_bytes: 0,
            sha256: String::new(),
            rule_sets: Vec::new(),
            noticed_ms: self.now,
            dismissal: None,
            firsts: Vec::new(),
            lasts: Vec::new(),
            revision: state.findings.revision,
        }
    }

    /// Stores a finding with this point and these rules.
    fn store(&self, state: &mut State, instance: &VmKey, mut finding: Finding) -> FindingId {
        if !finding.is_of_rules(&self.rules.digest) {
            if finding.rule_sets.len() >= MAX_RULE_SETS {
                finding.rule_sets.remove(MAX_RULE_SETS / 2);
            }
            finding.rule_sets.push(self.rules.clone());
        }

        if state.add_sighting(&mut finding, &PointPlace::of(self.point)) && finding.is_open() {
            // A recovery must not lose which points are infected.
            state.workloads.revision += 1;
        }

        let id = finding.id.clone();
        let ledger = state.findings.ledgers.entry(instance.clone()).or_default();
        ledger.findings.insert(id.clone(), finding);
        id
    }
}
