//! Converts between the state and gRPC messages.

use outrider_proto::ids::{CleanupTaskId, JobId, LeaseEpoch};
use outrider_proto::model::{FieldError, parse, parse_optional};
use outrider_proto::rpc;
use outrider_state::facts::{BackupKind, Consistency, DiskInfo, RunStats};
use outrider_state::inventory::images::{ImageFile, VmImages};
use outrider_state::inventory::vms::{VmReport, VmTraits};
use outrider_state::jobs::cleanup::{CleanupState, CleanupTask};
use outrider_state::jobs::{HookRun, Restore};
use outrider_state::points::Point;

use crate::events::{CloneHints, VmInstance};

/// Parses the job and the lease that nearly every call of an agent names.
pub fn held(
    message: &'static str,
    job: &str,
    epoch: u64,
) -> Result<(JobId, LeaseEpoch), FieldError> {
    Ok((parse(message, "job_id", job)?, LeaseEpoch(epoch)))
}

/// The planned places of a restore's disks. Their sizes are 0 once the point has expired.
pub fn disk_places(restore: &Restore, point: Option<&Point>) -> Vec<rpc::DiskPlace> {
    let disks = point.map_or(&[][..], |point| &point.disks[..]);

    let places = restore.options.disk_places.iter().map(|place| {
        let disk = disks.iter().find(|disk| disk.id == place.disk_id && disk.slot == place.slot);
        rpc::DiskPlace {
            disk_id: place.disk_id.clone(),
            slot: place.slot.clone(),
            volume: place.volume.clone(),
            folder: restore.folder.clone(),
            needed_bytes: place.needed_bytes,
            size_bytes: disk.map_or(0, |disk| disk.size_bytes),
            path: String::new(),
        }
    });
    places.collect()
}

pub fn cleanup_task(duty: &CleanupTask) -> rpc::Duty {
    let state = match duty.state {
        CleanupState::Recorded => rpc::DutyState::Recorded,
        CleanupState::Created => rpc::DutyState::Created,
        CleanupState::Converted => rpc::DutyState::Converted,
        CleanupState::Done => rpc::DutyState::Done,
    };
    rpc::Duty {
        duty_id: duty.id.to_string(),
        vm: Some((&duty.vm).into()),
        job_id: duty.job.to_string(),
        attempt: duty.attempt,
        state: state.into(),
        checkpoint_name: duty.checkpoint_name.clone(),
        checkpoint_id: duty.checkpoint.clone(),
        reference_point_id: duty.reference_point.clone(),
        converting: duty.converting.is_some(),
        reference_points_before: duty.converting.clone().unwrap_or_default(),
    }
}

/// A fulfilled cleanup task.
pub fn done_cleanup_task(id: CleanupTaskId, job: JobId) -> rpc::Duty {
    rpc::Duty {
        duty_id: id.to_string(),
        job_id: job.to_string(),
        state: rpc::DutyState::Done.into(),
        ..rpc::Duty::default()
    }
}

pub fn cleanup_state(state: rpc::DutyState) -> Option<CleanupState> {
    match state {
        rpc::DutyState::Unspecified => None,
        rpc::DutyState::Recorded => Some(CleanupState::Recorded),
        rpc::DutyState::Created => Some(CleanupState::Created),
        rpc::DutyState::Converted => Some(CleanupState::Converted),
        rpc::DutyState::Done => Some(CleanupState::Done),
    }
}

pub fn consistency(consistency: Consistency) -> rpc::Consistency {
    match consistency {
        Consistency::Crash => rpc::Consistency::Crash,
        Consistency::FileSystem => rpc::Consistency::FileSystem,
        Consistency::Application => rpc::Consistency::Application,
        Consistency::SavedState => rpc::Consistency::SavedState,
        Consistency::Off => rpc::Consistency::Off,
    }
}

pub fn to_consistency(consistency: rpc::Consistency) -> Option<Consistency> {
    match consistency {
        rpc::Consistency::Unspecified => None,
        rpc::Consistency::Crash => Some(Consistency::Crash),
        rpc::Consistency::FileSystem => Some(Consistency::FileSystem),
        rpc::Consistency::Application => Some(Consistency::Application),
        rpc::Consistency::SavedState => Some(Consistency::SavedState),
        rpc::Consistency::Off => Some(Consistency::Off),
    }
}

pub fn backup_kind(kind: BackupKind) -> rpc::BackupKind {
    match kind {
        BackupKind::Incremental => rpc::BackupKind::Incremental,
        BackupKind::Full => rpc::BackupKind::Full,
        BackupKind::ConsistencyCheck => rpc::BackupKind::ConsistencyCheck,
    }
}

/// Incremental if not specified.
pub fn to_backup_kind(kind: rpc::BackupKind) -> BackupKind {
    match kind {
        rpc::BackupKind::Unspecified | rpc::BackupKind::Incremental => BackupKind::Incremental,
        rpc::BackupKind::Full => BackupKind::Full,
        rpc::BackupKind::ConsistencyCheck => BackupKind::ConsistencyCheck,
    }
}

pub fn disk(disk: &DiskInfo) -> rpc::DiskIdentity {
    rpc::DiskIdentity {
        disk_id: disk.id.clone(),
        size_bytes: disk.size_bytes,
        slot: disk.slot.clone(),
    }
}

pub fn to_disk(disk: rpc::DiskIdentity) -> DiskInfo {
    DiskInfo { id: disk.disk_id, size_bytes: disk.size_bytes, slot: disk.slot }
}

/// A VM as an agent reported it.
pub fn to_instance(facts: rpc::VmFacts) -> Result<VmInstance, FieldError> {
    let vm = outrider_proto::model::vm_key("VmFacts", facts.vm.as_ref())?;
    let reported = facts.images.unwrap_or_default();
    let files = |backing: bool| -> Vec<ImageFile> {
        let files = reported.files.iter().filter(|file| file.backing == backing);
        files
            .map(|f| ImageFile { path: f.path.clone(), inode: f.inode, created_ns: f.created_ns })
            .collect()
    };
    let images = VmImages {
        top: files(false),
        backing: files(true),
        host: String::new(),
        process: reported.process.clone(),
        clone_of: parse_optional("VmImages", "clone_of", &reported.clone_of)?,
    };
    let blocker = facts.blocker.unwrap_or_default();

    Ok(VmInstance {
        hints: CloneHints {
            arrived: reported.arrived,
            leaving: reported.leaving,
            previous_missing: reported.previous_missing,
        },
        realized: facts.realized,
        owner: (!facts.cluster_owner.is_empty()).then_some(facts.cluster_owner),
        facts: VmReport {
            vm,
            name: facts.name,
            state: facts.state.into(),
            generation: facts.generation,
            config_version: facts.config_version,
            disks: facts.disks.into_iter().map(to_disk).collect(),
            clustered: facts.clustered,
            traits: VmTraits {
                notes: facts.notes,
                folders: facts.folders,
                disk_names: facts.disk_names,
                volumes: facts.volumes,
                cluster_group: facts.cluster_group,
                images,
                is_pushed: false,
                superseded_by: None,
            },
            held_back: blocker.cause,
            held_back_remedy: blocker.remedy,
            is_clone: facts.is_copy,
        },
    })
}

macro_rules! stats {
    ($($(#[$doc:meta])* $field:ident,)*) => {
        pub fn stats(s: &RunStats) -> rpc::JobStats {
            rpc::JobStats { $($field: s.$field),* }
        }
        pub fn to_stats(s: Option<rpc::JobStats>) -> RunStats {
            let s = s.unwrap_or_default();
            RunStats { $($field: s.$field),* }
        }
    };
}

outrider_proto::job_counters!(stats);

/// Longest output of a command that the state keeps, bytes. Agents send less.
const MAX_OUTPUT: usize = 16 << 10;

pub fn to_command(c: rpc::CommandReport) -> HookRun {
    let bounded = |text: String| text.chars().take(MAX_OUTPUT).collect::<String>();
    HookRun {
        name: bounded(c.name),
        when: bounded(c.when),
        host: bounded(c.host),
        started_ms: c.started_unix_ms,
        duration_ms: c.duration_ms,
        end: bounded(c.end),
        output: bounded(c.output),
        good: c.good,
    }
}
