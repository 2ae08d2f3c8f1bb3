//! What the command line needs to read and write recovery points on the storage nodes itself.

use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::encoded::Encoded;

/// Names a recovery point, or asks about the log of a database.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReadAccessRequest {
    pub point_id: String,
    /// Name or id. Without `point_id`: its latest point.
    pub vm: String,
    /// With `vm`: its latest point before this time.
    pub before_unix_ms: Option<u64>,
    /// With `vm`: the point with this file of the database's WAL archive.
    pub wal_file: String,
    /// With `wal_file`: the fingerprint of the `backup_label` that is being recovered.
    pub base_label: u64,
    /// A question about the database's log. Only the program writes this text.
    pub log_query: String,
}

/// Guests and offline readers answer the same question as a message.
impl From<ReadAccessRequest> for rpc::ReadAccessRequest {
    fn from(request: ReadAccessRequest) -> Self {
        let ReadAccessRequest { point_id, vm, before_unix_ms, wal_file, base_label, log_query } =
            request;

        Self { point_id, vm, before_unix_ms, wal_file, base_label, log_query }
    }
}

impl From<rpc::ReadAccessRequest> for ReadAccessRequest {
    fn from(request: rpc::ReadAccessRequest) -> Self {
        let rpc::ReadAccessRequest {
            point_id,
            vm,
            before_unix_ms,
            wal_file,
            base_label,
            log_query,
        } = request;

        Self { point_id, vm, before_unix_ms, wal_file, base_label, log_query }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReadAccess {
    /// The point with its ticket, keys and layout, or the answer about the log.
    #[schema(value_type = String)]
    pub access: Encoded<rpc::ReadAccessReply>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BeginImportRequest {
    /// The point, as its folder or target lists it.
    #[schema(value_type = String)]
    pub source: Encoded<rpc::Point>,
    /// Id of the dedup domain whose keys encrypt it there.
    pub domain: String,
    /// The caller has opened these keys with a recovery kit.
    #[serde(default)]
    pub has_keys: bool,
    /// Id of another fabric, if all of its points are imported.
    #[serde(default)]
    pub former_fabric: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ImportAccess {
    /// The id of the point in this fabric, with the ticket, keys and layout for writing it.
    #[schema(value_type = String)]
    pub access: Encoded<rpc::ImportAccess>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CommitImportRequest {
    /// The sealed records of the point, and the receipts of the storage nodes.
    #[schema(value_type = String)]
    pub commit: Encoded<rpc::CommitImportRequest>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ImportResult {
    /// Whether the point is listed, or which receipts are missing.
    #[schema(value_type = String)]
    pub outcome: Encoded<rpc::CommitReply>,
}
