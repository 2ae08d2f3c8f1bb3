//! The console and its HTTP API.

#[cfg(target_os = "linux")]
pub(crate) mod browser;
pub(crate) mod http;
pub(crate) mod logins;
#[cfg(unix)]
mod powershell;
pub(crate) mod scoped_users;
