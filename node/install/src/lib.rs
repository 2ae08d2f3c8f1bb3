//! Installs, upgrades and removes the node agent as a service of its machine.
//!
//! | file | purpose |
//! | --- | --- |
//! | `install`, `uninstall`, `service` | the operations |
//! | `server` | the same for the other roles, on Windows |
//! | `paths` | all files and folders of an installed agent |
//! | `plan` | the steps of an installation, as data |
//! | `config_file` | the configuration file, written once |
//! | `machine` | the operating system as a trait; files |
//! | `systemd`, `scm` | Linux and Windows |
//! | `local_system` | runs a command under the account of the service |
//! | `apparmor` | rules for libvirt's domains |
//! | `running_jobs` | waits until no job runs |
//! | `retire` | removes Outrider's checkpoints from the hypervisor, and the host from the fabric |

mod apparmor;
mod config_file;
mod error;
mod install;
pub mod local_system;
mod machine;
mod paths;
mod plan;
mod retire;
mod running_jobs;
#[cfg(windows)]
mod scm;
mod server;
mod service;
#[cfg(unix)]
mod systemd;
mod uninstall;

pub use error::InstallError;
pub use install::{InstallOptions, InstallPlan, InstallReport, dry_run, install};
pub use machine::{ServiceStatus, cluster_name};
#[cfg(windows)]
pub use scm::SERVICE_NAME;
pub use server::{Server, ServerReport, ServerRole};
pub use service::{InstalledAgent, config_path, inspect, start, stop};
pub use uninstall::{UninstallOptions, UninstallReport, uninstall};
