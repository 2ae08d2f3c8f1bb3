//! Compares the clocks of hosts and storage nodes with the leader's. Each attached member is asked
//! at intervals. The result is accurate to half of the round trip.

pub(crate) mod dates;
#[cfg(test)]
mod shared_clock_tests;
pub mod timers;

use std::time::Duration;

use outrider_proto::rpc::{self, agent_down, storage_down};
use outrider_state::retention::dates::MAX_TRUSTED_SKEW_MS;

use crate::action::Action;
use crate::alarm::{Alarm, AlarmCode};
use crate::ids::SessionId;
use crate::sessions::{PerSession, SessionController};
use crate::time::{Now, millis};

const QUESTION_INTERVAL: Duration = Duration::from_secs(30);
/// Largest skew without an alarm. Schedules, times of recovery points and certificates depend on
/// clocks.
const MAX_SKEW_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(crate) struct ClockController {
    agents: PerSession<RemoteClock>,
    storage: PerSession<RemoteClock>,
}

/// The measurements of one clock.
#[derive(Debug, Default)]
struct RemoteClock {
    /// Number of the last question, and when it was asked.
    number: u64,
    asked: Option<Now>,
    /// The last result, and when its question was asked.
    measured: Option<(ClockOffset, Now)>,
}

/// Another clock minus the leader's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockOffset {
    pub ms: i64,
    /// Possible error of `ms`, in either direction.
    pub error_ms: u64,
}

/// How the leader's wall clock compares with all measured clocks at one moment.
#[derive(Debug, Default)]
pub struct ClockComparison {
    now_ms: u64,
    offsets: Vec<ClockOffset>,
}

impl ClockController {
    /// Sends a question to each member that is due.
    pub(crate) fn ask(&mut self, sessions: &SessionController, now: Now) -> Vec<Action> {
        let agents = sessions.agents().filter_map(|agent| {
            let question = self.agents.entry(&agent.id).question(now)?;
            Some(Action::to_agent(&agent.id.name, agent_down::What::Clock(question)))
        });
        let nodes = sessions.storage_nodes().filter_map(|node| {
            let question = self.storage.entry(&node.id).question(now)?;
            Some(Action::to_storage(&node.id.name, storage_down::What::Clock(question)))
        });
        agents.chain(nodes).collect()
    }

    pub(crate) fn agent_answered(&mut self, id: &SessionId, answer: &rpc::ClockAnswer, now: Now) {
        self.agents.entry(id).answered(answer, now);
    }

    pub(crate) fn storage_answered(&mut self, id: &SessionId, answer: &rpc::ClockAnswer, now: Now) {
        self.storage.entry(id).answered(answer, now);
    }

    pub(crate) fn compare(&self, sessions: &SessionController, now: Now) -> ClockComparison {
        let offsets = self.clocks(sessions).filter_map(|(.., clock)| clock.offset(now));
        ClockComparison { now_ms: now.unix_ms, offsets: offsets.collect() }
    }

    pub(crate) fn alarms(&self, sessions: &SessionController) -> Vec<Alarm> {
        let alarms = self
            .clocks(sessions)
            .filter_map(|(kind, name, clock)| clock.measured?.0.alarm(&format!("{kind}/{name}")));
        alarms.collect()
    }

    fn clocks<'a>(
        &'a self,
        sessions: &'a SessionController,
    ) -> impl Iterator<Item = (&'static str, &'a str, &'a RemoteClock)> {
        let agents =
            sessions.agents().filter_map(|a| Some(("host", &*a.id.name, self.agents.get(&a.id)?)));
        let nodes = sessions.storage_nodes();
        agents.chain(nodes.filter_map(|n| Some(("storage", &*n.id.name, self.storage.get(&n.id)?))))
    }
}

impl RemoteClock {
    /// The next question, if it is due, or if the leader's clock has stepped.
    fn question(&mut self, now: Now) -> Option<rpc::ClockQuestion> {
        let is_recent = |asked: Now| {
            now.since(asked.monotonic) < QUESTION_INTERVAL
                && now.step_ms(asked).unsigned_abs() <= MAX_SKEW_MS
        };
        if self.asked.is_some_and(is_recent) {
            return None;
        }
        self.number += 1;
        self.asked = Some(now);
        Some(rpc::ClockQuestion { number: self.number })
    }

    fn answered(&mut self, answer: &rpc::ClockAnswer, now: Now) {
        let Some(asked) = self.asked.filter(|_| answer.number == self.number) else { return };
        let half = millis(now.since(asked.monotonic)) / 2;
        let here = asked.unix_ms.saturating_add(half).cast_signed();
        let ms = answer.unix_ms.cast_signed().saturating_sub(here);
        self.measured = Some((ClockOffset { ms, error_ms: half }, asked));
    }

    /// The offset now, including any step of the leader's wall clock since the measurement.
    fn offset(&self, now: Now) -> Option<ClockOffset> {
        let (measured, then) = self.measured?;
        Some(ClockOffset { ms: measured.ms.saturating_sub(now.step_ms(then)), ..measured })
    }
}

impl ClockOffset {
    fn is_near(self) -> bool {
        self.ms.unsigned_abs() <= MAX_TRUSTED_SKEW_MS.saturating_add(self.error_ms)
    }

    /// An alarm, if the clocks certainly differ by more than is tolerated.
    pub fn alarm(self, object: &str) -> Option<Alarm> {
        let skew_ms = self.ms.unsigned_abs();
        if skew_ms <= MAX_SKEW_MS.saturating_add(self.error_ms) {
            return None;
        }
        let way = if self.ms > 0 { "ahead of" } else { "behind" };
        let by = humantime::format_duration(Duration::from_secs(skew_ms / 1000));
        Some(Alarm::new(
            AlarmCode::ClockOff,
            object,
            format!("the clock of {object} is {by} {way} the leading coordinator's"),
            "have both machines set their clocks by a time server",
        ))
    }
}

impl ClockComparison {
    /// Whether no clock was measured yet.
    pub fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    /// Whether most clocks agree with the leader's. False until some were measured.
    pub fn is_trusted(&self) -> bool {
        self.most(ClockOffset::is_near)
    }

    /// Whether most clocks are far ahead of the leader's.
    pub fn is_behind(&self) -> bool {
        self.most(|offset| offset.ms > 0 && !offset.is_near())
    }

    /// A time that is not ahead, Unix milliseconds: the leader's if its clock is trusted, otherwise the
    /// earliest that any clock shows. 0 until some were measured.
    pub(crate) fn cautious_now_ms(&self) -> u64 {
        if self.is_trusted() {
            return self.now_ms;
        }
        let earliest = self.offsets.iter().map(|offset| offset.ms.min(0)).min();
        earliest.map_or(0, |ms| self.now_ms.saturating_add_signed(ms))
    }

    fn most(&self, holds: impl Fn(ClockOffset) -> bool) -> bool {
        self.offsets.iter().filter(|offset| holds(**offset)).count() * 2 > self.offsets.len()
    }
}

/// When a recovery point was taken: the agent's time, limited to between the job's creation and now
/// by the leader's clock.
pub fn taken_ms(reported: u64, created: u64, now: u64) -> u64 {
    reported.max(created).min(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64, unix_ms: u64) -> Now {
        Now { monotonic: Duration::from_secs(seconds), unix_ms }
    }

    #[test]
    fn clocks_are_compared_at_half_of_the_round_trip() {
        let mut clock = RemoteClock::default();
        let question = clock.question(at(100, 1_000_000)).expect("it is time");
        assert!(clock.question(at(101, 1_001_000)).is_none(), "not yet");
        let later = at(104, 1_004_000);
        // Answered after 2 of the 4 seconds, by a correct clock.
        clock.answered(&rpc::ClockAnswer { number: question.number, unix_ms: 1_002_000 }, later);
        assert_eq!(clock.offset(later), Some(ClockOffset { ms: 0, error_ms: 2_000 }));
        clock.answered(&rpc::ClockAnswer { number: 99, unix_ms: 0 }, later);
        assert_eq!(clock.offset(later).map(|offset| offset.ms), Some(0), "an unsolicited answer");
    }

    #[test]
    fn a_step_of_the_leaders_clock_ends_trust_before_the_next_measurement() {
        let (mut clock, start) = (RemoteClock::default(), at(100, 9_000_000));
        let number = clock.question(start).expect("it is time").number;
        clock.answered(&rpc::ClockAnswer { number, unix_ms: 9_000_000 }, start);
        let judged = |now_ms| {
            let offsets = Vec::from_iter(clock.offset(at(110, now_ms)));
            let all = ClockComparison { now_ms, offsets };
            (all.is_trusted(), all.is_behind(), all.cautious_now_ms())
        };
        assert_eq!(judged(9_010_000), (true, false, 9_010_000));
        assert_eq!(judged(9_010_000 + 3_600_000), (false, false, 9_010_000));
        assert_eq!(judged(9_010_000 - 3_600_000), (false, true, 9_010_000 - 3_600_000));
    }

    #[test]
    fn only_a_certain_difference_is_an_alarm() {
        let alarm = |ms, error_ms| ClockOffset { ms, error_ms }.alarm("host/a");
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
