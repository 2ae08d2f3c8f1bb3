//! The simulated failover cluster: WMI classes, VMs with real VHDX files, RCT, migrations, faults,
//! and the exact content of checkpoints.
//!
//! One process simulates all hosts. One port serves three kinds of connections: the WMI transport
//! of a host's agent (`outrider_wmi::lab::LabWmi`), an agent's open source files
//! (`outrider_wmi::lab::LabFiles`), and the control client ([`LabControl`]). The lab knows virtual
//! disks and Hyper-V's rules, but nothing about coordinators, storage or backup jobs.
//!
//! | module | job |
//! | --- | --- |
//! | `config`, `control`, `client` | the public interface |
//! | `serve`, `commands` | connections, and the control client's commands |
//! | `cluster`, `model`, `host` | the shared state, its changes and events |
//! | `vm` | disks, guests, checkpoints, change tracking, import and migration |
//! | `wmi` | the schema, instances, methods and jobs |
//! | `shape` | further properties that WMI reports for guests, replication and the cluster |
//! | `untidy` | spellings, unequal hosts, and a provider that is slow and fails |
//! | `faults`, `gate` | interference by tests |

mod certificates;
mod client;
mod cluster;
mod commands;
mod config;
mod control;
mod error;
mod faults;
mod gate;
mod host;
mod host_path;
mod initiator;
mod model;
mod serve;
mod shape;
mod untidy;
mod virtdisk;
mod vm;
mod wmi;

pub use client::{ControlError, LabControl};
pub use config::{CheckpointOnMigration, CsvConfig, Delays, LabConfig, TruthConfig};
pub use control::{
    CallRecord, CheckpointState, ClusterConfiguration, Comparison, CreateVm, DiskConfiguration,
    DiskSource, DiskState, Fault, FaultKind, FileBytes, GateSpec, GroupSetup, GuestWrite, HoldSpec,
    HostSetup, HostState, LabState, MigrationKind, NicSetup, Quirk, ReferencePointState,
    RoleConfiguration, RoleResource, TruthRecord, VmConfiguration, VmSetup, VmState, WaitFor, When,
};
pub use error::LabError;
pub use outrider_wmi::lab::generated;
pub use serve::run;
pub use shape::{HostShape, NetworkShape, Relation, VmShape};
