//! The reasons for which the state refuses a change, with their texts and error codes.

use outrider_proto::error_code::{self, ErrorCode};
use outrider_proto::ids::{CleanupTaskId, GroupId, JobId, PointId, VmKey};
use outrider_proto::role::Role;
use outrider_proto::shell::quote;
use serde::{Deserialize, Serialize};

use crate::access::users::UserRefusal;
use crate::offsite::OffsiteRefusal;
use crate::storage::desired_layout::LayoutRefusal;

/// Why a change was refused.
///
/// Do not reword these texts, nor those of the errors inside them: each member writes them into the
/// hash chain of the audit log, so members of different releases would compute different chains.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("no VM {0} is known; list the VMs with `outrider vm list`")]
    UnknownVm(VmKey),
    #[error("no job {0} is known; list the jobs with `outrider job list`")]
    UnknownJob(JobId),
    #[error("no protection group {0} is known; list the groups with `outrider group list`")]
    UnknownGroup(GroupId),
    #[error("no recovery point {0} is known; list the points with `outrider point list`")]
    UnknownPoint(PointId),
    #[error("no host {0:?} is known; list the hosts with `outrider host list`")]
    UnknownHost(String),
    #[error(
        "host {0} is a guest, and gets only its own recovery points and those of its guest \
         cluster: choose another host"
    )]
    ForeignToGuest(String),
    /// `why` ends with the remedy.
    #[error("the standby of VM {name:?} {why}")]
    Standby { name: String, why: String },
    #[error("no duty {0} is known for this VM")]
    #[serde(rename = "UnknownDuty")]
    UnknownCleanupTask(CleanupTaskId),
    #[error("a protection group named {0:?} exists already; choose another name")]
    NameTaken(String),
    #[error("VM {vm} is in the protection group {group:?} already; a VM has one policy only")]
    VmTaken { vm: VmKey, group: String },
    #[error("job {job} works on VM {vm}; wait for it, or cancel it with `outrider job cancel`")]
    Busy { vm: VmKey, job: JobId },
    #[error("VM {vm} stays on the list: {why}")]
    VmNotGone { vm: VmKey, why: String },
    #[error("VM {vm} cannot continue that history: {why}")]
    NotHeir { vm: VmKey, why: String },
    #[error("job {0} has ended already")]
    Ended(JobId),
    #[error("job {job} is not a {expected} job")]
    WrongKind { job: JobId, expected: String },
    #[error("job {job} was to make the recovery point {expected}, not {found}")]
    WrongPoint { job: JobId, expected: PointId, found: PointId },
    #[error("{0}")]
    NotBindable(String),
    #[error("job {0} is not pending, or its VM has moved")]
    NotLeasable(JobId),
    #[error(
        "storage node {node} restarted as incarnation {current}; {found} is older. If two \
         processes run as {node}, stop this one; otherwise restart it"
    )]
    StaleStorageNode { node: String, current: u64, found: u64 },
    #[error(
        "join token {0} is not known to this fabric; make one with `outrider fabric token create`"
    )]
    UnknownToken(String),
    #[error(
        "join token {id} expired {} ago; make a new one with `outrider fabric token create`",
        ago(*.ago_ms)
    )]
    TokenExpired { id: String, ago_ms: u64 },
    #[error(
        "join token {id} is used up: {by} joined by it; make a new one with `outrider fabric \
         token create`"
    )]
    TokenUsedUp { id: String, by: String },
    #[error(
        "join token {id} was revoked by {by}; ask them, or make a new one with `outrider fabric \
         token create`"
    )]
    TokenRevoked { id: String, by: String },
    #[error(
        "join token {id} is for {wanted:?} alone, not for {found:?}; make one for that name with \
         `outrider fabric token create`"
    )]
    TokenName { id: String, wanted: String, found: String },
    #[error(
        "a {role} named {name:?} is a member already, with another key; if this machine is to \
         take its place, make a token with `outrider fabric token create --role {role} --name {} \
         --replace`",
        quote(.name)
    )]
    NameHeld { role: Role, name: String },
    #[error(
        "the key of this machine was given up when {member} was removed from the fabric by {by}; \
         remove the folder of its identity, so that it makes a new one, and join again"
    )]
    Revoked { member: String, by: String },
    #[error(
        "the certificate of {member} was revoked by {by}; use another identity, which `outrider \
         fabric issue` makes"
    )]
    CertificateRevoked { member: String, by: String },
    #[error("{0} is not revoked; see `outrider fabric revoked`")]
    NotRevoked(String),
    #[error(
        "there are {0} revocations already; accept some again whose certificates have expired, \
         with `outrider fabric revoke --undo`"
    )]
    TooManyRevocations(usize),
    #[error(
        "host {0:?} is not leaving; begin with `outrider host retire`, or say --force if the \
         machine is gone"
    )]
    NotLeaving(String),
    #[error("encryption keys have changed in the meantime; run the command again")]
    KeysChanged,
    #[error("host {host:?} is not clean yet: {waits}")]
    NotClean { host: String, waits: String },
    #[error("there are {0} join tokens already; wait until old ones expire")]
    TooManyTokens(usize),
    #[error(
        "the fabric's coordinators were recovered (generation {current}), and this coordinator is \
         from before that (generation {found}): stop it, move its data_dir away, and add it as a \
         new member with `outrider coordinator add`"
    )]
    Recovered { current: u64, found: u64 },
    #[error(transparent)]
    #[serde(rename = "People")]
    Users(UserRefusal),
    #[error("recovery point {point} stays: {why}")]
    PointKept { point: PointId, why: String },
    #[error(
        "recovery point {point} is the last good one of VM {vm:?}, which exists; back the VM up \
         first, or add --last to delete it all the same"
    )]
    LastPoint { point: PointId, vm: String },
    #[error("recovery point {0} is deleted; bring it back first, with `outrider point undelete`")]
    PointDeleted(PointId),
    #[error("recovery point {0} is being removed from storage and cannot come back")]
    TooLate(PointId),
    #[error(
        "nothing is deleted before an operator has looked at the recovered fabric: see `outrider \
         point list`, then run `outrider fabric confirm-recovery`"
    )]
    Unconfirmed,
    #[error("layout epoch {found} does not follow {current}")]
    StaleLayout { current: u64, found: u64 },
    #[error(transparent)]
    Layout(LayoutRefusal),
    #[error(transparent)]
    Offsite(OffsiteRefusal),
    #[error(
        "storage node {0} was removed from the fabric: stop it and delete its data folder. To use \
         the machine again, remove the folder of its identity, too, and join with a new token"
    )]
    StorageRemoved(String),
    #[error(transparent)]
    Scan(crate::scans::ScanRefusal),
}

impl Refusal {
    /// The stable error code.
    pub fn code(&self) -> &'static ErrorCode {
        match self {
            Self::UnknownVm(_) => &error_code::UNKNOWN_VM,
            Self::UnknownJob(_) | Self::Ended(_) => &error_code::UNKNOWN_JOB,
            Self::UnknownGroup(_) => &error_code::UNKNOWN_GROUP,
            Self::UnknownPoint(_) => &error_code::UNKNOWN_POINT,
            Self::UnknownHost(_) => &error_code::UNKNOWN_HOST,
            Self::NameTaken(_) => &error_code::AMBIGUOUS_NAME,
            Self::VmTaken { .. } => &error_code::VM_TAKEN,
            Self::Busy { .. } => &error_code::BUSY,
            Self::NotHeir { .. } => &error_code::NOT_HEIR,
            Self::VmNotGone { .. } => &error_code::VM_NOT_GONE,
            Self::UnknownToken(_)
            | Self::TokenExpired { .. }
            | Self::TokenUsedUp { .. }
            | Self::TokenRevoked { .. }
            | Self::TokenName { .. }
            | Self::TooManyTokens(_) => &error_code::TOKEN_REFUSED,
            Self::NameHeld { .. } => &error_code::NAME_IN_USE,
            Self::Users(UserRefusal::OutOfScope(_)) => &error_code::ROLE_TOO_LOW,
            Self::Users(_) => &error_code::USER_REFUSED,
            Self::Revoked { .. } | Self::CertificateRevoked { .. } => &error_code::REVOKED,
            Self::NotRevoked(_) | Self::TooManyRevocations(_) | Self::KeysChanged => {
                &error_code::NOT_REVOKED
            }
            Self::NotLeaving(_) | Self::NotClean { .. } => &error_code::HOST_NOT_RETIRED,
            Self::PointKept { .. }
            | Self::LastPoint { .. }
            | Self::PointDeleted(_)
            | Self::TooLate(_)
            | Self::Unconfirmed => &error_code::POINT_RETAINED,
            Self::Standby { .. } => &error_code::STANDBY_REFUSED,
            Self::Offsite(_) => &error_code::TARGET_REFUSED,
            Self::Scan(refusal) => refusal.code(),
            Self::Layout(_) => &error_code::LAYOUT_REFUSED,
            Self::UnknownCleanupTask(_)
            | Self::StorageRemoved(_)
            | Self::ForeignToGuest(_)
            | Self::WrongKind { .. }
            | Self::WrongPoint { .. }
            | Self::NotBindable(_)
            | Self::NotLeasable(_)
            | Self::StaleStorageNode { .. }
            | Self::Recovered { .. }
            | Self::StaleLayout { .. } => &error_code::DENIED,
        }
    }
}

/// Formats a duration in its largest units, rounded up to whole seconds.
fn ago(ms: u64) -> String {
    let seconds = std::time::Duration::from_secs(ms.div_ceil(1000));
    humantime::format_duration(seconds).to_string()
}
