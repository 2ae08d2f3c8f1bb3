//! Retention, holds, locks and garbage collection.

#[cfg(target_os = "linux")]
pub(crate) mod clocks;
mod evidence;
pub(crate) mod lifecycle;
#[cfg(target_os = "linux")]
pub(crate) mod locks;
pub(crate) mod lost_pages;
mod monthly_report;
pub(crate) mod policy;
pub(crate) mod unusual_change;
