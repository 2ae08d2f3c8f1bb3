//! The result of a question to a disk, a peer, a target or a hypervisor.
//!
//! Such a question has three results, because it can time out or fail. A `bool` or an `Option`
//! has room for only two, so silence would have to pass for one of them. Code that deletes,
//! commits, fills with zeros, gives up or shows green must match on all three.

use std::fmt::Display;

/// Yes, no, or unknown. A yes may carry what was found.
///
/// There is deliberately no `Default`, and no conversion to `bool` or `Option`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "an unknown answer must be handled"]
pub enum Answer<T = ()> {
    /// The other side has confirmed it.
    Yes(T),
    /// The other side has denied it.
    No,
    /// There is no answer. Ask again, or do what is safe under both answers.
    Unknown {
        /// Why not, in words that an operator can act on.
        reason: String,
    },
}

impl<T> Answer<T> {
    /// No answer, for this reason.
    pub fn unknown(reason: impl Display) -> Self {
        Self::Unknown { reason: reason.to_string() }
    }

    /// The answer of a search that finds something, finds nothing, or fails.
    pub fn of_search<E: Display>(result: Result<Option<T>, E>) -> Self {
        match result {
            Ok(Some(found)) => Self::Yes(found),
            Ok(None) => Self::No,
            Err(error) => Self::unknown(error),
        }
    }
}

impl Answer {
    /// The answer of a check that holds, does not hold, or fails.
    pub fn of_check<E: Display>(result: Result<bool, E>) -> Self {
        Self::of_search(result.map(|holds| holds.then_some(())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_neither_yes_nor_no() {
        assert_eq!(Answer::of_check::<&str>(Ok(true)), Answer::Yes(()));
        assert_eq!(Answer::of_check::<&str>(Ok(false)), Answer::No);
        assert_eq!(Answer::of_check(Err("timed out")), Answer::unknown("timed out"));
    }
}
