//! The console and its HTTP API.

#[cfg(target_os = "linux")]
pub(crate) mod browser;
mod guards;
pub(crate) mod http;
pub(crate) mod logins;
mod openapi;
#[cfg(unix)]
mod powershell;
pub(crate) mod scoped_users;
