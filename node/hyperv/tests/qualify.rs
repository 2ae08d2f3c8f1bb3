//! `node qualify` against a simulated host that gives each answer to each open question.

#![allow(clippy::expect_used, reason = "a test fails by panicking")]

use std::future::pending;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_hyperv::contract::ASSUMPTIONS;
use outrider_hyperv::qualify::{Outcome, Qualification, Verdict, boot_sector};
use outrider_hypervisor::config::JobTimes;
use outrider_lab::{
    CheckpointOnMigration, CsvConfig, Delays, Fault, FaultKind, LabConfig, LabControl, Quirk,
    TruthConfig,
};
use outrider_wmi::files::{HostFiles, PlainFiles};
use outrider_wmi::lab::{LabFiles, LabWmi};
use outrider_wmi::tape::Tape;
use tokio_util::sync::CancellationToken;

struct Run {
    outcomes: Vec<Outcome>,
    tape: Arc<Tape>,
    folder: PathBuf,
}

impl Run {
    /// The assumptions that have this verdict.
    fn with(&self, verdict: Verdict) -> Vec<&str> {
        let automatic = self.outcomes.iter().take(ASSUMPTIONS.len());
        automatic
            .filter(|outcome| outcome.verdict == verdict)
            .map(|outcome| outcome.id.as_str())
            .collect()
    }

    fn report(&self) -> String {
        let automatic = self.outcomes.iter().take(ASSUMPTIONS.len());
        let others = automatic.filter(|outcome| outcome.verdict != Verdict::Holds);
        others.map(|o| format!("\n  {} {:?}: {}", o.id, o.verdict, o.detail)).collect()
    }
}

async fn qualify(tape: Arc<Tape>, files: Arc<dyn HostFiles>, folder: &Path) -> Vec<Outcome> {
    let (busy_first, busy_patience) = (Duration::from_millis(5), Duration::from_secs(3));
    let times =
        JobTimes { busy_first, busy_patience, merge_wait: busy_patience, ..JobTimes::default() };
    Qualification::new(tape, files, times, folder.to_owned(), |_| {})
        .with_sample_bytes(4 << 20)
        .run(None, pending())
        .await
}

/// Qualifies a new host, and checks that the report tells whether anything stays behind.
async fn run(checkpoint_on_migration: CheckpointOnMigration, faults: Vec<Fault>) -> Run {
    let root = tempfile::tempdir().expect("a temporary folder");
    let volume = root.path().join("Volume1");
    let config = LabConfig {
        listen: SocketAddr::from(([127, 0, 0, 1], 0)),
        address_file: None,
        strict: false,
        realm: "cluster".into(),
        hosts: vec!["alpha".into(), "beta".into()],
        csvs: vec![CsvConfig { name: "Volume1".into(), path: volume.clone() }],
        seed: 1,
        delays: Delays { job_ms: 1, migration_ms: 1, merge_ms: 1, job_retention_ms: 300_000 },
        checkpoint_on_migration,
        truth: TruthConfig { dir: root.path().join("truth"), keep: 1, disabled: false },
    };
    let (stop, (sender, ready)) = (CancellationToken::new(), tokio::sync::oneshot::channel());
    let _stop = stop.clone().drop_guard();
    tokio::spawn(outrider_lab::run(config, stop, Some(sender)));
    let address = ready.await.expect("the lab listens");
    let control = LabControl::connect(address).await.expect("the lab answers");
    for fault in faults {
        control.set_fault(fault).await.expect("a known fault");
    }
    let tape = Arc::new(Tape::record(Arc::new(
        LabWmi::connect(address, "alpha").await.expect("the host answers"),
    )));
    let folder = volume.join("outrider-qualify-alpha");
    let outcomes = qualify(tape.clone(), Arc::new(LabFiles::new(address, "alpha")), &folder).await;
    let run = Run { outcomes, tape, folder };
    let vms = control.state().await.expect("the state").vms;
    let is_clean = vms.is_empty() && !run.folder.exists();
    assert_eq!(
        is_clean,
        run.with(Verdict::Holds).contains(&"cleanup"),
        "{} VMs stay{}",
        vms.len(),
        run.report()
    );
    run
}

fn fault(kind: FaultKind) -> Fault {
    Fault { kind, vm: None, host: None, times: None }
}

#[tokio::test]
async fn every_assumption_holds_on_a_willing_host_and_in_the_replay_of_its_recording() {
    let run = run(CheckpointOnMigration::Travels, vec![Quirk::IdsSurviveStorageMove.into()]).await;
    assert_eq!(run.report(), "");
    let recording = run.tape.masked(&run.folder, &["alpha"]).expect("a recording");
    assert!(!recording.to_lowercase().contains("alpha") && !recording.contains("beta"));
    let root = tempfile::tempdir().expect("a temporary folder");
    let folder = root.path().join("replay");
    let tape = Arc::new(Tape::replay(&recording, &folder).expect("a valid recording"));
    let outcomes = qualify(tape.clone(), Arc::new(PlainFiles), &folder).await;
    // The folder of a replay is on no shared volume.
    let replay = Run { outcomes, tape, folder };
    assert_eq!(replay.with(Verdict::Holds).len() + 1, ASSUMPTIONS.len(), "{}", replay.report());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_other_answer_to_an_open_question_is_fatal_or_silent() {
    let mut fatal = Vec::new();
    let runs = Quirk::ALL.iter().map(|&quirk| async move {
        (quirk, run(CheckpointOnMigration::Travels, vec![quirk.into()]).await)
    });
    for (quirk, run) in futures::future::join_all(runs).await {
        println!("{quirk:?}{}", run.report());
        let expected: &[&str] = match quirk {
            Quirk::CheckpointFileHasOwnId | Quirk::ImportNeedsNewId => &["keep-guid"],
            Quirk::CheckpointFileListsNoCheckpoints => &["restore-checkpoints"],
            Quirk::DisabledCheckpointsBlockBackups => &["checkpoints-disabled"],
            Quirk::FrozenFilesAreLocked => &["file-reader"],
            Quirk::ActiveDiskHasNoSettings => &["active-disk"],
            Quirk::MergesStayPaused => &["export"],
            Quirk::PortalsOnlyAtLocalhost => &["instant-recovery"],
            _ => &[],
        };
        // Hyper-V does not remove a VM whose merge never ends.
        let failing: &[&str] = if quirk == Quirk::MergesStayPaused { &["cleanup"] } else { &[] };
        if run.with(Verdict::Fails) != failing
            || !expected.iter().all(|id| run.with(Verdict::Differs).contains(id))
        {
            fatal.push(quirk);
        }
    }
    assert_eq!(fatal, []);
}

#[tokio::test]
async fn a_checkpoint_that_does_not_migrate_is_reported() {
    for behaviour in [CheckpointOnMigration::Lost, CheckpointOnMigration::Blocks] {
        let run = run(behaviour, vec![Quirk::IdsSurviveStorageMove.into()]).await;
        assert_eq!(run.with(Verdict::Differs), ["checkpoint-migration"], "{}", run.report());
    }
}

#[tokio::test]
async fn change_tracking_that_hides_writes_fails_the_host() {
    let run = run(CheckpointOnMigration::Travels, vec![fault(FaultKind::HideChanges)]).await;
    assert!(run.with(Verdict::Fails).contains(&"changes"), "{}", run.report());
}

#[tokio::test]
async fn a_method_that_succeeds_without_effect_is_noticed() {
    for (method, id) in [
        ("ConvertToReferencePoint", "reference-point"),
        ("RealizePlannedSystem", "restore"),
        ("ModifyResourceSettings", "restore"),
        ("AddVirtualMachine", "cluster-role"),
    ] {
        let ignored = fault(FaultKind::MethodReturns { method: method.into(), code: 0 });
        let run = run(CheckpointOnMigration::Travels, vec![ignored]).await;
        assert!(!run.with(Verdict::Holds).contains(&id), "{method}{}", run.report());
    }
}

#[tokio::test]
async fn the_guest_writes_its_boot_count_on_a_real_bios() {
    if !outrider_prerequisites::have(&["qemu-system-x86_64"]) {
        return;
    }
    let folder = tempfile::tempdir().expect("a temporary folder");
    let disk = folder.path().join("boot.raw");
    let mut bytes = boot_sector().to_vec();
    bytes.resize(4 << 20, 0);
    std::fs::write(&disk, bytes).expect("the disk is written");
    for boots in 1..=2_u8 {
        let mut qemu = tokio::process::Command::new("qemu-system-x86_64");
        qemu.args(["-nodefaults", "-display", "none", "-m", "16", "-drive"])
            .arg(format!("format=raw,if=ide,file={}", disk.display()));
        let mut qemu = qemu.kill_on_drop(true).spawn().expect("QEMU starts");
        let mut poll = tokio::time::interval(Duration::from_millis(50));
        let written = async {
            loop {
                poll.tick().await;
                let bytes = std::fs::read(&disk).expect("the disk is readable");
                if bytes[512] == boots {
                    return bytes;
                }
            }
        };
        let bytes = tokio::time::timeout(Duration::from_secs(120), written)
            .await
            .expect("the guest writes");
        qemu.kill().await.expect("QEMU ends");
        assert_eq!(bytes[(usize::from(boots) * 2048 + 8) * 512..][..512], [boots, 0].repeat(256));
    }
}
