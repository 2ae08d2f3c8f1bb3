//! Who may do what: users, join tokens, revoked certificates, and the approval of a second operator.

pub(super) mod approvals;
pub(super) mod join_tokens;
mod keys;
mod pending_approvals;
mod recovery_kit;
mod revocation;
pub mod user_view;
pub mod users;
mod withdrawals;
