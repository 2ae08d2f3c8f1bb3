//! The generated gRPC messages, clients and servers (`proto/proto/*.proto`).
//!
//! Only the two ends of a call use these types. All other code uses the validated counterparts in
//! [`crate::model`].
#![allow(missing_docs, unreachable_pub, clippy::all, unused_qualifications)]

tonic::include_proto!("outrider.v1");

/// Every field, enum value and call of these services, one a line. A test compares it with those of
/// earlier releases.
pub const SCHEMA: &str = include_str!(concat!(env!("OUT_DIR"), "/schema.txt"));
