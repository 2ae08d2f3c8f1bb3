//! Removes what a restore leaves behind.

pub(crate) mod deletion;
pub(crate) mod test_vm;
pub(crate) mod undo;
