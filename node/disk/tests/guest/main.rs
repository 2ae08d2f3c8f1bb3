//! Reads guest file systems that their own Linux tools created.

#![cfg(unix)]

mod btrfs;
mod damage;
mod exfat;
mod ext;
mod fat;
mod free_space;
mod images;
mod journal;
mod lvm;
mod mounted;
mod ntfs;
mod ntfs_log;
mod page_files;
mod tables;
mod xfs;
mod xfs_log;
