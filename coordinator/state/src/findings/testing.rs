//! Made-up scans, for the tests of this crate and others.

use outrider_proto::ids::PointId;
use outrider_proto::scan::{Coverage, FileMatch, GuestPath, PointScan};

use super::{FindingChange, MarkKind, RuleSetRef, ScanRecord};
use crate::Change;
use crate::testing::World;

pub fn rule_set(name: &str) -> RuleSetRef {
    RuleSetRef { digest: format!("digest of {name}"), name: name.to_owned() }
}

pub fn guest_path(path: &str) -> GuestPath {
    GuestPath { volume_key: "D:".into(), path: path.into(), display: format!("D:{path}") }
}

pub fn file_match(rule: &str, path: &str) -> FileMatch {
    FileMatch { rule: rule.into(), file: guest_path(path), size_bytes: 7, sha256: "ab".into() }
}

/// A scan that has read everything.
pub fn point_scan(point: PointId, matches: Vec<FileMatch>) -> PointScan {
    PointScan {
        point,
        match_count: matches.len() as u64,
        matches,
        unlisted_rules: Vec::new(),
        unread: Vec::new(),
        coverage: Coverage::default(),
    }
}

impl World {
    pub fn change_findings(&mut self, change: FindingChange) {
        self.apply(Change::Findings(Box::new(change)));
    }

    pub fn record_scan(&mut self, rules: &str, scan: PointScan) {
        self.change_findings(FindingChange::Record(ScanRecord::new(rule_set(rules), scan)));
    }

    /// Records a scan in which the rule `tool` matches these paths.
    pub fn scan_finding(&mut self, point: PointId, paths: &[&str]) {
        let matches = paths.iter().map(|path| file_match("tool", path)).collect();

        self.record_scan("tools", point_scan(point, matches));
    }

    pub fn mark(&mut self, point: PointId, kind: Option<MarkKind>) {
        let (by, reason) = ("ann".to_owned(), "she has looked".to_owned());

        self.change_findings(FindingChange::Mark { points: vec![point], kind, by, reason });
    }
}
