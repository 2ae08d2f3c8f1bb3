//! The command line of one release, and a leader of the other.

use outrider_api::BackupKind;
use outrider_tests::binary::Program;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::{Outcome, run_program};
use outrider_tests::{Fabric, Plan};

use super::{VM, enable_standby, plan, whole};

fn run(fabric: &Fabric, program: &Program, line: &str) -> Outcome {
    let words = Vec::from_iter(line.split(' '));

    tokio::task::block_in_place(|| run_program(program, &words, &fabric.operator.environment()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn the_new_command_line_follows_an_upgrade_while_an_old_coordinator_leads() {
    let fabric = Fabric::start(plan()).await;
    whole(&fabric).await;
    enable_standby(&fabric).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;

    for line in [
        "status",
        "coordinator list",
        "host list",
        "vm list",
        "job list",
        "storage list",
        "point list",
        "group list",
        "standby list",
        "restore --vm archive --name copy",
        "backup run --group gold",
        "coordinator transfer-leader",
    ] {
        let outcome = run(&fabric, &Program::native(), line);
        assert_eq!(outcome.code, Some(0), "{line}: {outcome:?}");
    }

    whole(&fabric).await;
    for job in fabric.operator.jobs("").await {
        fabric.operator.ended(&job.job_id).await;
    }
    let waited = run(&fabric, &Program::native(), "restore --vm archive --name second --wait");
    let job = fabric.operator.jobs("").await.remove(0);
    assert!(waited.code == Some(4) && waited.stderr.contains(&job.job_id), "{waited:?}");
    assert!(!waited.stderr.contains("refused"), "{waited:?}");

    for line in ["storage stats", "group remove gold --delete-points --dry-run"] {
        let outcome = run(&fabric, &Program::native(), line);
        let names_releases = outcome.stderr.contains("runs an earlier release");
        assert!(names_releases && outcome.stderr.contains("OUT-C-0022"), "{line}: {outcome:?}");
    }
    assert_eq!(fabric.operator.groups().await.len(), 1, "a dry run removes nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn the_old_command_line_is_told_which_release_to_install() {
    let fabric = Fabric::start(Plan::default()).await;

    let outcome = run(&fabric, &Program::earlier(), "vm list");

    let advice = format!("runs Outrider {}", env!("CARGO_PKG_VERSION"));
    assert!(outcome.code == Some(1) && outcome.stderr.contains(&advice), "{outcome:?}");
}
