//! The generated gRPC messages, clients and servers (`proto/proto/*.proto`).
//!
//! Only the two ends of a call use these types. All other code uses the validated counterparts in
//! [`crate::model`].
#![allow(missing_docs, unreachable_pub, clippy::all, unused_qualifications)]

tonic::include_proto!("outrider.v1");

/// Every field, enum value and call of these services, one a line. A test compares it with those of
/// earlier releases.
pub const SCHEMA: &str = include_str!(concat!(env!("OUT_DIR"), "/schema.txt"));

impl std::fmt::Debug for TargetCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TargetCredentials(..)")
    }
}

impl From<crate::target::Usage> for TargetUsage {
    fn from(usage: crate::target::Usage) -> Self {
        let crate::target::Usage { writes, reads, lists, deletes, sent_bytes, received_bytes } =
            usage;
        Self { writes, reads, lists, deletes, sent_bytes, received_bytes }
    }
}

impl From<TargetUsage> for crate::target::Usage {
    fn from(usage: TargetUsage) -> Self {
        let TargetUsage { writes, reads, lists, deletes, sent_bytes, received_bytes } = usage;
        Self { writes, reads, lists, deletes, sent_bytes, received_bytes }
    }
}
