//! Schedules the reads. Pure: the current time is an argument.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use outrider_proto::ids::VmGuid;

/// Pauses before the repeated reads after an event: a read may not show yet what the event
/// reported.
const RECHECK_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(8)];
/// Minimum time between two reads of the same object, for any number of events.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(250);
/// If a VM is still missing after this time, it counts as gone even without an event.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The reads that are due now.
#[derive(Debug, Default, PartialEq)]
pub(super) struct DueReads {
    /// Read everything, which includes the rest.
    pub(super) all: bool,
    /// Read owners and hosts.
    pub(super) cluster: bool,
    /// VMs to read, and whether an event reported each as deleted.
    pub(super) vms: Vec<(VmGuid, bool)>,
}

/// All scheduled reads.
#[derive(Debug)]
pub(super) struct ReadSchedule {
    vms: HashMap<VmGuid, ScheduledRead>,
    cluster: Option<ScheduledRead>,
    all: Option<Instant>,
    interval: Duration,
}

#[derive(Debug, Clone, Copy)]
struct ScheduledRead {
    at: Instant,
    /// Number of reads since the last event.
    done: usize,
    last: Option<Instant>,
    deleted: bool,
}

impl ScheduledRead {
    /// Schedules reads after an event, starting from the first one.
    fn again(before: Option<Self>, deleted: bool, now: Instant) -> Self {
        let waiting = before.filter(|look| look.done == 0);
        let last = before.and_then(|look| look.last);
        let at = last.map_or(now, |last| now.max(last + MIN_READ_INTERVAL));
        Self {
            at: waiting.map_or(at, |look| look.at.min(at)),
            done: 0,
            last,
            deleted: deleted || waiting.is_some_and(|look| look.deleted),
        }
    }

    /// Schedules the next read after one was done; `None` after the last one.
    fn after(self, now: Instant) -> Option<Self> {
        let pause = RECHECK_DELAYS.get(self.done)?;
        Some(Self { at: now + *pause, done: self.done + 1, last: Some(now), deleted: false })
    }
}

impl ReadSchedule {
    /// Creates a schedule that reads everything every `interval`.
    pub(super) fn new(interval: Duration) -> Self {
        Self { vms: HashMap::new(), cluster: None, all: None, interval }
    }

    /// Handles an event about a VM.
    pub(super) fn vm(&mut self, vm: VmGuid, deleted: bool, now: Instant) {
        let before = self.vms.get(&vm).copied();
        self.vms.insert(vm, ScheduledRead::again(before, deleted, now));
    }

    /// Schedules reads of a VM that should be on this host.
    pub(super) fn expect(&mut self, vm: VmGuid, now: Instant) {
        self.vms.entry(vm).or_insert_with(|| ScheduledRead::again(None, false, now));
    }

    /// Schedules another read to confirm that a VM is missing.
    pub(super) fn confirm(&mut self, vm: VmGuid, now: Instant) {
        let at = now + SETTLE_TIME;
        let look = ScheduledRead { at, done: 0, last: Some(now), deleted: false };
        self.vms.entry(vm).and_modify(|l| l.at = l.at.min(at)).or_insert(look);
    }

    /// Handles an event of the cluster.
    pub(super) fn cluster(&mut self, now: Instant) {
        self.cluster = Some(ScheduledRead::again(self.cluster, false, now));
    }

    /// Handles lost events.
    pub(super) fn all(&mut self, now: Instant) {
        self.all = Some(now);
    }

    /// Records that everything was read.
    pub(super) fn all_read(&mut self, now: Instant) {
        self.all = Some(now + self.interval);
    }

    /// Time of the next read.
    pub(super) fn next(&self) -> Instant {
        let looks = self.vms.values().chain(&self.cluster).map(|look| look.at);
        // Without any scheduled read, check again after one interval.
        looks.chain(self.all).min().unwrap_or_else(|| Instant::now() + self.interval)
    }

    /// Returns the reads that are due, and schedules the ones that follow.
    pub(super) fn take(&mut self, now: Instant) -> DueReads {
        let mut round =
            DueReads { all: self.all.is_some_and(|at| at <= now), ..DueReads::default() };
        if let Some(look) = self.cluster.filter(|look| look.at <= now) {
            round.cluster = true;
            self.cluster = look.after(now);
        }
        self.vms.retain(|vm, look| {
            if look.at > now {
                return true;
            }
            round.vms.push((*vm, look.deleted));
            match look.after(now) {
                Some(next) => {
                    *look = next;
                    true
                }
                None => false,
            }
        });
        round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VM: VmGuid = VmGuid(uuid::Uuid::from_u128(1));

    fn recheck() -> ReadSchedule {
        ReadSchedule::new(Duration::from_secs(300))
    }

    /// Reads lag behind events.
    #[test]
    fn what_an_event_is_about_is_looked_at_at_once_and_twice_more() {
        let (mut recheck, start) = (recheck(), Instant::now());
        recheck.vm(VM, true, start);
        let mut seen = Vec::new();
        let mut now = start;
        for _ in 0..3 {
            let round = recheck.take(now);
            seen.push((now - start, round.vms));
            now = recheck.next();
        }
        let expected = [(0, true), (2, false), (10, false)];
        let expected = expected.map(|(at, deleted)| (Duration::from_secs(at), vec![(VM, deleted)]));
        assert_eq!(seen, expected);
        assert_eq!(
            recheck.take(start + Duration::from_secs(200)),
            DueReads::default(),
            "that was all"
        );
    }

    #[test]
    fn a_storm_of_events_is_one_look_a_moment() {
        let (mut recheck, start) = (recheck(), Instant::now());
        let mut looks = 0;
        for ms in 0..1000 {
            let now = start + Duration::from_millis(ms);
            recheck.vm(VM, false, now);
            looks += recheck.take(now).vms.len();
        }
        assert_eq!(looks, 4);
    }

    #[test]
    fn a_deletion_is_not_forgotten_when_another_event_follows() {
        let (mut recheck, now) = (recheck(), Instant::now());
        recheck.vm(VM, true, now);
        recheck.vm(VM, false, now);
        assert_eq!(recheck.take(now).vms, [(VM, true)]);
    }

    #[test]
    fn everything_is_looked_at_every_interval_and_when_events_were_lost() {
        let (mut recheck, now) = (recheck(), Instant::now());
        recheck.all_read(now);
        assert!(!recheck.take(now + Duration::from_secs(299)).all);
        assert!(recheck.take(now + Duration::from_secs(300)).all);
        recheck.all_read(now);
        recheck.all(now);
        assert!(recheck.take(now).all);
    }
}
