//! Code that all long-running processes share, and nothing else.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`tasks`], [`signals`] | every task has a name, an owner that joins it and a way to stop |
//! | [`background`] | threads that give way to the other work of a machine |
//! | [`identity`] | mutual TLS 1.3 inside one fabric; a certificate names a role and a host |
//! | [`join`], [`renewal`] | a machine joins the fabric with a token, and its certificate is renewed |
//! | [`leader`] | calls reach the leading coordinator, wherever it is |
//! | [`secret`] | keys that cannot be printed, and the key-encryption key that wraps them |
//! | [`generation`] | processes ignore coordinators from before a recovery |
//! | [`kit`] | the recovery kit: the data for rebuilding a fabric, on paper |
//! | [`telemetry`] | logs and OTLP traces; one trace crosses processes |
//! | [`metrics`], [`observability`] | Prometheus exposition, health and readiness |
//! | [`causes`] | an error with its causes, as one sentence |
//! | [`config`] | TOML configuration that rejects unknown keys and reports the line of each error |
//! | [`text`] | text files in the encodings that editors and Windows use |
//! | [`shell`] | names in hints, quoted for sh and PowerShell |
//! | [`fs`] | files that have either the old or the new content after a crash; directory locks |
//! | [`uncached`] | bulk transfers that bypass the system's cache of files |
//! | [`disk`] | the writes and syncs of segments and logs, replaceable in tests |
//! | [`network`] | connections use only the networks that the operator allows |
//! | [`ports`] | listening sockets with helpful errors; the ready file |
//! | [`doctor`] | checks that find problems on a machine before they cause a failure |
//! | [`hours`] | hours of the week, as schedules and bandwidth limits have them |
//! | [`clock`], [`backoff`] | time and retry delays as arguments, so that tests control them |
//!
//! Code that only some processes need belongs to those processes. This crate does not depend on
//! chunks, jobs or Raft.

pub mod background;
pub mod backoff;
pub mod causes;
pub mod clock;
pub mod config;
pub mod disk;
pub mod doctor;
pub mod fs;
pub mod generation;
pub mod hours;
pub mod identity;
pub mod join;
pub mod kit;
pub mod leader;
pub mod metrics;
pub mod network;
pub mod observability;
pub mod ports;
pub mod renewal;
pub mod secret;
pub mod shell;
pub mod signals;
pub mod tasks;
pub mod telemetry;
pub mod text;
pub mod uncached;
