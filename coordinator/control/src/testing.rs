//! Shortcuts for the tests of this crate.

use outrider_proto::ids::{GroupId, PointId, VmKey};
use outrider_state::facts::BackupKind;
use outrider_state::jobs::{NewJob, Work};
use outrider_state::testing::new_job;

pub(crate) fn backup(vm: VmKey, group: Option<GroupId>, kind: BackupKind, why: &str) -> NewJob {
    NewJob {
        group,
        ..new_job(vm, Work::Backup { kind, why: why.into(), point: PointId::random() })
    }
}
