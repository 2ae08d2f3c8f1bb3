//! Client of the storage nodes. It uses the layout to select them.
//!
//! A [`StoreClient`] opens a [`JobStore`] for each job. The job's store sends each record once, to
//! one replica of its placement group. It asks which chunks already exist, closes windows with
//! barriers, keeps the receipts as claims for the commit, and reads from any replica that returns
//! valid data. If a storage node fails or restarts, the store asks again for everything it has sent
//! to the node since the last barrier, and the caller only has to send the missing records again.
//!
//! All requests go through [`transport::ChunkTransport`], which has one method per kind of request.
//! [`session`] turns these into frames, which [`quic`] carries. `memory` simulates storage nodes for
//! tests (feature `fakes`).

pub mod client;
pub mod error;
pub mod frame_io;
pub mod health;
pub mod job;
mod job_ticket;
pub mod limits;
#[cfg(feature = "fakes")]
pub mod memory;
pub mod put_queue;
pub mod quic;
pub mod session;
pub mod transport;

pub use client::{JobAccess, StoreClient};
pub use error::{BarrierError, ClientError, TransportError};
pub use job::{ClaimFolder, JobStore, JobStoreStats, NamedList};
pub use job_ticket::JobTicket;
pub use limits::Limits;
pub use transport::{ClientRole, NamedRecord};
