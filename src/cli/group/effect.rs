//! Reports what a command means for the retention of recovery points. Older coordinators do not say.

use outrider_proto::rpc::RetentionEffect;
use serde_json::Value;

/// Adds the numbers of affected points to a JSON answer.
pub(crate) fn counted(mut answer: Value, effect: Option<&RetentionEffect>) -> Value {
    if let Some(effect) = effect {
        answer["expiring"] = effect.expiring.into();
        answer["expiring_later"] = effect.expiring_later.into();
        answer["former_policy"] = effect.former_policy.into();
    }
    answer
}

/// Adds these numbers, and a warning if the change is not durable yet.
pub(crate) fn added(answer: Value, effect: Option<&RetentionEffect>) -> Value {
    let mut answer = counted(answer, effect);
    if let Some(warning) = effect.and_then(warning) {
        answer["not_durable"] = warning.into();
    }
    answer
}

/// Prints what is worth mentioning to standard error.
pub(crate) fn print(effect: Option<&RetentionEffect>) {
    let Some(effect) = effect else { return };
    let counts = [
        (
            effect.expiring,
            "expire now; `outrider point list --deleted` shows how long they can be undeleted",
        ),
        (effect.expiring_later, "expire as soon as a backup of their VM succeeds again"),
        (
            effect.former_policy,
            "keep their former retention policy; `outrider group retention accept GROUP` lets the new one expire them",
        ),
    ];
    for (count, what) in counts.into_iter().filter(|(count, _)| *count > 0) {
        eprintln!("{count} recovery points {what}");
    }
    if let Some(warning) = warning(effect) {
        eprintln!("warning: {warning}");
    }
}

fn warning(effect: &RetentionEffect) -> Option<String> {
    let why = &effect.not_durable;
    (!why.is_empty()).then(|| {
        format!(
            "the change is in effect, but not yet durable on the storage nodes, so a recovery of the coordinators would lose \
             it: {why}. See `outrider status`"
        )
    })
}
