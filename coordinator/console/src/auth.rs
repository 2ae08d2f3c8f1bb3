//! Authentication: who is calling.

pub(crate) mod caller;
pub(crate) mod csrf;
pub(crate) mod directory;
pub(crate) mod provider;
pub(crate) mod rate_limit;
pub(crate) mod totp;
