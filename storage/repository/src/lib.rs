//! Opens, reads, copies and imports recovery points, wherever their records are stored.
//!
//! | module | purpose |
//! | --- | --- |
//! | `backend` | [`ReadBackend`] and [`WriteBackend`]: all that a place for records has to offer |
//! | `cluster` | the storage nodes of a fabric as a backend |
//! | `point` | [`OpenPoint`]: one recovery point with its keys |
//! | `waiting` | reads that outlast an outage of storage nodes |
//! | `stream` | [`read_stream`]: the bytes of a point that holds a stream |
//! | `lost`, `salvage` | [`get_chunks`] finds a patched chunk whole; [`Salvage`] reads lost data as zeros |
//! | `copy` | [`copy_point`]: copies a point's records, unchanged, from one backend to another |
//! | [`import`] | takes a point from any backend into a fabric, under other keys if necessary |
//!
//! Other backends are crates below this folder, so that agents do not link their libraries.

mod backend;
mod cluster;
mod copy;
pub mod import;
mod lost;
mod point;
mod salvage;
mod stream;
mod waiting;

pub use backend::{BackendError, BarrierError, ReadBackend, WriteBackend, get_one};
pub use cluster::AccessError;
pub use copy::{CopyError, CopyStats, copy_point};
pub use lost::{FallbackBackend, get_chunks};
pub use point::{OpenPoint, PointError, missing_records};
pub use salvage::{LostRange, Salvage};
pub use stream::{StreamReadError, read_stream, read_stream_into, stream_chunks};
