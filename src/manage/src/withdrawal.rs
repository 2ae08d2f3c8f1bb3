//! Reports what has ended together with somebody's access.

use outrider_api as api;
use outrider_terminal::output;

/// Prints to standard error.
pub fn report(withdrawal: &api::AccessWithdrawal) {
    for name in &withdrawal.ended_tokens {
        eprintln!("the API token {name:?} has ended");
    }
    for id in &withdrawal.ended_join_tokens {
        eprintln!("the join token {id} is revoked");
    }

    if !withdrawal.not_durable.is_empty() {
        output::note(format_args!(
            "the change is in effect, but no state backup contains it yet: {}. If the coordinators \
             are recovered before one is written, repeat this command",
            withdrawal.not_durable
        ));
    }
}
