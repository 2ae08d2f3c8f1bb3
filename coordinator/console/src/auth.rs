//! Who is calling.

pub(crate) mod provider;
pub(crate) mod rate_limit;
pub(crate) mod totp;
