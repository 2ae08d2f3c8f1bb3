//! The console and its HTTP API.

#[cfg(target_os = "linux")]
pub(crate) mod browser;
pub(crate) mod http;
pub(crate) mod logins;
pub(crate) mod scoped_users;
