//! The simulated failover cluster: WMI classes, VMs with real VHDX files, RCT, migrations, faults,
//! and the exact content of checkpoints.
//!
//! One process simulates all hosts. One port serves three kinds of connections: the WMI transport
//! of a host's agent (`outrider_wmi::lab::LabWmi`), an agent's open source files
//! (`outrider_wmi::lab::LabFiles`), and the control client ([`LabControl`]). The lab knows virtual
//! disks and Hyper-V's rules, but nothing about coordinators, storage or backup jobs.
//!
//! | file | idea |
//! | --- | --- |
//! | `config`, `control`, `client` | the public interface |
//! | `serve` | connections |
//! | `cluster` | the shared state, its changes and events |
//! | `model`, `rct`, `disks`, `guest`, `truth` | a VM and its bytes |
//! | `classes`, `wql`, `methods` | the WMI interface |
//! | `hardware` | hardware of hosts and VMs besides disks |
//! | `checkpoint`, `merge`, `migrate`, `host`, `import` | operations of Hyper-V and the cluster |
//! | `shape` | further properties that WMI reports for guests, replication and the cluster |
//! | `faults`, `gate` | interference by tests |

mod checkpoint;
mod classes;
mod client;
mod cluster;
mod config;
mod control;
mod disks;
mod error;
mod faults;
mod gate;
mod guest;
mod hardware;
mod host;
mod host_path;
mod import;
mod initiator;
mod jobs;
mod merge;
mod methods;
mod migrate;
mod model;
mod rct;
mod serve;
mod shape;
mod steer;
mod truth;
mod wql;

pub use client::{ControlError, LabControl};
pub use config::{CheckpointOnMigration, CsvConfig, Delays, LabConfig, TruthConfig};
pub use control::{
    CallRecord, CheckpointState, Comparison, CreateVm, DiskSource, DiskState, Fault, FaultKind,
    FileBytes, GateSpec, GroupSetup, GuestWrite, HoldSpec, HostSetup, HostState, LabState,
    MigrationKind, NicSetup, ReferencePointState, TruthRecord, VmSetup, VmState, WaitFor, When,
};
pub use error::LabError;
pub use serve::run;
pub use shape::{HostShape, NetworkShape, Relation, VmShape};
