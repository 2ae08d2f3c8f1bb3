//! Has the hypervisor make a VM of the restored files.

pub(crate) mod new_vm;
pub(crate) mod planned_vms;
pub(crate) mod replace;
