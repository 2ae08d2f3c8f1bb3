//! Power cuts: real processes run in a virtual machine that loses its power, and must keep
//! everything that they acknowledged.
//!
//! A machine runs the services, each on its own disk, while real clients make them acknowledge
//! changes. This process serves the disks. It records every write and flush in order, and the
//! position of each acknowledgement in that order. So one run, called a storm, provides any number
//! of power cuts, each at an exact moment, even right after an acknowledgement. The disk's cache
//! can be kept, lost, or partly written back. After a cut, the guest's kernel mounts the disks and
//! replays their journals. The services then start natively on those files, as a service manager
//! would start them.
//!
//! | module | idea |
//! | --- | --- |
//! | [`disk`] | a disk that records the order of its writes and flushes |
//! | [`machine`] | QEMU with a kernel, busybox and the files of one task |
//! | [`site`] | identities, file systems, and the services that use them |
//! | [`recover`] | reads the files that a cut has left |
//! | [`campaign`] | runs storms and cuts, and checks the results |
//! | [`disk_faults`] | disks that fail or are full |
//! | [`coordinators`], [`storage`] | what these services acknowledge and must keep |

mod backups;
pub mod campaign;
pub mod coordinators;
pub mod disk;
pub mod disk_faults;
pub mod machine;
pub mod recover;
pub mod site;
pub mod storage;
