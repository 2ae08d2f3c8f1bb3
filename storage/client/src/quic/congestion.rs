//! CUBIC that tolerates the occasional losses of long links.
//!
//! CUBIC takes every loss for a full link. With 150 ms and 0.1% of the packets lost, that leaves less
//! than a hundredth of a gigabit. A link that is really full either queues packets, which lengthens
//! the round trip, or drops many. So CUBIC hears of a loss only together with one of these signs.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// On shorter paths, CUBIC recovers quickly, and delays say more about the machines than the link.
const MIN_LONG_PATH_RTT: Duration = Duration::from_millis(5);
/// Bytes that may be lost in one round trip: this part of the window, but at least two packets.
const TOLERATED_LOSS: u64 = 100;
const TWO_PACKETS: u64 = 3_000;

pub(super) struct LossTolerantFactory;

impl ControllerFactory for LossTolerantFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = Arc::new(CubicConfig::default()).build(now, mtu);
        Box::new(LossTolerantCubic {
            cubic,
            path: PathSignals {
                shortest: Duration::ZERO,
                rtt: Duration::ZERO,
                round: now,
                lost: 0,
            },
        })
    }
}

struct LossTolerantCubic {
    cubic: Box<dyn Controller>,
    path: PathSignals,
}

#[derive(Clone, Copy)]
struct PathSignals {
    shortest: Duration,
    rtt: Duration,
    /// The start of the current round trip, and the bytes that were lost since.
    round: Instant,
    lost: u64,
}

impl PathSignals {
    /// Counts a loss, and returns whether the link seems full.
    fn is_full(&mut self, now: Instant, lost: u64, window: u64) -> bool {
        if now >= self.round + self.rtt {
            (self.round, self.lost) = (now, 0);
        }
        self.lost += lost;
        let queues = self.rtt > self.shortest * 5 / 4;
        self.shortest < MIN_LONG_PATH_RTT
            || queues
            || self.lost > TWO_PACKETS.max(window / TOLERATED_LOSS)
    }
}

impl Controller for LossTolerantCubic {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        (self.path.shortest, self.path.rtt) = (rtt.min(), rtt.get());
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost: u64) {
        // Without lost bytes, a router has reported congestion (ECN).
        if is_persistent || lost == 0 || self.path.is_full(now, lost, self.cubic.window()) {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), path: self.path })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rare_losses_on_a_long_path_without_a_queue_are_tolerated() {
        const WINDOW: u64 = 1_500_000;
        let (now, ms) = (Instant::now(), Duration::from_millis);
        let path = |shortest, rtt| PathSignals {
            shortest: ms(shortest),
            rtt: ms(rtt),
            round: now,
            lost: 0,
        };
        assert!(path(1, 1).is_full(now, 1_500, WINDOW), "a short path");
        assert!(path(150, 200).is_full(now, 1_500, WINDOW), "packets wait in a queue");
        let mut long = path(150, 155);
        assert!((0..10).all(|_| !long.is_full(now, 1_500, WINDOW)));
        assert!(long.is_full(now, 1_500, WINDOW), "more than 1% in one round trip");
        assert!(!long.is_full(now + ms(155), 1_500, WINDOW), "the next round trip");
    }
}
