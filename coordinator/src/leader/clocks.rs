//! Compares the clocks of hosts and storage nodes with the leader's. Each attached member is asked
//! at intervals. The result is accurate to half of the round trip.

use std::time::Duration;

use outrider_control::alarm::{Alarm, Code};
use outrider_proto::rpc;

use super::Leader;
use super::sessions::{AgentSession, StorageSession};

/// Interval between two questions.
const EVERY: Duration = Duration::from_secs(30);
/// Largest difference without an alarm. Schedules, times of recovery points and certificates depend
/// on clocks.
const TOLERANCE_MS: u64 = 2_000;

/// If the leader's clock differs from most others by more than this, nothing expires by it.
const TRUST_MS: u64 = 600_000;

/// How long a command waits for a new leader's first comparison, and how often it looks.
const FIRST_COMPARISON_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The measurements of one clock.
#[derive(Debug, Default)]
pub(super) struct Clock {
    /// Number of the last question, and when it was asked: by the leader's monotonic clock, and by
    /// its wall clock.
    number: u64,
    asked: Option<(Duration, u64)>,
    measured: Option<Offset>,
    /// The leader's monotonic and wall clock at that measurement.
    measured_at: (Duration, u64),
}

/// Another clock minus the leader's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Offset {
    pub(crate) ms: i64,
    /// Possible error of `ms`, in either direction.
    pub(crate) give_ms: u64,
}

impl Clock {
    /// The next question, if it is due.
    fn question(&mut self, now: Duration, now_ms: u64) -> Option<rpc::ClockQuestion> {
        if self.asked.is_some_and(|(asked, _)| now.saturating_sub(asked) < EVERY) {
            return None;
        }
        self.number += 1;
        self.asked = Some((now, now_ms));
        Some(rpc::ClockQuestion { number: self.number })
    }

    fn answered(&mut self, answer: &rpc::ClockAnswer, now: Duration) {
        let Some((asked, asked_ms)) = self.asked.filter(|_| answer.number == self.number) else {
            return;
        };
        let half = now.saturating_sub(asked).as_millis() / 2;
        let half = u64::try_from(half).unwrap_or(u64::MAX);
        let there = answer.unix_ms.cast_signed();
        let ms = there.saturating_sub(asked_ms.saturating_add(half).cast_signed());
        self.measured = Some(Offset { ms, give_ms: half });
        self.measured_at = (asked, asked_ms);
    }

    /// The offset now, including any step of the leader's wall clock since the measurement.
    fn offset(&self, now: Duration, now_ms: u64) -> Option<Offset> {
        let (measured, (then, then_ms)) = (self.measured?, self.measured_at);
        let passed = u64::try_from(now.saturating_sub(then).as_millis()).unwrap_or(u64::MAX);
        let step =
            now_ms.cast_signed().saturating_sub(then_ms.saturating_add(passed).cast_signed());
        Some(Offset { ms: measured.ms.saturating_sub(step), ..measured })
    }
}

impl Offset {
    fn is_near(self) -> bool {
        self.ms.unsigned_abs() <= TRUST_MS.saturating_add(self.give_ms)
    }

    /// An alarm, if the clocks certainly differ by more than is tolerated.
    pub(crate) fn alarm(self, object: &str) -> Option<Alarm> {
        let differs = self.ms.unsigned_abs();
        if differs <= TOLERANCE_MS.saturating_add(self.give_ms) {
            return None;
        }
        let way = if self.ms > 0 { "ahead of" } else { "behind" };
        let by = humantime::format_duration(Duration::from_secs(differs / 1000));
        Some(Alarm::new(
            Code::ClockOff,
            object,
            format!("the clock of {object} is {by} {way} the leading coordinator's"),
            "have both machines set their clocks by a time server",
        ))
    }
}

impl Leader {
    /// Sends a question to each member that is due.
    pub(super) fn ask_clocks(&self) {
        let (now, now_ms) =
            (self.member().clock().monotonic(), self.member().clock().unix_millis());
        self.with_term(|term| {
            for agent in term.agents.values_mut() {
                if let Some(question) = agent.clock.question(now, now_ms) {
                    let what = Some(rpc::agent_down::What::Clock(question));
                    // A full queue means that the agent is not reading. It is asked again at the
                    // next turn.
                    let _ = agent.down.try_send(Ok(rpc::AgentDown { what }));
                }
            }
            for node in term.storage.values_mut() {
                if let Some(question) = node.clock.question(now, now_ms) {
                    let what = Some(rpc::storage_down::What::Clock(question));
                    let _ = node.down.try_send(Ok(rpc::StorageDown { what }));
                }
            }
        });
    }

    pub(crate) fn agent_clock(&self, session: &AgentSession, answer: &rpc::ClockAnswer) {
        let now = self.member().clock().monotonic();
        self.with_term(|term| {
            let agent = term.agents.get_mut(&session.host);
            if let Some(agent) = agent.filter(|agent| agent.number() == session.number) {
                agent.clock.answered(answer, now);
            }
        });
    }

    pub(crate) fn storage_clock(&self, session: &StorageSession, answer: &rpc::ClockAnswer) {
        let now = self.member().clock().monotonic();
        self.with_term(|term| {
            let node = term.storage.get_mut(&session.name);
            if let Some(node) = node.filter(|node| node.number() == session.number) {
                node.clock.answered(answer, now);
            }
        });
    }

    /// Whether most clocks of hosts and storage nodes agree with this leader's. False until some
    /// were compared.
    pub(crate) fn clock_is_trusted(&self) -> bool {
        most_agree(&self.offsets(self.member().clock().unix_millis()))
    }

    /// Waits for the first comparison of clocks, which a new leader makes within seconds.
    pub(crate) async fn wait_for_clocks(&self) {
        let until = tokio::time::Instant::now() + FIRST_COMPARISON_TIMEOUT;
        while self.offsets(self.member().clock().unix_millis()).is_empty()
            && tokio::time::Instant::now() < until
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether most clocks of hosts and storage nodes are far ahead of this leader's.
    pub(crate) fn clock_is_behind(&self) -> bool {
        let offsets = self.offsets(self.member().clock().unix_millis());
        offsets.iter().filter(|offset| offset.ms > 0 && !offset.is_near()).count() * 2
            > offsets.len()
    }

    /// A time that is not ahead, Unix milliseconds: the leader's if its clock is trusted, otherwise the
    /// earliest that any clock shows. 0 until some were compared.
    pub(super) fn cautious_now_ms(&self) -> u64 {
        let now_ms = self.member().clock().unix_millis();
        let offsets = self.offsets(now_ms);
        if most_agree(&offsets) {
            return now_ms;
        }
        let earliest = offsets.iter().map(|offset| offset.ms.min(0)).min();
        earliest.map_or(0, |ms| now_ms.saturating_add_signed(ms))
    }

    fn offsets(&self, now_ms: u64) -> Vec<Offset> {
        let now = self.member().clock().monotonic();
        self.with_term(|term| {
            let agents = term.agents.values().map(|agent| &agent.clock);
            let clocks = agents.chain(term.storage.values().map(|node| &node.clock));
            clocks.filter_map(|clock| clock.offset(now, now_ms)).collect()
        })
        .unwrap_or_default()
    }

    pub(super) fn clock_alarms(&self) -> Vec<Alarm> {
        let alarms = self.with_term(|term| {
            let agents = term.agents.iter().map(|(name, a)| (format!("host/{name}"), &a.clock));
            let nodes = term.storage.iter().map(|(name, s)| (format!("storage/{name}"), &s.clock));
            let measured = agents.chain(nodes);
            measured.filter_map(|(object, clock)| clock.measured?.alarm(&object)).collect()
        });
        alarms.unwrap_or_default()
    }
}

fn most_agree(offsets: &[Offset]) -> bool {
    offsets.iter().filter(|offset| offset.is_near()).count() * 2 > offsets.len()
}

/// When a recovery point was taken: the agent's time, limited to between the job's creation and now
/// by the leader's clock.
pub(crate) fn taken_ms(reported: u64, created: u64, now: u64) -> u64 {
    reported.max(created).min(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_are_compared_at_half_of_the_round_trip() {
        let mut clock = Clock::default();
        let start = Duration::from_secs(100);
        let question = clock.question(start, 1_000_000).expect("it is time");
        assert!(clock.question(start + Duration::from_secs(1), 1_001_000).is_none(), "not yet");
        let later = start + Duration::from_secs(4);
        // Answered after 2 of the 4 seconds, by a correct clock.
        let right = rpc::ClockAnswer { number: question.number, unix_ms: 1_002_000 };
        clock.answered(&right, later);
        assert_eq!(clock.measured, Some(Offset { ms: 0, give_ms: 2_000 }));
        clock.answered(&rpc::ClockAnswer { number: 99, unix_ms: 0 }, later);
        assert_eq!(clock.measured.map(|offset| offset.ms), Some(0), "an answer to nothing");
    }

    #[test]
    fn a_step_of_the_leaders_clock_ends_trust_before_the_next_measurement() {
        let mut clock = Clock::default();
        let (start, later) = (Duration::from_secs(100), Duration::from_secs(110));
        let number = clock.question(start, 9_000_000).expect("it is time").number;
        clock.answered(&rpc::ClockAnswer { number, unix_ms: 9_000_000 }, start);
        let trusted = |now_ms| most_agree(clock.offset(later, now_ms).as_slice());
        assert!(trusted(9_010_000));
        assert!(!trusted(9_010_000 + 3_600_000) && !trusted(9_010_000 - 3_600_000));
    }

    #[test]
    fn only_a_certain_difference_is_an_alarm() {
        let alarm = |ms, give_ms| Offset { ms, give_ms }.alarm("host/a");
        assert_eq!(alarm(1_900, 10), None);
        assert_eq!(alarm(-3_000, 1_500), None, "a slow answer proves nothing");
        assert!(alarm(10_800_000, 10).expect("an alarm").what.contains("3h ahead of"));
        assert!(alarm(-5_000, 10).expect("an alarm").what.contains("5s behind"));
    }

    #[test]
    fn a_point_is_never_taken_in_the_future_nor_before_its_job() {
        assert_eq!(taken_ms(50, 10, 100), 50);
        assert_eq!(taken_ms(5_000, 10, 100), 100);
        assert_eq!(taken_ms(5, 10, 100), 10);
    }
}
