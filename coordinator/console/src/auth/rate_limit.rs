//! Slows down failed logins: by user and address, by address, and by user.
//!
//! Pure: times come from the caller. The leader counts the failures; a new leader starts from zero.

use std::collections::BTreeMap;

/// Number of failures without a pause: by user and address, by address, by user. Each further
/// failure causes a pause.
const FREE_FAILURES: [u32; 3] = [5, 20, 50];
/// The first pause, milliseconds. It doubles with each failure.
const FIRST_PAUSE_MS: u64 = 2_000;
/// The longest pause, milliseconds. Failures are forgotten after the same time without a new one.
const MAX_PAUSE_MS: u64 = 15 * 60_000;
/// Maximum number of entries. Beyond that, the oldest are dropped.
const MAX_ENTRIES: usize = 10_000;

/// The position in [`FREE_FAILURES`], and what is counted.
type CounterKey = (usize, String);

/// Failed logins, and those that are being checked.
#[derive(Debug, Default)]
pub(crate) struct LoginRateLimit {
    failures: BTreeMap<CounterKey, FailureCount>,
    running: BTreeMap<CounterKey, u32>,
}

/// Whether a login may be checked now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It counts as running until [`LoginRateLimit::end`].
    Admitted,
    /// It would pass the limit if the running ones fail, so it has to wait for their results.
    Queued,
    Paused {
        wait_ms: u64,
    },
}

#[derive(Debug, Clone, Copy)]
struct FailureCount {
    count: u32,
    last_ms: u64,
}

impl FailureCount {
    fn pause_ms(self, free: u32) -> u64 {
        let beyond = self.count.saturating_sub(free);
        if beyond == 0 {
            return 0;
        }
        FIRST_PAUSE_MS
            .checked_shl(beyond - 1)
            .unwrap_or(MAX_PAUSE_MS)
            .clamp(FIRST_PAUSE_MS, MAX_PAUSE_MS)
    }
}

fn keys(user: &str, address: &str) -> [CounterKey; 3] {
    // Limit the length, because a client may send anything as a name.
    let user: String = user.chars().take(100).collect();
    [(0, format!("{address} {user}")), (1, address.to_owned()), (2, user)]
}

impl LoginRateLimit {
    /// Admits no more logins at once than it would admit one after the other.
    pub(crate) fn begin(&mut self, user: &str, address: &str, now_ms: u64) -> Admission {
        let wait_ms = self.wait_ms(user, address, now_ms);
        if wait_ms > 0 {
            return Admission::Paused { wait_ms };
        }

        let keys = keys(user, address);
        let may_pass_limit = |key: &CounterKey| {
            let failed = self.failures.get(key).map_or(0, |failures| failures.count);
            let running = self.running.get(key);
            running.is_some_and(|count| failed.saturating_add(*count) > FREE_FAILURES[key.0])
        };
        if keys.iter().any(may_pass_limit) {
            return Admission::Queued;
        }

        for key in keys {
            *self.running.entry(key).or_default() += 1;
        }
        Admission::Admitted
    }

    /// Ends an admitted login, after its result has been recorded.
    pub(crate) fn end(&mut self, user: &str, address: &str) {
        for key in keys(user, address) {
            self.running.entry(key).and_modify(|count| *count -= 1);
        }
        self.running.retain(|_, count| *count > 0);
    }

    /// How long to wait before another attempt, milliseconds; 0: no wait.
    fn wait_ms(&self, user: &str, address: &str, now_ms: u64) -> u64 {
        let waits = keys(user, address).into_iter().filter_map(|key| {
            let failures = self.failures.get(&key)?;
            let until = failures.last_ms.saturating_add(failures.pause_ms(FREE_FAILURES[key.0]));
            Some(until.saturating_sub(now_ms))
        });
        waits.max().unwrap_or(0)
    }

    pub(crate) fn failed(&mut self, user: &str, address: &str, now_ms: u64) {
        self.failures.retain(|_, failures| now_ms.saturating_sub(failures.last_ms) < MAX_PAUSE_MS);
        while self.failures.len() + 3 > MAX_ENTRIES {
            let oldest =
                self.failures.iter().min_by_key(|(_, f)| f.last_ms).map(|(key, _)| key.clone());
            self.failures.remove(&oldest.unwrap_or_default());
        }
        for key in keys(user, address) {
            let failures =
                self.failures.entry(key).or_insert(FailureCount { count: 0, last_ms: now_ms });
            failures.count = failures.count.saturating_add(1);
            failures.last_ms = now_ms;
        }
    }

    /// Clears the failures of this user at this address. Other users at the same address did not
    /// prove a password.
    pub(crate) fn succeeded(&mut self, user: &str, address: &str) {
        let [both, _, _] = keys(user, address);
        self.failures.remove(&both);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_some_failures_each_further_one_costs_more_time() {
        let mut limit = LoginRateLimit::default();
        for n in 0..5 {
            assert_eq!(limit.wait_ms("ann", "a", n), 0);
            limit.failed("ann", "a", n);
        }
        assert_eq!(limit.wait_ms("ann", "a", 10), 0);
        limit.failed("ann", "a", 10);
        assert_eq!(limit.wait_ms("ann", "a", 10), FIRST_PAUSE_MS);
        limit.failed("ann", "a", 10);
        assert_eq!(limit.wait_ms("ann", "a", 10), 2 * FIRST_PAUSE_MS);
        assert_eq!(limit.wait_ms("ann", "b", 10), 0, "the user is not locked out elsewhere");
        assert_eq!(limit.wait_ms("bob", "a", 10), 0);
        for _ in 0..100 {
            limit.failed("ann", "a", 10);
        }
        assert_eq!(limit.wait_ms("ann", "a", 10), MAX_PAUSE_MS);
        limit.succeeded("ann", "a");
        assert!(limit.wait_ms("bob", "a", 10) > 0, "one good login does not clear the address");
    }

    #[test]
    fn many_users_from_one_address_and_many_addresses_for_one_user_are_slowed_down() {
        let mut limit = LoginRateLimit::default();
        for n in 0..21 {
            limit.failed(&format!("user{n}"), "a", 1);
        }
        assert!(limit.wait_ms("another", "a", 1) > 0);
        for n in 0..51 {
            limit.failed("ann", &format!("from{n}"), 1);
        }
        assert!(limit.wait_ms("ann", "new", 1) > 0);
        assert_eq!(limit.wait_ms("ann", "new", 1 + MAX_PAUSE_MS), 0);
    }

    #[test]
    fn logins_at_the_same_time_get_no_more_tries_than_in_turn() {
        let mut limit = LoginRateLimit::default();
        let admissions = [(); 60].map(|()| limit.begin("ann", "a", 0));
        assert_eq!(admissions[..6], [Admission::Admitted; 6]);
        assert_eq!(admissions[6..], [Admission::Queued; 54]);

        limit.end("ann", "a");
        assert_eq!(limit.begin("ann", "a", 0), Admission::Admitted, "a right one frees its place");

        for _ in 0..6 {
            limit.failed("ann", "a", 0);
            limit.end("ann", "a");
        }
        assert_eq!(limit.begin("ann", "a", 0), Admission::Paused { wait_ms: FIRST_PAUSE_MS });

        let after_pause = [(); 2].map(|()| limit.begin("ann", "a", FIRST_PAUSE_MS));
        assert_eq!(after_pause, [Admission::Admitted, Admission::Queued]);
    }

    #[test]
    fn memory_is_bounded() {
        let mut limit = LoginRateLimit::default();
        for n in 0..5_000 {
            limit.failed(&format!("{n}"), &format!("{n}"), n);
        }
        assert!(limit.failures.len() <= MAX_ENTRIES);
    }
}
