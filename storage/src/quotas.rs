//! Counts what guests write to this node. Each guest has a dedup domain of its own, and its tickets state its
//! quota. A restart of the node begins a new day.

use std::collections::HashMap;
use std::time::Duration;

use outrider_proto::ids::DomainId;
use outrider_proto::time::DAY;
use parking_lot::Mutex;

/// For each domain with a quota: when its day began by the monotonic clock, and the bytes since.
#[derive(Debug, Default)]
pub struct DailyQuotas(Mutex<HashMap<DomainId, (Duration, u64)>>);

impl DailyQuotas {
    /// Counts a record, also one that another replica forwards.
    pub(crate) fn count(&self, domain: DomainId, bytes: usize) {
        if let Some((_, written)) = self.0.lock().get_mut(&domain) {
            *written += bytes as u64;
        }
    }

    /// If the quota is used up: for how much longer.
    pub(crate) fn exhausted(
        &self,
        domain: DomainId,
        quota: u64,
        now: Duration,
    ) -> Option<Duration> {
        let mut domains = self.0.lock();
        let (began, written) = domains.entry(domain).or_insert((now, 0));
        if now >= *began + DAY {
            (*began, *written) = (now, 0);
        }
        (*written >= quota).then(|| *began + DAY - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_stops_one_domain_for_the_rest_of_its_day() {
        let (quotas, own, other) = (DailyQuotas::default(), DomainId::random(), DomainId::random());
        assert_eq!(quotas.exhausted(own, 100, DAY), None);
        quotas.count(own, 100);
        assert_eq!(quotas.exhausted(own, 100, DAY + DAY / 4), Some(DAY / 4 * 3));
        assert_eq!(quotas.exhausted(other, 100, DAY), None);
        assert_eq!(quotas.exhausted(own, 100, 2 * DAY), None);
    }
}
