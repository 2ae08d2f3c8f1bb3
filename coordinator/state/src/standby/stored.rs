//! What the state stores of the messages about standbys. The field names are the disk format.

use outrider_proto::rpc::{self, StandbyOperation, StandbyPhase};
use serde::{Deserialize, Serialize};

use crate::jobs::BootCheck;

/// Declares a struct, and its conversions from and to the message of the same name. A field that
/// only one of them has does not compile. `=> convert` is for fields that hold other messages.
macro_rules! stored {
    ($($name:ident { $($(#[$meta:meta])* $field:ident: $type:ty $(=> $convert:ident)?,)* })*) => {$(
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct $name {
            $($(#[$meta])* pub $field: $type,)*
        }

        impl From<rpc::$name> for $name {
            fn from(rpc::$name { $($field),* }: rpc::$name) -> Self {
                $($(let $field = $convert($field);)?)*
                Self { $($field),* }
            }
        }

        impl From<$name> for rpc::$name {
            fn from($name { $($field),* }: $name) -> Self {
                $($(let $field = $convert($field);)?)*
                Self { $($field),* }
            }
        }
    )*};
}

stored! {
    SwitchChoice {
        from: String,
        to: String,
    }
    StandbyPolicy {
        hosts: Vec<String>,
        switches: Vec<SwitchChoice> => each,
        volumes: Vec<SwitchChoice> => each,
        max_lag_ms: u64,
        test_every_ms: u64,
        start_order: Vec<String>,
        test_network: String,
    }
    StandbyOptions {
        boot_check: Option<BootCheck> => optional,
        turn_off: bool,
        force: bool,
        to_host: String,
        switches: Vec<SwitchChoice> => each,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        accept_loss: bool,
    }
    StandbyWork {
        action: i32,
        name: String,
        point_id: String,
        manifest_id: String,
        folder: String,
        policy: Option<StandbyPolicy> => optional,
        options: Option<StandbyOptions> => optional,
        guid: String,
        is_urgent: bool,
        keeps_autostart: bool,
        is_dormant: bool,
        excluded_disks: Vec<String>,
        group_test: String,
        common_slots: Vec<String>,
        present_disks: Vec<PresentDisk> => each,
        start_action: u32,
        required_hook: String,
        is_discarded: bool,
    }
    PresentDisk {
        slot: String,
        size_bytes: u64,
    }
    StandbyReport {
        vm: String,
        id: String,
        revision: u64,
        phase: i32,
        detail: String,
        point_id: String,
        taken_unix_ms: u64,
        guid: String,
        name: String,
        is_dormant: bool,
        start_action: u32,
        is_discarded: bool,
        #[serde(skip_serializing_if = "String::is_empty")]
        folder: String,
    }
}

/// How an operation has ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbyResult {
    pub id: String,
    pub operation: i32,
    pub order: u32,
    pub began_unix_ms: u64,
    pub ended_unix_ms: u64,
    pub failure: String,
    pub summary: String,
    pub job_id: String,
    pub warnings: Vec<String>,
    pub stopped_unix_ms: u64,
    pub started_unix_ms: u64,
}

/// The stored names of operations.
#[derive(Debug, Serialize, Deserialize)]
#[serde(remote = "StandbyOperation", rename = "StandbyOperation")]
pub enum OperationName {
    Unspecified,
    Update,
    Verify,
    Resync,
    Test,
    PlannedFailover,
    UnplannedFailover,
    Failback,
    Undo,
    Commit,
    Remove,
    Fencing,
}

impl StandbyResult {
    pub fn operation(&self) -> StandbyOperation {
        self.operation.try_into().unwrap_or_default()
    }
}

impl StandbyReport {
    pub fn phase(&self) -> StandbyPhase {
        self.phase.try_into().unwrap_or_default()
    }
}

impl From<rpc::BootCheck> for BootCheck {
    fn from(rpc::BootCheck { patience_ms, text, screen, port }: rpc::BootCheck) -> Self {
        Self { timeout_ms: patience_ms, text, screen, port }
    }
}

impl From<BootCheck> for rpc::BootCheck {
    fn from(BootCheck { timeout_ms, text, screen, port }: BootCheck) -> Self {
        Self { patience_ms: timeout_ms, text, screen, port }
    }
}

fn each<T>(values: Vec<impl Into<T>>) -> Vec<T> {
    values.into_iter().map(Into::into).collect()
}

fn optional<T>(value: Option<impl Into<T>>) -> Option<T> {
    value.map(Into::into)
}
