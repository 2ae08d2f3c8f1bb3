//! Random operation of a fabric, verified against what its VMs really had on their disks.
//!
//! A seed gives a list of steps: operators, guests and administrators at work, and members that are
//! killed, frozen, lose power or their disks, run out of space or have wrong clocks meanwhile.
//! The same seed gives the same steps, and a run can be
//! repeated with some of them only. Afterwards all that was reported as safe must be exact, each VM
//! must be protected as before, and nothing may be left on the hosts.
//!
//! | file | idea |
//! | --- | --- |
//! | [`plan`] | the steps of a seed |
//! | [`members`] | processes that are away for a while |
//! | `disks` | disks that are full, emptied or put back to an earlier state |
//! | [`cluster`] | the steps on the simulated cluster |
//! | [`machines`] | the steps on real VMs |

pub mod cluster;
mod disks;
#[cfg(target_os = "linux")]
pub mod machines;
pub mod members;
pub mod plan;
