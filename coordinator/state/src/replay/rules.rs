//! The old rules that lie too deep in today's code to be taken back afterwards.

use super::{V0_3, V0_4, V0_5, V0_6};
use crate::State;

/// This list only shrinks.
#[derive(Clone, Copy)]
pub(crate) enum OldRule {
    /// A merge of two states adds targets and policies, and leaves their copies as they are.
    MergesIgnoreCopies,
    /// The instances of a workload are not linked, and only their points and groups pass on.
    NoWorkloads,
    /// The result of a switch lacks the warnings and times of its steps.
    StepsLeaveNoLog,
    /// A history passes to a VM with the same id or name, without an entry in the audit log.
    HistoriesFollowNames,
    /// Duplicates and discarded VMs stay on the list when they are gone.
    UnmissedVmsStay,
    /// A point that lacks a disk counts like a complete one.
    NoPointIsPartial,
    /// Only the last point before an unusual change is kept for it, even if that one is damaged.
    OnlyBoundariesStay,
    /// A switch that is disturbed from outside restarts no side, and no group returns to its site.
    SwitchesJustEnd,
    /// The next instance of a restored copy does not know its original.
    OriginsStayBehind,
    /// Only its name tells the kind of a branch.
    BranchesHaveNoKind,
}

impl State {
    /// Whether the entry that is being applied was written under this rule.
    pub(crate) fn replays(&self, rule: OldRule) -> bool {
        self.predates(match rule {
            OldRule::MergesIgnoreCopies => V0_3,
            OldRule::NoWorkloads | OldRule::StepsLeaveNoLog => V0_4,
            OldRule::HistoriesFollowNames
            | OldRule::UnmissedVmsStay
            | OldRule::NoPointIsPartial
            | OldRule::OnlyBoundariesStay
            | OldRule::SwitchesJustEnd => V0_5,
            OldRule::OriginsStayBehind | OldRule::BranchesHaveNoKind => V0_6,
        })
    }
}
