//! Installation on Linux, Windows and Kubernetes.

pub(crate) mod chart;
pub(crate) mod first_hour;
#[cfg(target_os = "linux")]
pub(crate) mod kubernetes;
pub(crate) mod linux;
pub(crate) mod windows;
pub(crate) mod windows_service;
