//! Who may do what: users, join tokens, revoked certificates, and the approval of a second operator.

mod approvals;
pub(super) mod join_tokens;
mod keys;
mod recovery_kit;
mod revocation;
pub mod users;
mod withdrawals;
