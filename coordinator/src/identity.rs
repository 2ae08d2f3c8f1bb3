//! The fabric's secrets: its keys, and the CAs that sign the certificates of its members.

pub(crate) mod enrolment;
pub(crate) mod kek;
pub(crate) mod keys;
