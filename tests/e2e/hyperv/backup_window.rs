//! A backup that stops when its backup window closes leaves nothing on the host, and the next attempt does
//! not send again what storage has.

use outrider_lab::GateSpec;
use outrider_proto::error_code;
use outrider_proto::rpc::BackupKind;

use crate::hyperv::fixture::{Job, MIB, World};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_stops_when_its_window_closes_and_continues_in_the_next_one() {
    let mut world = World::small().await;
    // The attempt reads a part of the disks, and is stalled there when its backup window closes.
    let spec = GateSpec { vm: world.name(), host: Some("alpha".into()), budget: 5 * MIB };
    let gate = world.lab.set_gate(spec).await.expect("a gate");
    let job = Job::new(BackupKind::Full);
    world.stop_after_ms = Some(4_000);
    let mut attempt = world.attempt(job, "alpha", 1).await;
    attempt.reaches("stopping: the backup window has closed").await;
    world.lab.release_gate(gate).await.expect("released");
    assert!(!attempt.end().await, "it makes no recovery point");
    let stopped = world.coordinator.with(|d| d.finished.last().cloned()).expect("it reports");
    assert_eq!(stopped.error_code, error_code::BACKUP_WINDOW_CLOSED.code, "{stopped:?}");
    assert!(stopped.host_clean && !stopped.data_safe, "{stopped:?}");
    let vm = world.lab.vm(&world.name()).await.expect("there");
    assert!(vm.checkpoints.is_empty(), "{:?}", vm.checkpoints);
    let sent = stopped.stats.expect("counted").sent_bytes;
    assert!(sent > 0, "{stopped:?}");

    world.stop_after_ms = None;
    assert!(world.attempt(job, "alpha", 2).await.end().await, "it ends well");
    let stats = world.coordinator.with(|d| d.finished.last().and_then(|f| f.stats)).expect("both");
    assert!(stats.known_bytes > 0, "storage had what the first attempt sent: {stats:?}");
    world.judge(job).await;
}
