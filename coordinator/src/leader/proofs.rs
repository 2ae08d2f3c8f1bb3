//! Starts test restores that prove that VMs can be restored.

use std::time::Duration;

use outrider_control::schedule::Live;
use outrider_control::test_restores::due;
use outrider_control::test_restores::due::Due;
use outrider_proto::ids::{ChunkId, GroupId, PointId, VmKey};
use outrider_raft::ProposeError;
use outrider_state::jobs::{BootCheck, NewJob, Restore, RestoreKind, RestoreOptions, Work};
use outrider_state::points::test_restores::{TestRestore, test_vm_name};
use outrider_state::{Change, levels};

use super::{Leader, new_job};

/// Interval between two looks at the age of all proofs.
const EVERY: Duration = Duration::from_secs(2);
/// How long a VM may take to boot. The result is not urgent, and the host may be busy.
const PATIENCE_MS: u64 = 10 * 60 * 1000;

impl Leader {
    pub(super) async fn start_test_restores(&self, live: &Live) -> Result<(), ProposeError> {
        let now = self.member.clock().monotonic();
        let looks = self.with_term(|term| {
            let looks = term.proofs_looked.is_none_or(|last| now.saturating_sub(last) >= EVERY);
            if looks {
                term.proofs_looked = Some(now);
            }
            looks
        });
        let wanted = self.member.replica().read(|state| {
            state.members.level >= levels::PROOFS
                && state.groups.values().any(|group| group.policy.proof.is_some())
        });
        if looks != Some(true) || !wanted {
            return Ok(());
        }
        let overview = self.protection();
        let now_ms = self.member.clock().unix_millis();
        let due = self.member.replica().read(|state| due::due(state, &overview, live, now_ms));
        for due in due {
            tracing::info!(vm = %due.vm, point = %due.point, host = due.host, "a test restore starts");
            let Due { vm, group, point, manifest, host, folder, boot } = due;
            let test = Test { point, manifest, host, folder, boot };
            let job = test_job(vm, Some(group), test);
            self.propose(Change::CreateJob(Box::new(job))).await?;
        }
        Ok(())
    }
}

/// A test restore: the recovery point, and the place where the VM is made.
pub(crate) struct Test {
    pub(crate) point: PointId,
    pub(crate) manifest: ChunkId,
    pub(crate) host: String,
    /// Empty: the host chooses a volume.
    pub(crate) folder: String,
    /// Whether the VM has to boot. Otherwise it is not started.
    pub(crate) boot: bool,
}

pub(crate) fn test_job(vm: VmKey, group: Option<GroupId>, test: Test) -> NewJob {
    let check = BootCheck { patience_ms: PATIENCE_MS, ..BootCheck::default() };
    new_job(vm, group, |id| {
        Work::Restore(Box::new(Restore {
            folder: test.folder,
            kind: RestoreKind::Test(TestRestore::default()),
            options: RestoreOptions {
                disconnect: true,
                discard_saved_state: true,
                boot_check: test.boot.then_some(check),
                ..RestoreOptions::default()
            },
            ..Restore::copy(test.point, test.manifest, test.host, test_vm_name(id))
        }))
    })
}
