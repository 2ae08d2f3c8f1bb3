//! Handles overflows of WMI's own event queue (`WBEM_E_QUOTA_VIOLATION`).
//!
//! WMI may report an overflow once, after which the subscription works as before. Or it may report
//! it forever, on every call and at once. The subscription is therefore polled again after growing
//! pauses, and abandoned if it returns nothing but overflows.

use std::time::Duration;

const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// Number of consecutive failures that a subscription survives. With the pauses between them, this
/// takes about three minutes.
pub const MAX_OVERFLOWS: u32 = 12;

/// Number of consecutive failures.
#[derive(Debug, Default)]
pub struct Overflow(u32);

impl Overflow {
    /// Records a failure. Returns the pause before the next attempt, or `None` after too many
    /// failures.
    pub fn failed(&mut self) -> Option<Duration> {
        self.0 += 1;
        (self.0 <= MAX_OVERFLOWS)
            .then(|| (MIN_PAUSE * 2_u32.saturating_pow(self.0 - 1)).min(MAX_PAUSE))
    }

    /// Resets the count after a successful call.
    pub fn works(&mut self) {
        self.0 = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_and_what_lasts_is_given_up() {
        let mut overflow = Overflow::default();
        let pauses: Vec<Duration> = std::iter::from_fn(|| overflow.failed()).take(100).collect();
        assert_eq!(pauses.len(), MAX_OVERFLOWS as usize);
        assert!(pauses.windows(2).all(|p| p[0] <= p[1]), "{pauses:?}");
        assert_eq!((pauses[0], pauses[MAX_OVERFLOWS as usize - 1]), (MIN_PAUSE, MAX_PAUSE));
        overflow.works();
        assert_eq!(overflow.failed(), Some(MIN_PAUSE));
    }
}
