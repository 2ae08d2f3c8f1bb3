//! Checks the backups that wait behind an assessment which damage blocks, perhaps for ever. Pure.
//!
//! This only raises alarms. It calls no point clean, because each descends from the unchecked one.
//! So its progress need not be replicated: a new leader starts over.

use outrider_proto::answer::Answer;
use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::rpc::FileChanges;
use outrider_state::points::Point;
use outrider_state::points::unusual_change::ChangeHistory;
use outrider_state::{Change, State};

use super::{assess_listed, reassess};

/// How far the waiting backups of one VM have been checked.
#[derive(Debug, Clone, Default)]
pub struct Lookahead {
    /// The number of queued points that are done.
    checked: usize,
    /// The VM's history with them.
    history: Option<ChangeHistory>,
}

impl Lookahead {
    /// Checks the next waiting backup, and returns the change that raises its alarm, if it has one.
    /// `compare` gives the last result of comparing a point with an earlier one.
    pub fn advance(
        &mut self,
        state: &State,
        vm: &VmKey,
        compare: impl FnOnce(PointId, &Point) -> Option<Answer<FileChanges>>,
    ) -> Option<Change> {
        state.assessment_failure(vm)?;
        let id = *state.changes.queued.get(vm)?.get(self.checked)?;
        let blocked = reassess(state, vm)?;
        // Unusual figures soon raise an alarm of their own, which holds an earlier point.
        if blocked.passed_limit_bytes.is_some()
            || !has_damage(state, [blocked.compare_with?, state.unassessed_point(vm)?])
        {
            return None;
        }
        let Some(point) = state.points.get(&id) else {
            self.checked += 1;
            return None;
        };

        // An open rise would have each point compared with the damaged one.
        let history = &*self.history.get_or_insert(ChangeHistory { rise: None, ..blocked.history });
        let assess = |files| assess_listed(state, vm, id, Some(history), files);
        let mut assessment = assess(None)?;
        if let Some(earlier) = assessment.compare_with.filter(|id| state.points.contains_key(id)) {
            match compare(earlier, point)? {
                Answer::Yes(files) => assessment = assess(Some(files))?,
                Answer::Unknown { .. } if !has_damage(state, [earlier, id]) => return None,
                Answer::No | Answer::Unknown { .. } => {}
            }
        }

        self.checked += 1;

        // A change is reported once, and does not raise the limit for the next one.
        if assessment.passed_limit_bytes.is_some() {
            self.history.as_mut()?.discard_rise();
            let assessment = Box::new(assessment);
            return Some(Change::EndAssessment { vm: vm.clone(), point: id, assessment });
        }
        if state.change_before(point).is_none() {
            self.history = Some(assessment.history);
        }
        None
    }
}

fn has_damage(state: &State, points: [PointId; 2]) -> bool {
    points.iter().any(|id| state.missing(id) > 0)
}
