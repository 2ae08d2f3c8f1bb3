//! Errors for operators whose request cannot be carried out.

use std::fmt::Display;

use outrider_api::{Advice, Remedy, advice};
use outrider_control::remedies::inherit;
use outrider_proto::error_code::{self, ErrorCode};
use outrider_proto::ids::{VmKey, VmRole};
use outrider_proto::rpc::ErrorDetail;
use outrider_proto::status::{detailed, status};
use outrider_state::State;
use outrider_state::inventory::vms::is_placed;
use outrider_state::points::Point;
use tonic::Status;

use super::names::{self, NameError};

/// Refuses work on a replica unless the operator explicitly selected it. A replica is a copy,
/// crash-consistent at best, and its points have a separate history.
pub(super) fn refuse_replica(state: &State, key: &VmKey, text: &str) -> Option<Status> {
    let name = state.vms.get(key).map_or(text, |vm| vm.name.as_str());
    if !is_placed(key) {
        return unworkable(state, key);
    }
    (key.role == VmRole::Replica && !names::means_replica(text)).then(|| {
        Status::failed_precondition(format!(
            "VM {name:?} is known here only as the receiving side of a Hyper-V replication ({key}): protect the VM itself, by \
             an agent on its primary host, or this copy, which is crash-consistent at best, as {:?}",
            format!("{name}@replica")
        ))
    })
}

/// Why a VM cannot be backed up, now or later. If only its host is unreachable, the job waits
/// instead.
pub(super) fn unworkable(state: &State, key: &VmKey) -> Option<Status> {
    let vm = state.vms.get(key)?;
    let reason: Advice = if let Some(blocker) = vm.backup_blocker() {
        format!("cannot be backed up: {}; {}", blocker.cause, blocker.remedy).into()
    } else if !is_placed(key) {
        "is a test failover, which is thrown away after the test; back up the VM itself".into()
    } else if vm.duplicate {
        duplicate_reason(state, key)
    } else {
        return None;
    };
    let name = &vm.name;
    Some(advice!("VM {name} ({key}) {}", reason).into_status(Status::failed_precondition))
}

/// After a move, the duplicate has the current data, so a backup of the other VM would not help.
fn duplicate_reason(state: &State, key: &VmKey) -> Advice {
    let reason = "is not backed up, because a VM in another realm had its id first; if they are \
                  different VMs, import this one with a new id";
    let Some((twin, _)) = state.followed_twin(key) else { return reason.into() };

    let remedy = if state.failover_refusal(&twin).is_some() {
        advice!("first end the failover, which {} shows", Remedy::ListStandbys)
    } else {
        advice!("turn that VM off and run {}", inherit(state, key, &twin))
    };
    let realm = &twin.realm;
    advice!("{reason}; if it takes the place of the VM in {realm:?}, {}", remedy)
}

/// The VM of a point is no longer on any host.
pub(super) fn no_host(point: &Point) -> Status {
    status(
        &error_code::UNKNOWN_HOST,
        format!("no host is known for VM {} any more; name one with --to-host", point.vm_name),
    )
}

/// The job is unknown.
pub(super) fn unknown_job(id: &dyn Display) -> Status {
    status(
        &error_code::UNKNOWN_JOB,
        format!("no job {id} is known; list the jobs with `outrider job list`"),
    )
}

/// A name is unknown or ambiguous.
pub(super) fn named(error: NameError) -> Status {
    let code: &ErrorCode = match &error {
        NameError::UnknownVm(_) | NameError::SimilarVm { .. } => &error_code::UNKNOWN_VM,
        NameError::Ambiguous { .. } | NameError::AmbiguousCase(_) => &error_code::AMBIGUOUS_NAME,
        NameError::UnknownGroup(_) => &error_code::UNKNOWN_GROUP,
        NameError::UnknownPoint(_)
        | NameError::OffsitePoint { .. }
        | NameError::NoPoints(_)
        | NameError::FormerPoints { .. } => &error_code::UNKNOWN_POINT,
        NameError::DoubtfulPoint(_) => {
            let (message, option) = (error.to_string(), "--point".to_owned());
            let detail = ErrorDetail { message, option, ..ErrorDetail::default() };
            return detailed(&error_code::RISK_NOT_ACCEPTED, detail);
        }
        NameError::UnknownCleanPoint(_) => &error_code::LAST_CLEAN_UNKNOWN,
        NameError::CleanPointWithId => &error_code::BAD_REQUEST,
        NameError::UnknownHost(_) => &error_code::UNKNOWN_HOST,
        NameError::Bad(_) => &error_code::BAD_NAME,
        NameError::PointOfOtherVm { .. } => return Status::invalid_argument(error.to_string()),
    };
    status(code, error.to_string())
}

/// Refuses a limit that is more likely a missing unit, and under which jobs would seem to hang.
pub(super) fn check_bandwidth_limit(bytes: u64) -> Result<(), Status> {
    const MIN_LIMIT: u64 = 64 << 10;
    match bytes {
        0 => Ok(()),
        1..MIN_LIMIT => Err(Status::invalid_argument(format!(
            "{bytes} bytes a second is too low for a job to end: give at least 64 KiB, or 0 for no limit"
        ))),
        _ => Ok(()),
    }
}
