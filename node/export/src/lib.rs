//! Block protocols that serve the disks of a recovery point.
//!
//! | module | job |
//! | --- | --- |
//! | [`iscsi`] | an iSCSI target |
//! | `nbd` | an NBD server and client over Unix sockets |
//! | [`hydration`] | a disk file that is restored in the background while a guest uses it |

pub mod hydration;
pub mod iscsi;
#[cfg(unix)]
pub mod nbd;
