//! Who makes a call, and what they may see and change.

pub mod actor;
pub mod passwords;
pub(crate) mod reads;
pub mod scope;
pub(crate) mod values;
pub(crate) mod wording;
