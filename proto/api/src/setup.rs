//! The first run: the first user, the recovery kit, and what remains to be set up.
//!
//! Objects with secrets do not implement `Debug`, so that they cannot be logged.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::NewSession;
use crate::call::calls;
use crate::general::Empty;

calls! {
    setup_calls;

    /// what is set up, and what remains
    status: GET "/setup" () -> SetupStatus, Admin;
    /// a one-time link that creates the first user; only this answer shows it
    create_link: POST "/setup/link" (Empty) -> SetupLink, Admin, coded_objections;
    /// create the first user by that link, and log in
    add_first_user: POST "/setup/user" (FirstUserRequest) -> NewSession, Anybody;
    /// the recovery kit of `outrider up`, until it is confirmed; needs your password
    recovery_kit: POST "/setup/recovery-kit" (RecoveryKitRequest) -> RecoveryKitSheet, Admin;
    /// confirm that the recovery kit is stored elsewhere
    confirm_recovery_kit: POST "/setup/recovery-kit/confirmation" (Empty) -> Empty, Admin;
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct SetupStatus {
    /// Of the leading coordinator. Null if it has no console.
    pub console_url: Option<String>,
    pub recovery_kit: RecoveryKitStatus,
    /// The folder for monitor sockets, if the leader runs in `outrider up` on a host of plain QEMU.
    pub qemu_sockets: Option<String>,
    pub hosts: usize,
    pub vms: usize,
    pub groups: usize,
    pub points: usize,
    /// Groups that keep every recovery point, by name.
    #[serde(default)]
    pub groups_without_retention: Vec<String>,
    #[serde(default)]
    pub copy_policies: usize,
    /// VMs that have an off-site copy.
    #[serde(default)]
    pub copied_vms: usize,
    /// Mail addresses and webhooks.
    pub receivers: usize,
    /// Whether a restore or a test restore has succeeded.
    pub restore_tested: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RecoveryKitStatus {
    /// The file on the leader's machine, if `outrider up` has written it and it holds the current key.
    /// Null under four-eyes approval.
    pub file: Option<String>,
    /// Who confirmed that the current kit is stored elsewhere. The API then no longer hands it out.
    pub confirmed_by: Option<String>,
    pub confirmed_unix_ms: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryKitRequest {
    /// The caller's own.
    pub password: String,
    /// Of the second factor.
    #[serde(default)]
    pub code: String,
}

#[derive(Serialize, ToSchema)]
pub struct RecoveryKitSheet {
    pub text: String,
}

#[derive(Serialize, Deserialize, ToSchema)]
pub struct SetupLink {
    /// What follows the console's address.
    pub path: String,
    /// With the address of the leading coordinator's console. Null if it has none.
    pub url: Option<String>,
    pub expires_unix_ms: u64,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FirstUserRequest {
    /// The secret in the setup link.
    pub link: String,
    pub name: String,
    pub password: String,
}
