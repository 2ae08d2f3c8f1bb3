//! Reports what a command means for the retention of recovery points.

use outrider_proto::rpc::RetentionEffect;
use outrider_terminal::output;

/// Prints what is worth mentioning to standard error.
pub fn print(effect: Option<&RetentionEffect>) {
    let Some(effect) = effect else { return };
    let counts = [
        (
            effect.expiring.saturating_sub(effect.already_due),
            "expire now; `outrider point list --deleted` shows how long they can be undeleted",
        ),
        (effect.already_due, "were due to expire anyway, with or without this change"),
        (effect.expiring_later, "expire as soon as a backup of their VM succeeds again"),
        (
            effect.former_policy,
            "keep their former retention policy; `outrider group retention accept GROUP` lets the new one expire them",
        ),
    ];
    for (count, what) in counts.into_iter().filter(|(count, _)| *count > 0) {
        eprintln!("{count} recovery points {what}");
    }
    if let Some(warning) = outrider_api::retention::RetentionEffect::from(Some(effect)).not_durable
    {
        output::note(warning);
    }
}
