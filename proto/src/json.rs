//! JSON form of the fabric's objects, used by `--json` on the command line and by the coordinators'
//! HTTP API.
//!
//! Keys are added, never renamed or removed, because scripts depend on them.

use serde_json::{Value, json};

use crate::backup_options::BackupOptions;
use crate::model::{self, OmittedDisk};
use crate::rpc;

/// `realm/guid`, followed by the role unless it is the primary.
pub fn vm_key(vm: Option<&rpc::VmKey>) -> String {
    vm.map(|v| model::vm_key("Vm", Some(v)).map_or_else(|_| v.guid.clone(), |k| k.to_string()))
        .unwrap_or_default()
}

/// Text form of a backup kind; empty: unknown.
pub fn kind(kind: rpc::BackupKind) -> &'static str {
    match kind {
        rpc::BackupKind::Unspecified => "",
        rpc::BackupKind::Incremental => "incremental",
        rpc::BackupKind::Full => "full",
        rpc::BackupKind::ConsistencyCheck => "consistency check",
    }
}

/// Text form of a job's type; empty: unknown.
fn job_type(job_type: rpc::JobType) -> &'static str {
    match job_type {
        rpc::JobType::Unspecified => "",
        rpc::JobType::Backup => "backup",
        rpc::JobType::Cleanup => "cleanup",
        rpc::JobType::Restore => "restore",
        rpc::JobType::InstantRecovery => "instant_recovery",
        rpc::JobType::TestRestore => "test_restore",
        rpc::JobType::FileRestore => "file_restore",
    }
}

/// Text form of a consistency level; empty: unknown.
pub fn consistency(consistency: rpc::Consistency) -> &'static str {
    match consistency {
        rpc::Consistency::Unspecified => "",
        rpc::Consistency::Crash => "crash",
        rpc::Consistency::FileSystem => "file system",
        rpc::Consistency::Application => "application",
        rpc::Consistency::SavedState => "saved state",
        rpc::Consistency::Off => "off",
    }
}

/// Text form of a duty's state; empty: unknown.
pub fn duty(state: rpc::DutyState) -> &'static str {
    match state {
        rpc::DutyState::Unspecified => "",
        rpc::DutyState::Recorded => "recorded",
        rpc::DutyState::Created => "created",
        rpc::DutyState::Converted => "converted",
        rpc::DutyState::Done => "done",
    }
}

/// Statistics of a job or a recovery point; null: none.
pub fn stats(stats: Option<&rpc::JobStats>) -> Value {
    let Some(s) = stats else { return Value::Null };
    json!({
        "disk_bytes": s.disk_bytes, "changed_bytes": s.changed_bytes, "read_bytes": s.read_bytes,
        "reread_bytes": s.reread_bytes, "zero_bytes": s.zero_bytes, "known_bytes": s.known_bytes,
        "sent_bytes": s.sent_bytes, "resent_bytes": s.resent_bytes, "stored_bytes": s.stored_bytes,
        "reused_pages": s.reused_pages, "adopted_pages": s.adopted_pages, "chunks_new": s.chunks_new,
        "chunks_known": s.chunks_known, "sampled_chunks": s.sampled_chunks, "duration_ms": s.duration_ms,
        "excluded_bytes": s.excluded_bytes,
    })
}

/// A job with its attempts, progress and results.
pub fn job(j: &rpc::Job) -> Value {
    let attempts: Vec<_> = j
        .attempts
        .iter()
        .map(|a| {
            json!({
                "number": a.number, "host": a.host, "lease_epoch": a.lease_epoch,
                "started_unix_ms": a.started_unix_ms, "ended_unix_ms": a.ended_unix_ms, "end": a.end,
            })
        })
        .collect();
    let commands: Vec<_> = j
        .commands
        .iter()
        .map(|c| {
            json!({
                "name": c.name, "when": c.when, "host": c.host, "started_unix_ms": c.started_unix_ms,
                "duration_ms": c.duration_ms, "good": c.good, "end": c.end, "output": c.output,
            })
        })
        .collect();
    json!({
        "job_id": j.job_id, "type": job_type(j.job_type()), "kind": j.kind, "backup_kind": kind(j.backup_kind()), "vm": vm_key(j.vm.as_ref()),
        "vm_name": j.vm_name, "state": j.state, "phase": j.phase, "reason": j.reason, "host": j.host,
        "attempts": attempts, "stats": stats(j.stats.as_ref()), "total_bytes": j.total_bytes,
        "created_unix_ms": j.created_unix_ms, "ended_unix_ms": j.ended_unix_ms, "data_safe": j.data_safe,
        "point_damage": j.point_damage,
        "host_clean": j.host_clean, "point_id": j.point_id, "warnings": j.warnings, "error_code": j.error_code,
        "restored_vm": vm_key(j.restored_vm.as_ref()), "commands": commands, "why": j.why,
        "consistency": consistency(j.consistency()), "point_kind": kind(j.point_kind()), "reasons": j.reasons,
        "target_name": j.target_name, "instant": j.instant,
        "runs_from_point": j.is_running_from_point(), "omitted_disks": omitted_disks(&j.omitted_disks()),
    })
}

/// A recovery point.
pub fn point(p: &rpc::Point) -> Value {
    json!({
        "point_id": p.point_id, "vm": vm_key(p.vm.as_ref()), "vm_name": p.vm_name, "manifest_id": p.manifest_id,
        "job_id": p.job_id, "taken_unix_ms": p.taken_unix_ms, "committed_unix_ms": p.committed_unix_ms,
        "consistency": consistency(p.consistency()), "kind": kind(p.kind()), "stats": stats(p.stats.as_ref()),
        "reasons": p.reasons, "incarnation": p.incarnation, "checkpoint_id": p.checkpoint_id,
        "tracking_unproven": p.tracking_unproven, "disks": disks(&p.disks), "hosts": p.hosts,
        "parent_point_id": p.parent_point_id, "missing": missing(p), "damage": p.damage, "remedy": p.remedy, "suspicion": p.suspicion,
        "omitted_disks": omitted_disks(&p.omitted_disks()), "disks_only": p.disks_only_reason(),
        "proof": p.proof.as_ref().map(proof), "verified": p.verified.iter().map(verification).collect::<Vec<_>>(),
    })
}

/// Result of a recovery point's verification at one level.
pub fn verification(v: &rpc::Verification) -> Value {
    json!({
        "level": v.level, "ok": v.failure.is_empty(), "failure": v.failure, "unix_ms": v.unix_ms, "took_ms": v.took_ms, "by": v.by,
    })
}

/// Result of a VM's last test restore.
pub fn proof(p: &rpc::Proof) -> Value {
    json!({
        "job_id": p.job_id, "point_id": p.point_id, "result": p.result, "why": p.why,
        "began_unix_ms": p.began_unix_ms, "ended_unix_ms": p.ended_unix_ms,
        "checked": proves(p.disks_only), "proven_unix_ms": p.proven_unix_ms,
    })
}

/// What a test restore checks.
fn proves(disks_only: bool) -> &'static str {
    if disks_only { "disks" } else { "boot" }
}

/// Disks of the VM that the recovery point lacks because they could not be captured.
pub fn missing(p: &rpc::Point) -> Vec<String> {
    p.omitted_disks().into_iter().map(|disk| disk.message).collect()
}

fn omitted_disks(disks: &[OmittedDisk]) -> Value {
    disks.iter().map(|d| json!({ "slot": d.slot, "path": d.path, "message": d.message })).collect()
}

/// A VM's condition as text for operators.
pub fn condition(condition: &str) -> &str {
    match condition {
        "never-backed-up" => "never backed up",
        "no-group" => "in no group",
        "on-demand" => "only on demand",
        "test-failed" => "test failed",
        "disks-only" => "disks only",
        "" => "unknown",
        condition => condition,
    }
}

/// Disks with the hypervisor's identifiers.
pub fn disks(disks: &[rpc::DiskIdentity]) -> Value {
    disks
        .iter()
        .map(|d| json!({ "disk_id": d.disk_id, "size_bytes": d.size_bytes, "slot": d.slot }))
        .collect()
}

/// A VM.
pub fn vm(v: &rpc::Vm) -> Value {
    let duties: Vec<_> = v
        .duties
        .iter()
        .map(|d| {
            json!({
                "duty_id": d.duty_id, "job_id": d.job_id, "state": duty(d.state()),
                "checkpoint_name": d.checkpoint_name, "checkpoint_id": d.checkpoint_id,
            })
        })
        .collect();
    json!({
        "vm": vm_key(v.key.as_ref()), "name": v.name, "host": v.host, "placement_epoch": v.placement_epoch,
        "incarnation": v.incarnation, "state": v.state, "disks": disks(&v.disks), "group_id": v.group_id,
        "group_name": v.group_name, "last_point_unix_ms": v.last_point_unix_ms, "points": v.points,
        "bound_reference_point": v.bound_reference_point, "duties": duties, "duplicate": v.duplicate,
        "condition_severity": v.condition_severity,
        "condition": v.condition, "condition_why": v.condition_why, "condition_next": v.condition_next,
        "proof": v.proof.as_ref().map(proof), "notes": v.notes, "folders": v.folders,
        "cluster_group": v.cluster_group,
        "compared_unix_ms": v.compared_unix_ms,
    })
}

/// A host.
pub fn host(h: &rpc::Host) -> Value {
    json!({
        "name": h.name, "realm": h.realm, "state": h.state, "version": h.version, "hypervisor": h.hypervisor,
        "vms": h.vms, "jobs": h.jobs, "last_heard_unix_ms": h.last_heard_unix_ms,
    })
}

/// How the VMs of a group are backed up.
fn policy(p: &rpc::Policy) -> Value {
    // Names all options, so that a new one is not forgotten.
    let BackupOptions {
        require_all_disks,
        allow_offline,
        no_quiesce,
        truncate_logs,
        no_change_tracking,
        skip_page_files,
        flat_checkpoints,
        checkpoint_space,
        before_command,
        after_command,
        command_failure_fails,
        compare_within_ms,
    } = BackupOptions::from(p);
    json!({
        "every_ms": p.every_ms, "wanted": consistency(p.wanted()), "minimum": consistency(p.minimum()),
        "chunk_size": p.chunk_size, "require_all_disks": require_all_disks, "allow_offline": allow_offline,
        "no_quiesce": no_quiesce, "truncate_logs": truncate_logs, "no_change_tracking": no_change_tracking,
        "skip_page_files": skip_page_files, "before_command": before_command,
        "after_command": after_command, "before_must_succeed": command_failure_fails,
        "check_within_ms": p.check_within_ms,
        "compare_within_ms": compare_within_ms.unwrap_or(crate::backup_options::COMPARE_WITHIN_MS),
        "checkpoint_space": checkpoint_space, "accept_incomplete": p.accept_incomplete,
        "checkpoints": if flat_checkpoints { "flat" } else { "tree" },
        "prove": p.proof.as_ref().filter(|rule| rule.every_ms > 0).map(|rule| json!({
            "every_ms": rule.every_ms, "host": rule.host, "folder": rule.folder,
            "how": proves(rule.disks_only),
        })),
    })
}

/// A protection group with its policy.
pub fn group(g: &rpc::Group) -> Value {
    let own = g.own_policies.iter().map(
        |own| json!({ "vm": vm_key(own.vm.as_ref()), "policy": own.policy.as_ref().map(policy) }),
    );
    let own: Vec<_> = own.collect();
    json!({
        "group_id": g.group_id, "name": g.name, "vms": g.vms.iter().map(|v| vm_key(Some(v))).collect::<Vec<_>>(),
        "name_patterns": g.name_patterns, "policy": g.policy.as_ref().map(policy), "next_run_unix_ms": g.next_run_unix_ms,
        "skipped_runs": g.skipped_runs, "host_patterns": g.host_patterns, "cluster_patterns": g.realm_patterns,
        "except_patterns": g.except_patterns, "remarks": g.remarks, "order": g.rank, "paused_by": g.paused_by,
        "paused_unix_ms": g.paused_unix_ms, "label_patterns": g.label_patterns,
        "folder_patterns": g.folder_patterns, "except_label_patterns": g.except_label_patterns,
        "cluster_group_patterns": g.cluster_group_patterns,
        "lock_for_ms": g.lock_for_ms, "zone": g.zone, "own_policies": own, "own_keys": g.own_keys,
        "schedule": g.schedule.as_ref().map(|s| json!({
            "rules": s.rules, "zone": s.zone, "hours": s.hours, "blackouts": s.blackouts,
            "first_full_hours": s.first_full_hours, "stop_at_end": s.stop_at_end,
        })),
    })
}

/// The plan of a restore.
pub fn restore_plan(p: &rpc::RestorePlan) -> Value {
    json!({
        "point": p.point.as_ref().map(point), "host": p.host, "name": p.name, "folder": p.folder,
        "replaces": p.replaces, "disk_bytes": p.disk_bytes, "expected_ms": p.expected_ms,
        "obstacles": p.obstacles, "remarks": p.remarks,
    })
}

/// The plan for restores of many VMs.
pub fn restores_plan(p: &rpc::RestoresPlan) -> Value {
    let restores = p.restores.iter().map(|r| {
        json!({
            "vm_name": r.vm_name, "vm": vm_key(r.vm.as_ref()), "state": r.state,
            "point": r.point.as_ref().map(point), "host": r.host, "name": r.name, "folder": r.folder,
            "volume": r.volume, "replaces": r.replaces, "disk_bytes": r.disk_bytes,
            "needed_bytes": r.needed_bytes, "order": r.order, "delay_ms": r.delay_ms,
            "obstacles": r.obstacles, "remarks": r.remarks, "job": r.job.as_ref().map(job),
        })
    });
    let volumes = p.volumes.iter().map(|v| {
        json!({
            "host": v.host, "path": v.path, "free_bytes": v.free_bytes, "needed_bytes": v.needed_bytes, "vms": v.vms,
        })
    });
    json!({ "restores": restores.collect::<Vec<_>>(), "volumes": volumes.collect::<Vec<_>>() })
}

/// A user of the console.
pub fn user(u: &rpc::User) -> Value {
    json!({
        "name": u.name, "role": u.role, "created_unix_ms": u.created_unix_ms, "created_by": u.created_by,
        "password_unix_ms": u.password_unix_ms, "sessions": u.sessions, "second_factor": u.second_factor,
        "provider": u.provider, "groups": u.groups,
    })
}

/// State of the whole fabric.
pub fn status(s: &rpc::StatusReply) -> Value {
    let members: Vec<_> = s
        .members
        .iter()
        .map(|m| {
            json!({
                "id": m.id, "address": m.address, "role": m.role, "release": m.release, "behind": m.behind,
                "certificate_ends_unix_ms": m.certificate_ends_unix_ms, "free_bytes": m.free_bytes,
                "clock_offset_ms": m.clock_offset_ms,
            })
        })
        .collect();
    let storage: Vec<_> = s.storage.iter().map(storage_node).collect();
    let layout = s.layout.as_ref().map(|l| {
        json!({
            "epoch": l.epoch, "pg_count": l.pg_count, "replicas": l.replicas, "min_durable": l.min_durable,
        })
    });
    let alarms: Vec<_> = s
        .alarm_list
        .iter()
        .map(|a| json!({ "code": a.code, "object": a.object, "what": a.what, "next": a.next }))
        .collect();
    let next_end = s
        .next_certificate_end
        .as_ref()
        .map(|end| json!({ "object": end.object, "unix_ms": end.unix_ms }));
    let conditions: serde_json::Map<String, Value> =
        s.conditions.iter().map(|c| (c.condition.clone(), json!(c.vms))).collect();
    let unprotected: Vec<_> = s.unprotected.iter().map(vm).collect();
    json!({
        "vms_by_condition": conditions, "vms_unprotected": unprotected,
        "fabric": s.fabric, "members": members, "leader_id": s.leader_id, "term": s.term, "layout": layout,
        "storage": storage, "hosts_up": s.hosts_up, "hosts_down": s.hosts_down, "vms": s.vms,
        "vms_protected": s.vms_protected, "jobs_running": s.jobs_running, "points": s.points,
        "jobs_pending": s.jobs_pending, "damaged_points": s.damaged_points,
        "vms_lacking_disks": s.vms_lacking_disks,
        "open_duties": s.open_duties, "alarms": s.alarms, "alarm_list": alarms, "next_certificate_end": next_end,
        "stale": s.stale,
        "state_copy": s.state_copy.as_ref().map(|c| json!({ "unix_ms": c.unix_ms, "storage_nodes": c.nodes })),
    })
}

fn storage_node(s: &rpc::StorageNodeStatus) -> Value {
    let node = s.node.as_ref();
    json!({
        "name": node.map(|n| n.name.as_str()), "zone": node.map(|n| n.zone.as_str()),
        "addresses": node.map(|n| n.addresses.as_slice()), "online": node.map(|n| n.online),
        "incarnation": node.map(|n| n.incarnation), "state": s.state, "stored_bytes": s.stored_bytes,
        "free_bytes": s.free_bytes, "chunks": s.chunks, "catching_up_ids": s.catching_up_ids,
        "damaged_records": s.damaged_records, "growth_bytes_per_day": s.growth_bytes_per_day,
        "scrubbed_unix_ms": s.scrubbed_unix_ms,
        "full_in_days": s.full_in_days,
    })
}

/// An object left by a backup that no recorded duty accounts for.
pub fn orphan(o: &rpc::Orphan) -> Value {
    json!({
        "host": o.host, "vm": vm_key(o.vm.as_ref()), "vm_name": o.vm_name, "what": o.what, "id": o.id,
        "name": o.name, "owner": o.owner, "created_unix_ms": o.created_unix_ms, "chain": o.chain,
        "why": o.why, "next": o.next,
    })
}
