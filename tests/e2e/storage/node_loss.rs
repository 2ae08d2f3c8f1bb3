//! Promise 1 under losses of storage nodes, of the leader and of bytes on disk: a recovery point
//! that was reported complete stays restorable.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_format::segment::SegmentKind;
use outrider_lab::{GateSpec, WaitFor};
use outrider_tests::command::cli;
use outrider_tests::corruption;
use outrider_tests::fabric::MIB;
use outrider_tests::http::{get, metric};
use outrider_tests::restores::copy_to;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};

const VM: &str = "archive";

async fn gate(fabric: &Fabric, budget: u64) -> u64 {
    let spec = GateSpec { vm: VM.to_owned(), host: None, budget };
    fabric.lab.set_gate(spec).await.expect("a gate")
}

async fn blocked(fabric: &Fabric, gate: u64) {
    fabric.lab.wait(WaitFor::GateBlocked { gate }, DEADLINE).await.expect("the job reads");
}

async fn who_leads(fabric: &Fabric) -> u64 {
    eventually("somebody leads", async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        Ok(status.leader_id)
    })
    .await
}

/// A plan whose leases outlast the pause of a coordinator.
fn patient() -> Plan {
    Plan { lease_ms: [60_000, 1000, 40_000], ..Plan::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_storage_node_that_loses_power_between_put_and_commit_costs_no_byte() {
    // There is no barrier before the end of the job, so the data is stored but not durable yet.
    let mut fabric = Fabric::start(Plan { barrier_interval: "60s", ..patient() }).await;
    fabric.vm(VM, "alpha", 64 * MIB).await;

    // The storage node fails while it receives data.
    let at = gate(&fabric, 20 * MIB).await;
    let job = fabric.operator.backup(VM, BackupKind::Full).await;
    blocked(&fabric, at).await;
    let folder = fabric.storage_dir(0);
    eventually("chunks reached the storage node", async || {
        let chunks = corruption::count(&folder, SegmentKind::Data);
        if chunks > 0 { Ok(()) } else { Err("none yet".to_owned()) }
    })
    .await;
    fabric.storage[0].kill();
    let lost = corruption::power_cut(&folder);
    assert!(lost > 0, "the power cut took something away");
    fabric.storage[0].restart();
    fabric.storage[0].ready().await;
    fabric.lab.release_gate(at).await.expect("open");
    let job = fabric.operator.done(&job.job_id).await;
    let full = fabric.operator.point(VM, &job.point_id).await;
    fabric.assert_restores_exactly(&full, "alpha").await;

    // After the last write to storage: the root record is written, but the coordinator is suspended
    // and has not received the commit.
    fabric.write(VM, 8 * MIB, 7).await;
    let at = gate(&fabric, 2 * MIB).await;
    let job = fabric.operator.backup(VM, BackupKind::Incremental).await;
    blocked(&fabric, at).await;
    let roots = corruption::count(&folder, SegmentKind::Roots);
    fabric.coordinators[0].pause();
    fabric.lab.release_gate(at).await.expect("open");
    eventually("the root record is written", async || {
        let now = corruption::count(&folder, SegmentKind::Roots);
        if now > roots { Ok(()) } else { Err(format!("{now} roots")) }
    })
    .await;
    fabric.storage[0].kill();
    corruption::power_cut(&folder);
    fabric.coordinators[0].resume();
    fabric.storage[0].restart();
    fabric.storage[0].ready().await;
    let job = fabric.operator.done(&job.job_id).await;
    let point = fabric.operator.point(VM, &job.point_id).await;
    fabric.assert_restores_exactly(&point, "beta").await;
    fabric.assert_restores_exactly(&full, "beta").await;
    fabric.assert_clean(VM).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_go_on_when_the_leader_is_killed() {
    // The default lease, which must outlast an election.
    let plan = Plan { coordinators: 3, lease_ms: [30_000, 10_000, 20_000], ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm(VM, "alpha", 64 * MIB).await;

    let at = gate(&fabric, 12 * MIB).await;
    let job = fabric.operator.backup(VM, BackupKind::Full).await;
    blocked(&fabric, at).await;
    let leader = who_leads(&fabric).await;
    let place = usize::try_from(leader).expect("small") - 1;
    let survivors = [
        fabric.coordinators[(place + 1) % 3].observability().await,
        fabric.coordinators[(place + 2) % 3].observability().await,
    ];
    let renewals = || -> f64 {
        let sent_by = |at| metric(&get(at, "/metrics"), "outrider_coordinator_renewals_total");
        survivors.into_iter().filter_map(sent_by).sum()
    };
    let before = renewals();
    fabric.coordinators[place].kill();
    eventually("a new leader renews the lease", async || {
        if renewals() > before { Ok(()) } else { Err(format!("still {before} renewals")) }
    })
    .await;
    fabric.lab.release_gate(at).await.expect("open");
    let job = fabric.operator.done(&job.job_id).await;
    let hosts: Vec<_> = job.attempts.iter().map(|a| a.host.as_str()).collect();
    assert_eq!(hosts, ["alpha"], "the running job was not disturbed: {job:?}");
    let full = fabric.operator.point(VM, &job.point_id).await;
    fabric.assert_restores_exactly(&full, "beta").await;

    // Two of three coordinators continue. The third one catches up and may become the leader again.
    fabric.assert_next_incremental_is_exact(VM, 8).await;
    fabric.coordinators[place].restart();
    fabric.coordinators[place].ready().await;
    let leader = who_leads(&fabric).await;
    let place = usize::try_from(leader).expect("small") - 1;
    fabric.coordinators[place].kill();
    fabric.assert_next_incremental_is_exact(VM, 9).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_waits_for_its_only_storage_node_and_writes_no_zeros_meanwhile() {
    let mut fabric = Fabric::start(Plan { storage_patience: "10m", ..Plan::default() }).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    fabric.storage[0].kill();
    let request = api::RestoreRequest { zero_lost: true, ..copy_to(&point, "beta", "patient") };
    let job = fabric.operator.restore(request).await.expect("the restore starts");
    eventually("the restore shows that it waits", async || {
        let shown = format!("{:?}", cli(&fabric, &["job", "show", &job.job_id]));
        if shown.contains("storage cannot be used right now") { Ok(()) } else { Err(shown) }
    })
    .await;

    fabric.storage[0].restart();
    fabric.storage[0].ready().await;
    let job = fabric.operator.ended(&job.job_id).await;
    assert!(job.state.starts_with("completed") && job.error_code.is_empty(), "{job:?}");
    fabric.assert_disks_are(&fabric.seen("patient").await, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_storage_nodes_and_corrupt_replicas_do_not_affect_a_restore() {
    let plan =
        Plan { storage: 3, replicas: 3, min_durable: 2, storage_patience: "4s", ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;

    // One node is lost for good. Restores and backups continue with the others.
    fabric.storage[0].kill();
    fabric.assert_restores_exactly(&full, "beta").await;
    let second = fabric.assert_next_incremental_is_exact(VM, 11).await;

    // All data chunks on another node are corrupted, so each copy that it returns is bad.
    fabric.storage[1].kill();
    let ruined = corruption::corrupt_data(&fabric.storage_dir(1));
    assert!(ruined > 0, "the node kept replicas");
    fabric.storage[1].restart();
    fabric.storage[1].ready().await;
    fabric.assert_restores_exactly(&second, "alpha").await;
    fabric.assert_restores_exactly(&full, "alpha").await;

    // With only bad replicas left, a restore fails with a reason. It never returns wrong bytes, and
    // leaves nothing behind. The node may have repaired its replicas, so they are corrupted again.
    fabric.storage[2].kill();
    fabric.storage[1].kill();
    corruption::corrupt_data(&fabric.storage_dir(1));
    fabric.storage[1].restart();
    fabric.storage[1].ready().await;
    let vms = fabric.lab.state().await.expect("the lab").vms.len();
    let request = api::RestoreRequest {
        point_id: full.point_id.clone(),
        to_host: "alpha".to_owned(),
        name: "from rot".to_owned(),
        ..Default::default()
    };
    let job = fabric.operator.restore(request).await.expect("the restore starts");
    let job = fabric.operator.ended(&job.job_id).await;
    assert!(
        !job.error_code.is_empty() && !job.reason.is_empty(),
        "it fails with a reason: {job:?}"
    );
    let state = fabric.lab.state().await.expect("the lab");
    assert_eq!(state.vms.len(), vms, "no VM is left behind: {state:?}");

    fabric.storage[2].restart();
    fabric.storage[2].ready().await;
    fabric.assert_restores_exactly(&full, "alpha").await;
}

/// The other coordinators send the state to the empty one. Then it votes again, and forms a
/// quorum with either of the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_that_lost_its_disk_is_filled_anew_and_counts_again() {
    let mut fabric = Fabric::start(Plan { coordinators: 3, ..patient() }).await;
    fabric.vm(VM, "alpha", 8 * MIB).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let leader = usize::try_from(who_leads(&fabric).await - 1).expect("one of three");
    let (lost, other) = ((leader + 1) % 3, (leader + 2) % 3);
    fabric.coordinators[lost].kill();
    let data = fabric.dir().join(format!("coordinator-c{}", lost + 1));
    assert!(data.join("raft").is_dir(), "what it loses");
    std::fs::remove_dir_all(&data).expect("removed");
    let takes_part = "this member takes part without bounds";
    let before = fabric.coordinators[lost].logged().matches(takes_part).count();
    fabric.coordinators[lost].restart();
    // It must first hear from both others.
    eventually("the coordinator counts again", async || {
        let now = fabric.coordinators[lost].logged().matches(takes_part).count();
        if now > before { Ok(()) } else { Err("it does not take part yet".to_owned()) }
    })
    .await;

    // Now the leader needs its vote for every commit.
    fabric.coordinators[other].kill();
    let second = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    // The third coordinator cannot lead without it. And it cannot lead without the third one's
    // confirmation of what is newer there.
    fabric.coordinators[leader].kill();
    fabric.coordinators[other].restart();
    fabric.coordinators[other].ready().await;
    for point in [&first, &second] {
        fabric.operator.point(VM, &point.point_id).await;
    }
    fabric.assert_restores_exactly(&second, "alpha").await;
}
