//! Refuses requests of members from before a recovery.
//!
//! A recovery starts with a term that is a time in seconds, far above what elections reach, and
//! makes that number the fabric's generation. So a request with a lower term comes from the history
//! that the recovery left behind. Members of that history may still form a quorum among
//! themselves. They must neither lead this member nor learn its term.

use crate::Member;

/// A request from before the recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the fabric's coordinators were recovered (generation {current}), and this request is of term {term}, from before that: stop the \
     coordinator that sent it, move its data_dir away, and add it as a new member with `outrider coordinator add`"
)]
pub(super) struct FormerGeneration {
    current: u64,
    term: u64,
}

fn judge(current: u64, term: u64) -> Result<(), FormerGeneration> {
    if term < current { Err(FormerGeneration { current, term }) } else { Ok(()) }
}

impl Member {
    /// Checks a request of another member by its term.
    ///
    /// # Errors
    /// [`FormerGeneration`].
    pub(super) fn admits_term(&self, term: u64) -> Result<(), FormerGeneration> {
        judge(self.replica().read(|state| state.generation), term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_of_before_a_recovery_are_refused_and_all_are_taken_before_the_first() {
        assert_eq!(judge(0, 3), Ok(()));
        assert_eq!(judge(1_800_000_000, 1_800_000_004), Ok(()));
        let former = judge(1_800_000_000, 17).expect_err("of before");
        assert!(former.to_string().contains("outrider coordinator add"), "{former}");
    }
}
