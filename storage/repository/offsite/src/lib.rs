//! An off-site repository: recovery points in packs, in a bucket, a folder or on rotated disks.
//! Nothing here needs a key. `docs/internals/formats/offsite.md` describes the objects and the
//! protocol between copies and garbage collection.
//!
//! | module | purpose |
//! | --- | --- |
//! | `format` | names and bytes of the objects; pure |
//! | [`store`] | S3, Azure Blob Storage and folders behind one trait |
//! | `repository`, `objects` | [`Repository`]; listing, reading and deleting objects by version |
//! | `locks`, `damage`, `tampering` | the condition of each object |
//! | `survey`, `conditions` | the condition of each point, derived from that of its objects; for a reader |
//! | `packs`, [`locations`], `cache` | which pack has a record; what this machine remembers |
//! | `copy`, `leases` | copies a point, beside garbage collection |
//! | `points`, `lookup`, `reader` | lists and finds points, and reads their records |
//! | `maintenance`, `sweep`, `repack`, `repair` | lock renewal, retention, garbage collection; rebuilds points |
//! | `sightings` | whether a listing is complete enough to delete by it |
//! | `successors` | other fabrics on the target that may have replaced this one |
//! | `notes` | later verdicts on points |
//! | `mounts`, `probe`, `verify` | tests a target, and what it holds |
//! | `stream` | the same objects as one tar stream |

mod bad_sectors;
mod bandwidth;
mod cache;
mod conditions;
mod config;
mod copy;
mod damage;
mod error;
mod format;
mod leases;
pub mod locations;
mod locks;
mod lookup;
mod maintenance;
mod mounts;
mod notes;
mod objects;
mod packs;
mod points;
mod probe;
mod reader;
mod repack;
mod repair;
mod repository;
mod settings;
mod sightings;
pub mod store;
mod stream;
mod successors;
mod survey;
mod sweep;
mod tampering;
mod verify;

pub use bandwidth::Bandwidth;
pub use conditions::PointCondition;
pub use config::{Credentials, RepositoryId, TargetConfig, Tuning};
pub use copy::{CopyProgress, CopyReport};
pub use error::OffsiteError;
pub use format::root::PointSource;
pub use maintenance::MaintenanceReport;
pub use mounts::{FolderReport, examine_folder, missing_mount};
pub use points::{PointList, StoredPoint};
pub use probe::{ProbeReport, initialize};
pub use reader::PackReader;
pub use repository::Repository;
pub use sightings::{DeletionObstacle, KnownCopies};
pub use stream::StreamReport;
pub use successors::Successors;
pub use survey::Survey;
pub use verify::{VerifyProgress, VerifyReport};

use outrider_process::runtime::blocking::{joined, run as blocking};
