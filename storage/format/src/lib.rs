//! The file format of segments, shared by storage nodes and the offline tools.
//!
//! This crate does not use tokio or sled. It contains only encodings, rules, and reads over
//! [`ReadAt`]. `docs/internals/formats/segments.md` describes every byte; `tests/golden/` pins them.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`segment`] | header of a segment file, its kinds and names |
//! | [`entry`] | one record in a segment: prefix, name, sealed record, padding |
//! | [`footer`] | sorted directory of a sealed segment |
//! | [`watermark`] | the durable lengths of unsealed segments |
//! | [`medium`] | opens files for reading; tests add bad sectors |
//! | [`scan`] | reads a segment that may be incomplete or damaged |
//! | [`fsck`] | checks and repairs the segments of a stopped node |
//! | [`inspect`] | describes a segment file for the operator |

pub mod entry;
pub mod error;
pub mod footer;
pub mod fsck;
pub mod inspect;
pub mod medium;
pub mod read_at;
pub mod scan;
pub mod segment;
pub mod watermark;

pub use error::FormatError;
pub use medium::{Medium, MediumFile, ReadFaults};
pub use read_at::ReadAt;
