//! End-to-end tests in one program. `cargo test --test end_to_end migration::` runs one file of it.

#[path = "../../node/disk/tests/judges/tools.rs"]
mod judges;
mod lab_world;

mod alert_delivery;
mod alerts;
mod backup_with_lab;
mod bandwidth;
mod chart;
mod checkpoint_trees;
#[cfg(target_os = "linux")]
mod clones;
mod commands;
mod confined;
mod console;
#[cfg(target_os = "linux")]
mod console_pages;
mod deleted;
mod demo;
mod disk_commands;
mod distrust;
mod doctor;
mod documents;
mod edges;
mod enrolment;
mod events;
mod events_with_lab;
mod facts_with_lab;
mod files;
mod files_by_hosts;
mod first_hour;
#[cfg(target_os = "linux")]
mod full_storage;
mod groups;
mod handover;
mod host_crash;
mod hours_with_lab;
mod imports;
mod incremental;
mod install;
mod instant;
mod interfaces;
mod keeping;
mod key_records;
#[cfg(target_os = "linux")]
mod kubernetes;
mod last_copy;
mod layout;
mod leaving;
#[cfg(target_os = "linux")]
mod locks;
mod logins;
mod losses;
mod lost_pages;
mod members;
mod migration;
mod monitoring;
mod old_state;
mod own_keys;
mod page_files;
mod portable_copies;
mod power_cut;
mod promises;
mod proofs;
mod protection;
mod qemu;
mod qemu_apart;
mod qemu_boot;
mod qemu_measures;
mod recovery;
mod recovery_parts;
mod refusals;
mod released_fabric;
mod replicas;
mod restore;
mod restore_failures;
mod restore_many;
mod restore_takeover;
mod restore_trees;
mod retention;
mod scrub;
#[cfg(target_os = "linux")]
mod served_disks;
mod settings;
#[cfg(target_os = "linux")]
mod shares;
mod soak;
mod start_page;
mod status;
mod tracking;
mod upgrades;
mod verify;
mod vhd_disks;
mod volumes_with_lab;
mod watched;
mod windows;
mod windows_service;
