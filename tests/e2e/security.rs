//! Enrolment, encryption keys and compromised hosts.

pub(crate) mod distrust;
pub(crate) mod enrolment;
pub(crate) mod group_keys;
pub(crate) mod key_rotation;
