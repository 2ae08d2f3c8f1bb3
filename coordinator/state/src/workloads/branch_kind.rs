//! Whose data a branch holds, and the name under which that is listed.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BranchKind {
    /// An original whose standby has taken over, or whose disks were overwritten since.
    Original,
    /// A standby whose changes an undo, or a failover to an earlier point, has discarded.
    Standby,
    /// A former instance that has returned beside the current one.
    ReturnedInstance,
}

impl BranchKind {
    /// What lists call this side of the VM called `name`. Operators type it, too.
    pub fn label(self, name: &str) -> String {
        format!("{name}{}", self.suffix())
    }

    pub(crate) fn remove_label(self, name: &mut String) {
        name.truncate(name.trim_end_matches(self.suffix()).len());
    }

    /// The kind that a name ends with. Stored branches and points may have no other mark.
    pub(crate) fn of_label(name: &str) -> Option<Self> {
        [Self::Original, Self::Standby].into_iter().find(|kind| name.ends_with(kind.suffix()))
    }

    fn suffix(self) -> &'static str {
        match self {
            Self::Original => " (original)",
            Self::Standby => " (standby)",
            Self::ReturnedInstance => "",
        }
    }
}
