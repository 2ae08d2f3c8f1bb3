//! Has the present state of a VM stored before a restore discards it (docs/internals/way-back.md).
//!
//! The coordinators run that backup as a job of its own, and the restore waits for it. The first one
//! reads the running VM, so that the second one, of the halted VM, has little left to store.

use std::time::Duration;

use outrider_proto::ids::{ChunkId, VmGuid};
use outrider_proto::model::parse;
use outrider_proto::risk::Risk;
use outrider_proto::rpc::{StoreWayBackReply, StoreWayBackRequest};

use super::write::takeover::until_answered;
use crate::coordinator_client::CoordinatorError;
use crate::job::{JobContext, JobError};

const DISCARD: &str = "--discard";
const OLD_LEADER: &str = "the leading coordinator runs an older release than this host";
/// The leader delays each answer itself, unless it is shutting down.
const POLL_PAUSE: Duration = Duration::from_millis(50);

/// In which state the VM is backed up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GuestState {
    Running,
    Halted,
}

/// A recovery point with the state of a VM.
#[derive(Debug)]
pub(crate) struct StoredState {
    pub(crate) manifest: ChunkId,
    slots: Vec<String>,
}

/// Why the state of a VM is in no recovery point.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct NotStored {
    reason: String,
    has_moved: bool,
    lacks_space: bool,
}

/// Starts the backup of the running VM. [`store`] waits for it, and reports a failure.
pub(crate) async fn begin(context: &JobContext, vm: VmGuid) -> Result<(), JobError> {
    ask(context, vm, GuestState::Running, false).await.map(drop)
}

/// Returns when the backup has ended and has closed the VM's files. Each attempt of a restore gets one
/// backup for each state, however often it asks.
pub(crate) async fn store(
    context: &JobContext,
    vm: VmGuid,
    guest: GuestState,
) -> Result<Result<StoredState, NotStored>, JobError> {
    context.phase(match guest {
        GuestState::Running => "storing the present state",
        GuestState::Halted => "storing the last changes",
    });

    loop {
        let StoreWayBackReply { manifest_id, slots, failure, has_moved, lacks_space } =
            ask(context, vm, guest, true).await?;

        if !failure.is_empty() {
            return Ok(Err(NotStored { reason: failure, has_moved, lacks_space }));
        }
        if !manifest_id.is_empty() {
            let manifest = parse("StoreWayBackReply", "manifest_id", &manifest_id)?;
            return Ok(Ok(StoredState { manifest, slots }));
        }

        context.lease.check()?;
        tokio::time::sleep(POLL_PAUSE).await;
    }
}

async fn ask(
    context: &JobContext,
    vm: VmGuid,
    guest: GuestState,
    waits: bool,
) -> Result<StoreWayBackReply, JobError> {
    let request = StoreWayBackRequest {
        job_id: context.lease.job().to_string(),
        lease_epoch: context.lease.epoch().0,
        vm: vm.to_string(),
        is_halted: guest == GuestState::Halted,
        waits,
    };

    match until_answered(context, || context.coordinator.store_way_back(request.clone())).await {
        Err(JobError::Coordinator(CoordinatorError::Refused { reason, .. })) => {
            // Those of 0.6.0 do not know the call, and give no reason.
            let failure = if reason.is_empty() { OLD_LEADER.to_owned() } else { reason };
            Ok(StoreWayBackReply { failure, ..StoreWayBackReply::default() })
        }
        reply => reply,
    }
}

impl StoredState {
    /// The point is a way back only if it has each disk whose data is discarded.
    pub(crate) fn with_disks<'s>(
        self,
        mut slots: impl Iterator<Item = &'s String>,
    ) -> Result<Self, NotStored> {
        match slots.find(|slot| !self.slots.contains(slot)) {
            Some(slot) => Err(NotStored::new(format!("the disk at {slot} cannot be backed up"))),
            None => Ok(self),
        }
    }
}

impl NotStored {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), has_moved: false, lacks_space: false }
    }

    /// Whether the backup of the halted VM can still succeed, because its guest writes nothing.
    pub(crate) fn ends_with_halt(&self) -> bool {
        self.lacks_space
    }

    /// The error of a rollback. It goes on where the VM is if that has moved.
    pub(crate) fn refuse_rollback(self, vm_name: &str, is_here: bool) -> JobError {
        // The host may notice a move before the leader does.
        if self.has_moved || !is_here {
            return JobError::HostUnsuitable(self.reason).restated(true);
        }

        // Such a leader does not pass `--discard` on.
        if self.reason == OLD_LEADER {
            return JobError::HostUnsuitable(format!(
                "VM {vm_name:?} cannot be rolled back, because {self}: upgrade the coordinators, \
                 or replace the VM with `outrider restore --overwrite`"
            ))
            .restated(false);
        }

        let harm = format!(
            "a rollback would lose the present state of VM {vm_name:?}, which cannot be \
             stored: {self}"
        );
        Risk::new(harm, DISCARD).refusal().into()
    }
}
