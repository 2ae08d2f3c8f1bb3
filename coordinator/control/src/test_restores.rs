//! Starts the test restores that show that VMs can be restored.

pub mod due;

use std::time::Duration;

use outrider_postgres::RecoveryPlan;
use outrider_proto::ids::{ChunkId, GroupId, PointId, VmKey};
use outrider_proto::model::HostFeature;
use outrider_proto::workload::WorkloadAction;
use outrider_state::jobs::{BootCheck, NewJob, Restore, RestoreKind, RestoreOptions, Work};
use outrider_state::points::Point;
use outrider_state::points::test_restores::{TestRestore, test_vm_name};
use outrider_state::{Change, State, levels};

use self::due::DueTestRestore;
use crate::action::Action;
use crate::context::Context;
use crate::ids::IdSource;
use crate::protection::ProtectionOverview;
use crate::schedule::LeaderFacts;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a VM may take to boot. The result is not urgent, and the host may be busy.
const BOOT_TIMEOUT_MS: u64 = 10 * 60 * 1000;

#[derive(Debug, Default)]
pub(crate) struct TestRestoreController {
    last_check: Option<Duration>,
}

impl TestRestoreController {
    /// Asks for the protection of all VMs at intervals, if some group has test restores.
    pub(crate) fn check(&mut self, cx: &Context<'_>) -> Vec<Action> {
        if self.last_check.is_some_and(|last| cx.now.since(last) < CHECK_INTERVAL) {
            return Vec::new();
        }
        self.last_check = Some(cx.now.monotonic);
        let is_enabled = cx.state.members.level >= levels::TEST_RESTORES
            && cx.state.groups.values().any(|group| group.policy.test_restore.is_some());
        Vec::from_iter(is_enabled.then_some(Action::JudgeProtection))
    }
}

/// Creates the jobs of the test restores that are due.
pub(crate) fn start(
    overview: &ProtectionOverview,
    live: &LeaderFacts,
    cx: &Context<'_>,
) -> Vec<Action> {
    let start = |DueTestRestore { vm, group, point, manifest, host, folder, boot }| {
        tracing::info!(%vm, %point, host, "test restore started");
        let request = TestRestoreRequest { point, manifest, host, folder, boot };
        Action::propose(Change::CreateJob(Box::new(request.job(vm, Some(group), cx.ids))))
    };
    due::due(cx.state, overview, live, cx.now.unix_ms).into_iter().map(start).collect()
}

/// Whether a test restore on this host only reads the point, because the host makes no VM of it.
pub fn only_reads(state: &State, point: &Point, host: &str) -> bool {
    let assembles =
        state.hosts.get(host).is_some_and(|host| host.supports(HostFeature::MachineRestore));
    let makes_vm = point.workload_kind().supports(WorkloadAction::BootTest)
        || assembles && point.vm_obstacle().is_none();
    !makes_vm
}

/// What PostgreSQL recovers in a test restore, if the point is a base backup of a database.
pub fn recovery_plan(state: &State, point: &Point) -> Option<RecoveryPlan> {
    state.database_of(&state.log_key(&point.vm)?, |_| true).plan_test(point.id)
}

/// Whether the host's agent and all coordinators know such tests.
pub fn can_read(state: &State, host: &str) -> bool {
    state.members.level >= levels::READ_TESTS && state.agent_version(host) >= Some((0, 4))
}

/// A test VM has no network, and is started only if it has to boot.
pub fn test_options(has_to_boot: bool) -> RestoreOptions {
    let check = BootCheck { timeout_ms: BOOT_TIMEOUT_MS, ..BootCheck::default() };

    RestoreOptions {
        disconnect: true,
        discard_saved_state: true,
        boot_check: has_to_boot.then_some(check),
        ..RestoreOptions::default()
    }
}

/// The recovery point of a test restore, and the place where the VM is made.
#[derive(Debug)]
pub struct TestRestoreRequest {
    pub point: PointId,
    pub manifest: ChunkId,
    pub host: String,
    /// Empty: the host chooses a volume.
    pub folder: String,
    /// Whether the VM has to boot. Otherwise it is not started.
    pub boot: bool,
}

impl TestRestoreRequest {
    pub fn job(self, vm: VmKey, group: Option<GroupId>, ids: &dyn IdSource) -> NewJob {
        ids.new_job(vm, group, |id| {
            Work::Restore(Box::new(Restore {
                folder: self.folder,
                kind: RestoreKind::Test(TestRestore::default()),
                options: test_options(self.boot),
                ..Restore::copy(self.point, self.manifest, self.host, test_vm_name(id))
            }))
        })
    }
}
