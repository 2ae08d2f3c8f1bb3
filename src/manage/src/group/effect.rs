//! Reports what a command means for the retention of recovery points.

use outrider_api as api;
use outrider_terminal::output;

/// Prints what is worth mentioning to standard error.
pub fn print(effect: &api::RetentionEffect) {
    let counts = [
        (
            Some(effect.caused_expiries()),
            "expire now; `outrider point list --deleted` shows how long they can be undeleted",
        ),
        (effect.already_due, "were due to expire anyway, with or without this change"),
        (effect.expiring_later, "expire as soon as a backup of their VM succeeds again"),
        (
            effect.former_policy,
            "keep their former retention policy; `outrider group retention accept GROUP` lets the \
             new one expire them",
        ),
    ];
    for (count, what) in counts {
        if let Some(count @ 1..) = count {
            eprintln!("{count} recovery points {what}");
        }
    }

    effect.not_durable.iter().for_each(output::note);
}
