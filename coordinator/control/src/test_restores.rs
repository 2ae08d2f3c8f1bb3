//! Test restores show that VMs can be restored.

pub mod due;
