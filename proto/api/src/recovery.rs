//! What could be recovered: the newest point, the newest off-site copy, its lock, and the last restore.

use outrider_proto::rpc;
use serde::Deserialize;

use crate::view::view;

view! {
    /// Of one VM. A time of 0 stands for none.
    #[derive(Default, Deserialize)]
    RecoveryStatus from |status: rpc::RecoveryStatus| {
        /// When its newest good recovery point was taken.
        point_unix_ms: u64,
        /// When the newest point with an intact off-site copy was taken.
        copy_unix_ms: u64,
        copy_target: String,
        /// Of its newest locked copy.
        immutable_until_unix_ms: u64,
        /// Its last restore or test restore that read all of a point.
        restored_unix_ms: u64,
        /// The objectives of its group that it misses: `point`, `copy`, `immutability`, `restore`.
        missed: Vec<String>,
        /// The objectives that apply to its kind. Empty in reports of version 0.3.
        #[serde(default)]
        objectives: Vec<String>,
        /// Of a database: the moments that it can be recovered to.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        windows: Vec<RecoveryWindow>,
    }
}

view! {
    /// Of all VMs that need backups.
    RecoverySummary from |summary: rpc::RecoverySummary| {
        vms: u32,
        point: Option<RecoveryCoverage>,
        copy: Option<RecoveryCoverage>,
        immutability: Option<RecoveryCoverage>,
        restore: Option<RecoveryCoverage>,
    }
}

view! {
    RecoveryCoverage from |coverage: rpc::RecoveryCoverage| {
        /// VMs that have such a time.
        vms: u32,
        /// Among these.
        earliest_unix_ms: u64,
        /// VMs that miss their objective.
        missed: u32,
        /// Workloads to whose kind the objective does not apply.
        exempt: u32,
    }
}

view! {
    /// Both ends are included, and are by the clock of the database's server.
    #[derive(Deserialize)]
    RecoveryWindow from |window: rpc::RecoveryWindow| {
        /// The off-site target, with the label of its disk. Empty: the fabric.
        target: String,
        from_unix_ms: u64,
        until_unix_ms: u64,
    }
}
