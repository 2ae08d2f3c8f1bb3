//! Collects the result of one point in bounded memory.

use std::collections::{BTreeMap, BTreeSet};

use outrider_files::diff::Totals;
use outrider_proto::ids::PointId;
use outrider_proto::scan::{
    Coverage, FileMatch, GuestPath, MAX_LISTED_MATCHES, MAX_LISTED_UNREAD, PointScan, UnreadPart,
};

use crate::file::Verdict;

/// The process keeps matches, and unread parts, up to this size each. A complete list is a
/// baseline for the next point, even if it is too long to be handed to a coordinator.
const MAX_KEPT_BYTES: usize = 64 << 20;
/// The size of each list that is handed to a coordinator. A guest can make paths very long.
const MAX_LISTED_BYTES: usize = 1 << 20;
/// What an entry takes besides its texts, in bytes.
const ENTRY_BYTES: usize = 200;

#[derive(Default)]
pub(super) struct Results {
    /// By rule.
    matches: BTreeMap<String, BTreeSet<FileMatch>>,
    match_bytes: usize,
    match_count: u64,
    /// The rules with a match that is not kept.
    unlisted_rules: BTreeSet<String>,
    unread: BTreeSet<(UnreadRank, GuestPath, String)>,
    unread_bytes: usize,
    unfinished_bytes: u64,
    coverage: Coverage,
}

/// The order of the list. The next point needs all unfinished files.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum UnreadRank {
    Volume,
    Unfinished,
    File,
}

impl Results {
    pub(super) fn count_scanned(&mut self, bytes: u64) {
        self.coverage.scanned_files += 1;
        self.coverage.scanned_bytes = self.coverage.scanned_bytes.saturating_add(bytes);
    }

    pub(super) fn add_verdict(&mut self, path: &GuestPath, size: u64, verdict: Verdict) {
        if verdict.unfinished.is_some() {
            self.add_unfinished_bytes(size);
        }
        self.add_lists(path, size, verdict);
    }

    pub(super) fn add_unfinished_bytes(&mut self, bytes: u64) {
        self.unfinished_bytes = self.unfinished_bytes.saturating_add(bytes);
    }

    /// Like [`Self::add_verdict`], but leaves the bytes of an unfinished file to the caller.
    pub(super) fn add_lists(&mut self, path: &GuestPath, size_bytes: u64, verdict: Verdict) {
        for rule in BTreeSet::from_iter(verdict.rules) {
            let sha256 = verdict.sha256.clone();
            self.add_match(FileMatch { rule, file: path.clone(), size_bytes, sha256 });
        }

        if let Some(reason) = verdict.unfinished {
            self.coverage.unread_files += 1;
            self.coverage.unfinished_files += 1;
            self.add_unread(UnreadRank::Unfinished, path.clone(), reason);
        }
    }

    pub(super) fn add_unread_volume(&mut self, part: UnreadPart) {
        self.coverage.unread_volumes += 1;
        self.add_unread(UnreadRank::Volume, part.place, part.reason);
    }

    pub(super) fn add_unread_file(&mut self, part: UnreadPart) {
        self.coverage.unread_files += 1;
        self.add_unread(UnreadRank::File, part.place, part.reason);
    }

    /// The first match of each rule is always kept.
    fn add_match(&mut self, found: FileMatch) {
        self.match_count += 1;
        if self.match_bytes > MAX_KEPT_BYTES && self.matches.contains_key(&found.rule) {
            self.unlisted_rules.insert(found.rule);
            return;
        }

        self.match_bytes += size_of_entry(&found.file, &found.rule);
        self.matches.entry(found.rule.clone()).or_default().insert(found);
    }

    fn add_unread(&mut self, rank: UnreadRank, place: GuestPath, reason: String) {
        self.unread_bytes += size_of_entry(&place, &reason);
        self.unread.insert((rank, place, reason));
        while self.unread_bytes > MAX_KEPT_BYTES
            && let Some((_, place, reason)) = self.unread.pop_last()
        {
            self.unread_bytes -= size_of_entry(&place, &reason);
        }
    }

    pub(super) fn finish(self, point: PointId, totals: &Totals) -> PointScan {
        let unread = self.unread.into_iter().map(|(rank, place, reason)| UnreadPart {
            place,
            reason,
            is_unfinished: rank == UnreadRank::Unfinished,
        });

        PointScan {
            point,
            matches: self.matches.into_values().flatten().collect(),
            match_count: self.match_count,
            unlisted_rules: self.unlisted_rules.into_iter().collect(),
            unread: unread.collect(),
            coverage: Coverage {
                files: totals.files.saturating_sub(self.coverage.unfinished_files),
                bytes: totals.bytes.saturating_sub(self.unfinished_bytes),
                ..self.coverage
            },
        }
    }
}

fn size_of_entry(path: &GuestPath, text: &str) -> usize {
    ENTRY_BYTES + path.path.len() + path.display.len() + text.len()
}

/// Cuts the lists of a result to what a coordinator takes. The rules take turns, so that one that
/// matches many files hides no other.
#[must_use]
pub fn listed(result: &PointScan) -> PointScan {
    let by_rule = result.matches.chunk_by(|a, b| a.rule == b.rule);
    let mut turns = Vec::from_iter(by_rule.flat_map(|matches| matches.iter().enumerate()));
    turns.sort();

    let sizes = turns.iter().map(|(_, found)| size_of_entry(&found.file, &found.rule));
    let (shown, omitted) = turns.split_at(fitting(sizes).min(MAX_LISTED_MATCHES));
    let mut matches = Vec::from_iter(shown.iter().map(|(_, found)| (*found).clone()));
    matches.sort();

    let omitted_rules = omitted.iter().map(|(_, found)| &found.rule);
    let unlisted_rules = BTreeSet::from_iter(omitted_rules.chain(&result.unlisted_rules));
    let sizes = result.unread.iter().map(|part| size_of_entry(&part.place, &part.reason));

    PointScan {
        matches,
        unlisted_rules: unlisted_rules.into_iter().cloned().collect(),
        unread: result.unread[..fitting(sizes).min(MAX_LISTED_UNREAD)].to_vec(),
        ..*result
    }
}

/// How many of the first entries begin within [`MAX_LISTED_BYTES`].
fn fitting(sizes: impl Iterator<Item = usize>) -> usize {
    let starts = sizes.scan(0, |total, size| Some(std::mem::replace(total, *total + size)));
    starts.take_while(|start| *start < MAX_LISTED_BYTES).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed_matches(files: impl Iterator<Item = (String, &'static str)>) -> PointScan {
        let mut results = Results::default();
        for (path, rule) in files {
            let verdict = Verdict { rules: vec![rule.into()], ..Verdict::default() };
            results.add_verdict(&GuestPath { path, ..GuestPath::default() }, 1, verdict);
        }
        listed(&results.finish(PointId::random(), &Totals::default()))
    }

    #[test]
    fn a_rule_that_matches_everything_hides_no_other() {
        let noise = (0..5000).map(|number| (format!("/{number}"), "anything"));
        let result = listed_matches(noise.chain([("/z".to_owned(), "tool")]));

        assert_eq!((result.matches.len(), result.match_count), (MAX_LISTED_MATCHES, 5001));
        assert_eq!(result.matches.last().map(|found| &*found.rule), Some("tool"));
        assert_eq!(result.unlisted_rules, ["anything"]);
    }

    #[test]
    fn long_paths_do_not_inflate_a_result() {
        let long_name = "x".repeat(100_000);
        let result = listed_matches((0..900).map(|number| (format!("/{number}{long_name}"), "a")));

        assert_eq!((result.matches.len(), result.match_count), (11, 900));
    }
}
