//! The checks before a restore changes anything. A job and a dry run make the same ones.

pub(crate) mod guardians;
pub(crate) mod host;
pub(crate) mod inputs;
pub(crate) mod location;
pub(crate) mod preview;
pub(crate) mod trial;
