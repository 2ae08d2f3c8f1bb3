//! Test messages that have failed. The state keeps them beside what was sent, so that a receiver does
//! not look healthy after a restart. The next message that it accepts ends the failure.

use outrider_control::alarm::Alarm;
use outrider_state::State;
use outrider_state::coordinators::notifications::SentNotification;

const FAILURE_KEY: &str = "failure";
const FAILURE_TEXT: &str = "the test message did not reach";

/// It ends like the receiver's name, and so is removed with it.
fn record_name(receiver: &str) -> String {
    format!("test of {receiver}")
}

/// Why the last test message did not reach a receiver, as a sentence.
pub(crate) fn failure(state: &State, receiver: &str) -> Option<String> {
    let reason = state.alerts.get(&record_name(receiver))?.get(FAILURE_KEY)?;

    Some(format!("{FAILURE_TEXT} {receiver}: {reason}"))
}

/// Whether an alarm has the text of [`failure`].
pub(crate) fn is_about_test(alarm: &Alarm) -> bool {
    alarm.what.starts_with(FAILURE_TEXT)
}

/// What records the result of a delivery. `None` if the state has it already.
pub(crate) fn record(
    state: &State,
    receiver: &str,
    error: Option<&str>,
) -> Option<SentNotification> {
    let receiver = record_name(receiver);
    let known = state.alerts.get(&receiver).and_then(|record| record.get(FAILURE_KEY));
    if known.map(String::as_str) == error {
        return None;
    }

    let key = FAILURE_KEY.to_owned();
    let (began, ended) = match error {
        Some(reason) => ([(key, reason.to_owned())].into(), Vec::new()),
        None => ([].into(), vec![key]),
    };
    Some(SentNotification { receiver, began, ended })
}
