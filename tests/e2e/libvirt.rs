//! Real domains under a real libvirtd, made by `virt-install`.
#![cfg(target_os = "linux")]

mod administration;
mod boot_disk;
mod daemon;
mod damaged_images;
mod encryption;
pub(crate) mod fixture;
mod footprint;
mod hyperv_points;
mod in_place;
mod kills;
mod migration;
mod orphans;
mod restore;
mod returned_original;
mod rollback;
mod shortest;
mod standby;
mod switches;
mod tracked_vm;
