//! The network: who reaches whom, and what becomes of each message.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::storage::{Delivery, Links};
use crate::story::Sickness;

/// The longest delay of a late or repeated message, milliseconds.
const MAX_DELAY_MS: u64 = 8_000;
const SLOW_DISK_TIME: Duration = Duration::from_millis(1500);
/// Cuts off the long tail, as a multiple of the median.
const MAX_TAIL_FACTOR: f64 = 50.0;

#[derive(Default)]
pub(super) struct Network(Mutex<NetworkFaults>);

#[derive(Default)]
struct NetworkFaults {
    isolated: BTreeSet<String>,
    cuts: Vec<(String, String)>,
    /// When the pause of each machine ends.
    paused: BTreeMap<String, Instant>,
    slow: BTreeMap<String, Duration>,
    noise_percent: u8,
    /// The medians of the long-tailed delays.
    disk_median: Duration,
    network_median: Duration,
    sick: Option<(String, Sickness)>,
}

impl Network {
    pub(super) fn isolate(&self, machine: String) {
        self.0.lock().isolated.insert(machine);
    }

    pub(super) fn cut(&self, a: String, b: String) {
        self.0.lock().cuts.push((a, b));
    }

    pub(super) fn pause(&self, machine: String, time: Duration) {
        self.0.lock().paused.insert(machine, Instant::now() + time);
    }

    pub(super) fn slow(&self, machine: String, delay: Duration) {
        self.0.lock().slow.insert(machine, delay);
    }

    pub(super) fn disturb(&self, percent: u8) {
        self.0.lock().noise_percent = percent;
    }

    pub(super) fn stretch(&self, disk_ms: u32, network_ms: u32) {
        let mut faults = self.0.lock();
        faults.disk_median = Duration::from_millis(disk_ms.into());
        faults.network_median = Duration::from_millis(network_ms.into());
    }

    pub(super) fn sicken(&self, machine: String, sickness: Sickness) {
        self.0.lock().sick = Some((machine, sickness));
    }

    fn sickness(&self, machine: &str) -> Option<Sickness> {
        let faults = self.0.lock();
        let (sick, sickness) = faults.sick.as_ref()?;
        (sick == machine || *sickness == Sickness::AllDisksSlow).then_some(*sickness)
    }

    pub(super) fn heal(&self) {
        *self.0.lock() = NetworkFaults::default();
    }

    /// Whether noise hits a message.
    pub(super) fn is_disturbed(&self) -> bool {
        let percent = self.0.lock().noise_percent;
        percent > 0 && rand::random_ratio(percent.into(), 100)
    }

    /// Whether no fault is in force, so that nothing may wait for the network.
    pub(super) fn is_healthy(&self) -> bool {
        let faults = self.0.lock();
        faults.isolated.is_empty()
            && faults.cuts.is_empty()
            && faults.sick.is_none()
            && faults.slow.is_empty()
            && faults.noise_percent == 0
            && faults.disk_median.is_zero()
            && faults.network_median.is_zero()
            && faults.paused.values().all(|until| *until <= Instant::now())
    }

    pub(super) fn pause_left(&self, machine: &str) -> Duration {
        let until = self.0.lock().paused.get(machine).copied();
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// Whether `to` would answer `from` now.
    pub(super) fn answers(&self, from: &str, to: &str) -> bool {
        from == to
            || self.is_linked(from, to, false)
                && self.is_linked(to, from, false)
                && self.pause_left(to).is_zero()
    }

    fn is_linked(&self, from: &str, to: &str, is_udp: bool) -> bool {
        let is_lost = match (self.sickness(from), self.sickness(to)) {
            (Some(Sickness::Frozen | Sickness::Mute), _) | (_, Some(Sickness::Frozen)) => true,
            (Some(Sickness::NoTcp), _) => !is_udp,
            (_, Some(Sickness::NoUdp)) => is_udp,
            (_, Some(Sickness::NoUdpFromPeers)) => is_udp && from.starts_with('s'),
            (_, Some(Sickness::NoUdpFromHosts)) => is_udp && from.starts_with('h'),
            _ => false,
        };
        let faults = self.0.lock();
        let is_cut = |(a, b): &(String, String)| (a == from && b == to) || (a == to && b == from);
        !is_lost
            && !faults.isolated.contains(from)
            && !faults.isolated.contains(to)
            && !faults.cuts.iter().any(is_cut)
    }

    fn fate(&self, from: &str, to: &str, is_udp: bool) -> Delivery {
        if !self.is_linked(from, to, is_udp) {
            return Delivery::Lost;
        }
        let slow = |machine: &str| self.0.lock().slow.get(machine).copied().unwrap_or_default();
        let jitter = long_tailed(self.0.lock().network_median);
        let delay = Duration::from_millis(rand::random_range(1..=3))
            + jitter
            + slow(from).max(slow(to))
            + self.pause_left(from).max(self.pause_left(to));
        if !self.is_disturbed() {
            return Delivery::After(delay);
        }
        let late = delay + Duration::from_millis(rand::random_range(..MAX_DELAY_MS));
        match rand::random_range(0..3) {
            0 => Delivery::Lost,
            1 => Delivery::After(late),
            _ => Delivery::Twice(delay, late),
        }
    }
}

impl Links for Network {
    fn delivery(&self, from: &str, to: &str) -> Delivery {
        self.fate(from, to, false)
    }

    fn udp_delivery(&self, from: &str, to: &str) -> Delivery {
        self.fate(from, to, true)
    }

    fn disk_time(&self, machine: &str, is_flush: bool) -> Duration {
        match self.sickness(machine) {
            Some(Sickness::HungFlushes) if is_flush => Duration::MAX,
            Some(Sickness::HungReads) if !is_flush => Duration::MAX,
            Some(Sickness::SlowDisk | Sickness::AllDisksSlow) => SLOW_DISK_TIME,
            _ => Duration::ZERO,
        }
    }

    fn disk_jitter(&self) -> Duration {
        long_tailed(self.0.lock().disk_median)
    }
}

/// Draws a log-normal delay. Without a median it takes no random number, which would change other stories.
fn long_tailed(median: Duration) -> Duration {
    if median.is_zero() {
        return median;
    }

    // The sum of twelve uniform numbers is close to normal, with a variance of 1.
    let normal = (0..12).map(|_| rand::random::<f64>()).sum::<f64>() - 6.0;
    median.mul_f64(normal.exp().min(MAX_TAIL_FACTOR))
}
