//! The settings of off-site targets and of copy policies.

use std::fmt;

use clap::{Args, ValueEnum};
use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::retention::{RetentionChanges, RetentionRule};
use crate::value::{millis, texts};

/// Changes of a target; omitted fields keep their values.
// The fields that clap skips are read from files.
#[derive(Debug, Clone, Default, Args, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TargetChanges {
    /// The new address of a target that has moved with its content. A bucket needs its credentials
    /// again
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The access key of a bucket. It is stored encrypted, and never returned
    #[arg(skip)]
    pub credentials: Option<TargetCredentials>,
    /// Certificates (PEM) of a private CA that has signed the server's
    #[arg(skip)]
    pub ca_pem: Option<String>,
    /// HTTP proxy between the storage nodes and the target
    #[arg(long, value_name = "URL")]
    pub proxy: Option<String>,
    /// The storage node that works on the target; any one unless given. A folder or disks stay with the node that tested them
    #[arg(long, value_name = "NAME")]
    pub node: Option<String>,
    /// Keep every retained copy locked for at least this long from now on, such as 30d; 0 for no locks
    #[arg(long = "immutable-for", value_parser = millis, value_name = "TIME")]
    pub immutable_for_ms: Option<u64>,
    /// The provider's minimum storage duration, such as 90d; younger objects are neither deleted nor repacked
    #[arg(long = "min-billed-age", value_parser = millis, value_name = "TIME")]
    pub min_billed_age_ms: Option<u64>,
    /// A rate, always (`50MiB/s`, `400Mbit/s`) or in a window (`mon-fri 08:00-18:00=5MiB`), or `pause`. May be given
    /// several times: the first one that applies counts. 0 for no limit
    #[arg(long = "bandwidth-limit", value_name = "[WINDOW=]RATE")]
    pub bandwidth: Option<Vec<String>>,
    /// Time zone of windows, schedules and retention, such as Europe/Berlin; on the command line, a new target gets this machine's
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// Interval between verifications (7d unless given); 0 for none
    #[arg(long = "verify-every", value_parser = millis, value_name = "TIME")]
    pub verify_every_ms: Option<u64>,
    /// Share of the data that a verification reads (2 unless given); 100 reads everything
    #[arg(long, value_name = "PERCENT")]
    pub verify_percent: Option<u32>,
    /// Enroll the removable disk that is mounted at this folder of the storage node
    #[arg(long, value_name = "DIR")]
    pub add_disk: Option<String>,
    /// The name by which messages call that disk; that of its folder unless given
    #[arg(long, value_name = "LABEL", requires = "add_disk")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_label: Option<String>,
    /// Accept a folder or disk on a file system of the storage node itself
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_local: bool,
    /// Stop using the removable disk with this label or identity
    #[arg(long, value_name = "ID")]
    pub forget_disk: Option<String>,
    /// Fill the target from another fabric, whose coordinator has this address; may be given several times
    #[arg(long, value_name = "HOST:PORT", requires = "pull_identity")]
    pub pull_from: Vec<String>,
    /// Folder on the storage node with an identity of the role reader, issued by that fabric
    #[arg(long, value_name = "DIR", requires = "pull_from")]
    pub pull_identity: Option<String>,
}

/// For Azure: the account's name, and its key or a shared access signature.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TargetCredentials {
    /// The access key id.
    #[serde(default)]
    pub key_id: String,
    /// The secret access key.
    #[serde(default)]
    pub secret: String,
    /// Of temporary credentials.
    #[serde(default)]
    pub session_token: Option<String>,
    /// Instead of a secret, the storage node's own identity: `web-identity` or `instance-role` for
    /// S3, `workload-identity` for Azure.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub identity: String,
}

/// Changes of a copy policy; omitted fields keep their values.
#[derive(Debug, Clone, Default, Args, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CopyPolicyChanges {
    /// The protection group whose points are copied; none if the target pulls from another fabric
    #[arg(long)]
    pub group: Option<String>,
    /// When to copy, such as `daily at 01:00` or `monthly on last sun at 06:00`; may be given several times. Without it, or with
    /// an empty text: after each backup
    #[arg(long, value_name = "RULE")]
    pub schedule: Option<Vec<String>>,
    /// Which recovery points of each VM a run copies (all unless given)
    #[arg(long, value_enum)]
    pub select: Option<CopySelection>,
    /// Which copies the target keeps; without any number, all
    #[command(flatten)]
    pub keep: Option<RetentionChanges>,
    /// Raise an alarm when a copy has been due for this long (24h unless given)
    #[arg(long = "alarm-after", value_parser = millis, value_name = "TIME")]
    pub alarm_after_ms: Option<u64>,
    /// The group's retention keeps a point for at most this long after its copy became due (14d unless given)
    #[arg(long = "hold-for", value_parser = millis, value_name = "TIME")]
    pub hold_for_ms: Option<u64>,
    /// Accept that the VMs of the policy's former group are no longer copied
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reduce_protection: bool,
}

/// Which recovery points of a VM a copy policy copies.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum CopySelection {
    /// Every point
    #[default]
    All,
    /// The newest point at each run
    Latest,
}

impl CopySelection {
    /// The name in JSON, in gRPC and on the command line.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Latest => "latest",
        }
    }

    /// The reverse of [`Self::as_str`].
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::from_str(text, false).ok()
    }
}

impl From<TargetChanges> for rpc::TargetChanges {
    fn from(changes: TargetChanges) -> Self {
        let pulls = changes.pull_identity.is_some() || !changes.pull_from.is_empty();
        let pull = pulls.then(|| rpc::PullSource {
            coordinators: changes.pull_from,
            identity_dir: changes.pull_identity.unwrap_or_default(),
        });
        Self {
            credentials: changes.credentials.map(Into::into),
            ca_pem: changes.ca_pem,
            proxy: changes.proxy,
            node: changes.node,
            immutable_for_ms: changes.immutable_for_ms,
            min_billed_age_ms: changes.min_billed_age_ms,
            bandwidth: texts(changes.bandwidth),
            zone: changes.zone,
            verify_every_ms: changes.verify_every_ms,
            verify_percent: changes.verify_percent,
            add_disk: changes.add_disk.unwrap_or_default(),
            disk_label: changes.disk_label.unwrap_or_default(),
            allow_local: changes.allow_local.then_some(true),
            forget_disk: changes.forget_disk.unwrap_or_default(),
            pull,
            address: changes.address.unwrap_or_default(),
        }
    }
}

impl From<TargetCredentials> for rpc::TargetCredentials {
    fn from(
        TargetCredentials { key_id, secret, session_token, identity }: TargetCredentials,
    ) -> Self {
        Self { key_id, secret, session_token: session_token.unwrap_or_default(), identity }
    }
}

impl fmt::Debug for TargetCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TargetCredentials(..)")
    }
}

impl CopyPolicyChanges {
    /// The changes for the call `ChangeCopyPolicy`. `keep` is the policy's retention now.
    #[must_use]
    pub fn into_request(self, keep: RetentionRule) -> rpc::CopyPolicyChanges {
        rpc::CopyPolicyChanges {
            group: self.group,
            schedule: texts(self.schedule),
            select: self.select.map(|select| select.as_str().to_owned()),
            keep: self.keep.map(|changes| changes.applied_to(keep).into()),
            alarm_after_ms: self.alarm_after_ms,
            hold_for_ms: self.hold_for_ms,
            reduce_protection: self.reduce_protection,
        }
    }
}
