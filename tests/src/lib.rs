//! Tests that span several crates: end to end with real processes, and with injected faults.
//!
//! A test starts a complete [`Fabric`] on loopback. All its processes run the one binary:
//! coordinators, storage nodes, agents, and a simulated cluster that looks like Hyper-V to the
//! agents. The test acts as an operator and injects faults. It then checks restores, and the state
//! of the hosts in the simulated cluster.
//!
//! | file | idea |
//! | --- | --- |
//! | [`binary`] | the program under test, built with the test's own profile |
//! | [`power`] | power cuts |
//! | [`process`] | one process: start, stop, kill; it never outlives the test |
//! | [`config`] | the configuration files |
//! | `plan` | the processes and settings of a fabric |
//! | [`fabric`] | all processes of a fabric together |
//! | [`second_cluster`] | a second simulated cluster in the same fabric |
//! | [`operator`] | an operator's calls over gRPC, and the command line |
//! | [`command`] | commands that must succeed or be refused |
//! | [`http`] | metrics and health of a process |
//! | [`https`] | the console's port, as scripts use it |
//! | [`browser`] | the console, as a person uses it |
//! | [`idle_vm`] | a QEMU VM that uses no processor time |
//! | [`install`] | the command line that installs an agent |
//! | [`coordinator_loss`] | loss and recovery of coordinators |
//! | [`assertions`] | checks that restores are exact and hosts are clean |
//! | [`oracle`] | counts the replicas of a recovery point in the segment files |
//! | [`soak`] | random operation, verified against what VMs had on their disks |
//! | [`qemu`] | a fabric with real VMs: QEMU instead of the simulated cluster |
//! | [`restores`] | restore requests and their results |
//! | [`footprint`] | checks that a restore changes only what its plan says |
//! | [`corruption`] | power cuts and bit rot in a storage node's files |
//! | [`small_disk`] | a file system that a test can fill |
//! | [`otlp`] | an OTLP receiver |
//! | [`wait`] | waits for states instead of fixed times |

pub mod assertions;
pub mod binary;
#[cfg(target_os = "linux")]
pub mod browser;
pub mod command;
pub mod config;
pub mod coordinator_loss;
pub mod corruption;
pub mod fabric;
pub mod footprint;
pub mod http;
pub mod https;
pub mod idle_vm;
pub mod install;
pub mod operator;
pub mod oracle;
pub mod otlp;
mod plan;
#[cfg(target_os = "linux")]
pub mod power;
pub mod process;
#[cfg(target_os = "linux")]
pub mod qemu;
pub mod restores;
pub mod second_cluster;
pub mod small_disk;
pub mod soak;

pub mod wait;

pub use fabric::Fabric;
pub use plan::Plan;
pub use wait::eventually;

/// The seed of a random test that runs before each merge: `OUTRIDER_SEED`, or always the same.
#[must_use]
pub fn seed() -> u64 {
    let seed = std::env::var("OUTRIDER_SEED").map_or(1, |it| it.parse().expect("a number"));
    println!("OUTRIDER_SEED={seed}");
    seed
}

// Cargo.toml names these only to turn their features on.
use {outrider_node as _, outrider_state as _, proptest as _};
