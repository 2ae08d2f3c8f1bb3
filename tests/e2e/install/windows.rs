//! The agent as a Windows program (under Wine, or on Windows itself), with coordinators, storage
//! nodes and the simulated cluster on this machine. `.ci/windows` builds the program and sets its
//! path. It runs these tests.

use outrider_api::BackupKind;
use outrider_lab::DiskSource;
use outrider_proto::role::Role;
use outrider_proto::time::DAY;
use outrider_tests::binary::Program;
use outrider_tests::fabric::{MIB, identity_dir};
use outrider_tests::process::Process;
use outrider_tests::{Fabric, Plan, eventually, http};

/// Long leases, because Wine starts slowly and makes many calls slower.
fn plan() -> Plan {
    Plan { lease_ms: [8000, 1000, 5000], ..Plan::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn a_windows_agent_backs_up_and_restores_a_vm_and_hands_over_to_a_linux_one() {
    let fabric = Fabric::start(Plan { windows_hosts: vec!["alpha".into()], ..plan() }).await;
    let vm = "장부 books";
    let disks = vec![
        DiskSource::Empty { size: 24 * MIB, block_size: 1 << 20 },
        DiskSource::Empty { size: 10 * MIB + 3 * 512, block_size: 32 << 20 },
    ];
    fabric.vm_with(vm, "alpha", disks).await;

    // The VM is backed up and restored by a Windows agent; then a Linux agent restores what the
    // Windows agent backed up.
    let full = fabric.operator.backed_up(vm, BackupKind::Full).await;
    assert_eq!(full.kind, "full");
    fabric.assert_restores_exactly(&full, "alpha").await;
    fabric.assert_restores_exactly(&full, "beta").await;
    fabric.assert_clean(vm).await;

    // The Windows agent must find the base that it has bound.
    fabric.assert_next_incremental_is_exact(vm, 21).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn a_windows_agent_restores_files_into_a_vm_and_onto_its_host() {
    if crate::backup::page_files::have_tools() {
        crate::restore::files_by_hosts::both_ways(Plan {
            windows_hosts: vec!["alpha".into()],
            ..plan()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn a_windows_agent_serves_the_disks_of_a_vm_that_runs_at_once() {
    let plan = Plan { windows_hosts: vec!["alpha".into()], ..plan() };
    crate::restore::instant_recovery::a_copy_runs_at_once(plan, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn the_windows_program_qualifies_a_host_with_its_own_fabric() {
    let program = Program::windows().expect("OUTRIDER_WINDOWS_EXE names it");
    crate::hyperv::qualification::passes_beside_a_fabric(&program).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn on_a_windows_without_hyperv_the_agent_joins_and_reports_what_is_missing() {
    let program = Program::windows().expect("OUTRIDER_WINDOWS_EXE names it");
    let fabric = Fabric::start(Plan { hosts: vec!["alpha".into()], ..plan() }).await;
    let dir = fabric.dir().to_owned();
    let identity = identity_dir(&dir, Role::Node, "omega");
    fabric.ca.issue(Role::Node, "omega", DAY).expect("issued").save(&identity).expect("saved");
    let config = format!(
        "name = \"omega\"\nfabric = {:?}\nrealm = \"omega\"\nidentity_dir = {:?}\ncoordinators = {:?}\n\
         scratch_dir = {:?}\nhypervisor = \"hyperv\"\nobservability = \"127.0.0.1:0\"\n",
        fabric.ca.fabric(),
        identity,
        fabric.addresses,
        dir.join("node-omega"),
    );
    let mut agent = Process::start_with(program, "node", "omega", &dir, &config);
    agent.ready().await;
    fabric.operator.host_is("omega", "up").await;
    // The agent does not exit, because the role may be installed later. It reports the problem
    // through its health endpoint.
    let address = agent.observability().await;
    eventually("it says what is missing", async || {
        let (status, body) = tokio::task::block_in_place(|| http::ask(address, "/readyz"));
        if status == 503 && body.contains("install the Hyper-V role") {
            Ok(())
        } else {
            Err(format!("{status}: {body}"))
        }
    })
    .await;
    assert!(agent.logged().contains("install the Hyper-V role"), "{}", agent.logged());
    assert!(agent.exited().is_none(), "{}", agent.logged());
}
