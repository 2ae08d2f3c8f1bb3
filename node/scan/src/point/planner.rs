//! Decides what each difference between the baseline and the point means for the scan.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use outrider_disk::guest::{FileId, Name};
use outrider_files::OpenedPoint;
use outrider_files::diff::{DiffFile, Difference, Side, Totals, Unread, UnreadKind};
use outrider_proto::scan::{GuestPath, UnreadPart};
use parking_lot::Mutex;

use super::inherited::Inherited;
use super::results::Results;
use super::workers::Job;
use crate::file::Verdict;
use crate::rules::Rules;

/// The further names of more files than this are scanned again. It bounds the memory.
const MAX_LINKED_FILES: usize = 500_000;

/// The address of a volume, a file on it, and a stream of that.
type ContentKey = (usize, FileId, Option<Name>);

pub(super) struct Planner<'a> {
    rules: &'a Rules,
    inherited: Inherited,
    results: &'a Mutex<Results>,
    linked_files: HashMap<ContentKey, Arc<OnceLock<Verdict>>>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(rules: &'a Rules, inherited: Inherited, results: &'a Mutex<Results>) -> Self {
        Self { rules, inherited, results, linked_files: HashMap::new() }
    }

    /// The file that this difference asks to scan.
    pub(super) fn plan<'p>(&mut self, difference: Difference<'p>) -> Option<Job<'p>> {
        match difference {
            Difference::Renamed { earlier, later, is_changed: false }
                if self.is_unaffected_by_rename(&earlier, &later) =>
            {
                if let Some(verdict) = self.inherited.end(&earlier) {
                    self.results.lock().add_verdict(&later.path(), later.size, verdict);
                }
                None
            }
            Difference::Changed { earlier, later }
            | Difference::Renamed { earlier, later, .. }
            | Difference::Uncompared { earlier: Some(earlier), later } => {
                self.inherited.end(&earlier);
                self.job_for(later)
            }
            Difference::Added(later) | Difference::Uncompared { earlier: None, later } => {
                self.job_for(later)
            }
            Difference::Deleted(earlier) => {
                self.inherited.end(&earlier);
                None
            }
            Difference::Unread(unread) => {
                self.note_unread(unread);
                None
            }
            Difference::Progress(_) => None,
        }
    }

    /// Adds what the unchanged files inherit. False if the baseline does not vouch for all of them.
    pub(super) fn finish(self, totals: &Totals, point: &OpenedPoint) -> bool {
        let mut results = self.results.lock();
        if point.volumes.volumes.is_empty() && totals.unread_volumes == 0 {
            let place = GuestPath { display: "the recovery point".into(), ..GuestPath::default() };
            let reason = "it has no volumes".into();
            results.add_unread_volume(UnreadPart { place, reason, is_unfinished: false });
        }

        self.inherited.pass_on(totals, point, &mut results)
    }

    fn is_unaffected_by_rename(&self, earlier: &DiffFile, later: &DiffFile) -> bool {
        !self.rules.content_rules_use_path()
            && [earlier, later]
                .iter()
                .all(|file| file.unreadable.is_none() && self.matching_names(file).is_empty())
    }

    fn matching_names(&self, file: &DiffFile) -> Vec<String> {
        if self.rules.names.count() == 0 || !file.has_content() {
            return Vec::new();
        }
        self.rules.names.matches(&file.path())
    }

    /// An unreadable file has no job: the comparison reports it as unread each time.
    fn job_for<'p>(&mut self, file: DiffFile<'p>) -> Option<Job<'p>> {
        if !file.has_content() || file.unreadable.is_some() {
            return None;
        }

        let mut verdict = None;
        let mut is_new_content = true;
        if file.stat.links > 1 && !self.rules.content_rules_use_path() {
            let key = (std::ptr::from_ref(file.volume).addr(), file.id, file.stream.clone());
            verdict = self.linked_files.get(&key).cloned();
            is_new_content = verdict.is_none();
            if is_new_content && self.linked_files.len() < MAX_LINKED_FILES {
                verdict = Some(Arc::clone(self.linked_files.entry(key).or_default()));
            }
        }
        if is_new_content {
            self.results.lock().count_scanned(file.size);
        }

        Some(Job { names: self.matching_names(&file), file, verdict })
    }

    fn note_unread(&mut self, unread: Unread) {
        let Unread { side, kind, part, file, .. } = unread;
        if side == Side::Earlier || file.is_none() || kind != UnreadKind::File {
            self.inherited.doubt(&part.place);
        }
        if side == Side::Earlier {
            return;
        }

        match (kind, file) {
            (UnreadKind::Volume, _) => self.results.lock().add_unread_volume(part),
            (UnreadKind::File, Some(file)) => {
                self.inherited.discard(&part.place);
                let verdict = Verdict { rules: self.matching_names(&file), ..Verdict::default() };

                let mut results = self.results.lock();
                results.add_verdict(&part.place, file.size, verdict);
                // A restore brings back zeros for a page file that the backup has left out.
                if self.rules.need_content() && !file.is_left_out() {
                    results.add_unread_file(part);
                }
            }
            _ => self.results.lock().add_unread_file(part),
        }
    }
}
