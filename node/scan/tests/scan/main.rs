//! Scans of images, held against Debian's `yara` on the volumes as their drivers mount them.
#![cfg(target_os = "linux")]

mod baselines;
mod histories;
mod images;
mod rules;
