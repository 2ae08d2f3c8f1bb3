//! The storage tier grows, shrinks and heals, with real processes. Every recovery point stays
//! exact.

use std::collections::{BTreeMap, BTreeSet};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{GateSpec, WaitFor};
use outrider_proto::ids::ChunkId;
use outrider_proto::layout::pg_of;
use outrider_tests::binary::Program;
use outrider_tests::command::{cli, done, refused};
use outrider_tests::fabric::MIB;
use outrider_tests::http::ask;
use outrider_tests::process::Process;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, corruption, eventually};
use rand::prelude::*;
use serde_json::Value;

pub(crate) const VM: &str = "ledger";

/// Waits until no data moves and `is_so` accepts the layout, and returns it.
async fn layout(fabric: &Fabric, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
    eventually(what, async || {
        let now = done(fabric, &["storage", "layout", "show"]);
        if now["moving_groups"] == 0 && is_so(&now) { Ok(now) } else { Err(now.to_string()) }
    })
    .await
}

fn node<'a>(layout: &'a Value, name: &str) -> &'a Value {
    let nodes = layout["nodes"].as_array().expect("a list");
    nodes.iter().find(|node| node["name"] == name).unwrap_or(&Value::Null)
}

/// Compares the stored data with the layout: each chunk must be on all nodes that the layout
/// assigns to it.
async fn copies_are_right(fabric: &Fabric, dead: &[&str]) {
    let now = done(fabric, &["storage", "layout", "show"]);
    let groups = now["groups"].as_array().expect("a list");
    let alive = fabric.storage.iter().enumerate().filter(|(_, p)| !dead.contains(&p.name()));
    let held: BTreeMap<String, BTreeSet<ChunkId>> = alive
        .map(|(place, p)| (p.name().to_owned(), corruption::ids(&fabric.storage_dir(place))))
        .collect();
    let all: BTreeSet<&ChunkId> = held.values().flatten().collect();
    assert!(all.len() > 20, "there is data: {}", all.len());
    for id in all {
        let pg = pg_of(id, groups.len()).expect("a group");
        let keepers = groups[usize::from(pg.0)]["nodes"].as_array().expect("a list");
        assert_eq!(keepers.len() as u64, now["copies"].as_u64().expect("a number"));
        for keeper in keepers {
            let name = keeper.as_str().expect("a name");
            assert!(held[name].contains(id), "{name} lacks {id:?} of group {pg}: {now}");
        }
    }
}

/// Kills each node in turn, and checks that restores work without it.
async fn any_node_may_go(fabric: &mut Fabric, point: &api::RecoveryPoint, dead: &[&str]) {
    for place in 0..fabric.storage.len() {
        if dead.contains(&fabric.storage[place].name()) {
            continue;
        }
        fabric.storage[place].kill();
        fabric.assert_restores_exactly(point, "beta").await;
        fabric.storage[place].restart();
        fabric.storage[place].ready().await;
        let name = fabric.storage[place].name().to_owned();
        layout(fabric, "it is back", |now| node(now, &name)["state"] == "serving").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fourth_node_gets_its_share_and_a_drained_one_leaves() {
    let plan = Plan { storage: 3, replicas: 2, min_durable: 2, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm(VM, "alpha", 48 * MIB).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;

    let new = fabric.add_storage().await;
    let listed = done(&fabric, &["storage", "list"]);
    assert_eq!(node(&listed, &new)["standing"], "new", "{listed}");
    let planned = done(&fabric, &["storage", "layout", "apply", "--dry-run"]);
    assert!(planned["moving_groups"].as_u64() > Some(0), "{planned}");
    assert_eq!(done(&fabric, &["storage", "layout", "show"])["moving_groups"], 0, "only a plan");
    let after = done(&fabric, &["storage", "layout", "apply", "--wait"]);
    // 8 groups of 2 copies on 4 nodes.
    assert_eq!(node(&after, &new)["groups"], 4, "{after}");
    copies_are_right(&fabric, &[]).await;
    fabric.assert_restores_exactly(&first, "beta").await;
    let second = fabric.assert_next_incremental_is_exact(VM, 2).await;

    // The layout changes while a backup runs.
    fabric.write(VM, 24 * MIB, 3).await;
    let spec = GateSpec { vm: VM.to_owned(), host: None, budget: 8 * MIB };
    let gate = fabric.lab.set_gate(spec).await.expect("a gate");
    let job = fabric.operator.backup(VM, BackupKind::Incremental).await;
    fabric.lab.wait(WaitFor::GateBlocked { gate }, DEADLINE).await.expect("the job reads");
    refused(&fabric, &["storage", "remove", "s1"], "outrider storage drain s1");
    done(&fabric, &["storage", "drain", "s1", "--wait"]);
    fabric.lab.release_gate(gate).await.expect("open");
    let job = fabric.operator.done(&job.job_id).await;
    let third = fabric.operator.point(VM, &job.point_id).await;

    layout(&fabric, "s1 keeps nothing", |now| node(now, "s1")["standing"] == "drained").await;
    done(&fabric, &["storage", "remove", "s1"]);
    layout(&fabric, "s1 has left", |now| node(now, "s1").is_null()).await;
    refused(&fabric, &["storage", "remove", "s1"], "was removed already");
    refused(&fabric, &["storage", "drain", "s9"], "no storage node \"s9\" is known");
    fabric.storage[0].kill();
    for point in [&first, &second] {
        fabric.assert_restores_exactly(point, "alpha").await;
    }
    any_node_may_go(&mut fabric, &third, &["s1"]).await;
    done(&fabric, &["storage", "gc", "run", "--wait"]);
    fabric.assert_restores_exactly(&first, "alpha").await;
    fabric.assert_clean(VM).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_of_a_dead_node_are_rebuilt_elsewhere_and_it_gets_its_share_again() {
    let plan = Plan { storage: 4, replicas: 2, min_durable: 2, coordinators: 3, ..Plan::default() };
    let settings = "repair_delay = \"1s\"";
    let mut fabric = Fabric::start(Plan { storage_settings: settings, ..plan }).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let before = done(&fabric, &["storage", "layout", "show"]);
    assert_eq!(node(&before, "s2")["groups"], 4, "{before}");

    fabric.storage[1].kill();
    let is_gone = |now: &Value| {
        let groups = now["groups"].as_array().expect("a list");
        node(now, "s2")["standing"] == "away"
            && groups.iter().all(|group| {
                let on = group["nodes"].as_array().expect("a list");
                on.len() == 2 && !on.contains(&Value::from("s2"))
            })
    };
    layout(&fabric, "its replicas are rebuilt elsewhere", is_gone).await;
    copies_are_right(&fabric, &["s2"]).await;
    let second = fabric.assert_next_incremental_is_exact(VM, 5).await;
    eventually(
        "the dead node is struck off, so that garbage is collected without it",
        async || {
            let now = done(&fabric, &["storage", "gc", "status"]);
            if now["state"] == "blocked" { Err(now.to_string()) } else { Ok(()) }
        },
    )
    .await;

    // The node returns with its data, and a new leader continues where the old one stopped.
    fabric.storage[1].restart();
    fabric.storage[1].ready().await;
    let leader = fabric.operator.status().await.expect("a leader").leader_id;
    fabric.coordinators[usize::try_from(leader).expect("small") - 1].kill();
    layout(&fabric, "it has its share again", |now| node(now, "s2")["groups"] == 4).await;
    fabric.assert_restores_exactly(&first, "alpha").await;
    any_node_may_go(&mut fabric, &second, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_one_storage_node_grows_to_three_replicas_by_one_command() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    refused(
        &fabric,
        &["storage", "layout", "apply", "--replicas", "3"],
        "3 copies need 3 storage nodes",
    );
    fabric.add_storage().await;
    fabric.add_storage().await;
    let now = done(&fabric, &["storage", "layout", "apply", "--replicas", "3", "--wait"]);
    assert_eq!((&now["copies"], &now["min_durable"]), (&Value::from(3), &Value::from(2)), "{now}");
    copies_are_right(&fabric, &[]).await;
    // The first node is no longer needed.
    fabric.storage[0].kill();
    fabric.assert_restores_exactly(&first, "beta").await;
    fabric.assert_next_incremental_is_exact(VM, 6).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn members_of_an_earlier_release_work_on_while_the_layout_changes() {
    let plan = Plan { storage: 3, replicas: 2, min_durable: 2, earlier: true, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.coordinators[0].replace(Program::native()).await;
    fabric.coordinators[0].ready().await;
    for node in &mut fabric.storage[..2] {
        node.replace(Program::native()).await;
        node.ready().await;
    }
    fabric.plan.earlier = false;
    let new = fabric.add_storage().await;
    eventually("the layout may change", async || {
        let outcome = cli(&fabric, &["storage", "layout", "apply"]);
        if outcome.code == Some(0) { Ok(()) } else { Err(outcome.stderr) }
    })
    .await;
    let second = fabric.assert_next_incremental_is_exact(VM, 7).await;

    fabric.write(VM, 12 * MIB, 8).await;
    let spec = GateSpec { vm: VM.to_owned(), host: None, budget: 4 * MIB };
    let gate = fabric.lab.set_gate(spec).await.expect("a gate");
    let job = fabric.operator.backup(VM, BackupKind::Incremental).await;
    fabric.lab.wait(WaitFor::GateBlocked { gate }, DEADLINE).await.expect("the job reads");
    fabric.storage[2].replace(Program::native()).await;
    fabric.storage[2].ready().await;
    layout(&fabric, "the new node has its share", |now| node(now, &new)["groups"] == 4).await;
    fabric.lab.release_gate(gate).await.expect("open");
    let job = fabric.operator.done(&job.job_id).await;
    let third = fabric.operator.point(VM, &job.point_id).await;
    for point in [&first, &second, &third] {
        fabric.assert_restores_exactly(point, "beta").await;
    }
}

/// Restarts a storage node with another line in its configuration.
pub(super) async fn restart_with(fabric: &mut Fabric, place: usize, setting: &str) {
    let node = &mut fabric.storage[place];
    let config = std::fs::read_to_string(node.log().with_extension("toml")).expect("its file");
    node.stop().await;
    node.restart_with(&format!("{setting}\n{}", config.replace("read_only = true", "")));
    node.ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_only_node_stores_nothing_and_is_ready_again_only_when_it_has_caught_up() {
    let plan = Plan { storage: 3, replicas: 3, min_durable: 2, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    restart_with(&mut fabric, 0, "read_only = true").await;
    layout(&fabric, "it says so", |now| node(now, "s1")["state"] == "read-only").await;
    let before = corruption::ids(&fabric.storage_dir(0));
    fabric.assert_next_incremental_is_exact(VM, 2).await;
    assert_eq!(corruption::ids(&fabric.storage_dir(0)), before);

    fabric.storage[1].stop().await;
    restart_with(&mut fabric, 0, "ready_after_catch_up = true").await;
    let address = fabric.storage[0].observability().await;
    let says = async |words: &str| {
        let (_, body) = ask(address, "/readyz");
        if body.starts_with(words) { Ok(()) } else { Err(body) }
    };
    eventually("it waits for s2", async || says("not ready: catching up").await).await;
    fabric.storage[1].restart();
    eventually("it is ready", async || says("ready").await).await;
    let [s1, s2, s3] = [0, 1, 2].map(|place| corruption::ids(&fabric.storage_dir(place)));
    assert!(s1.is_superset(&s2) && s1.is_superset(&s3));
}

/// Nodes are added and drained. In each round one of them fails meanwhile, in a random way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "minutes; see docs/internals/testing.md"]
async fn random_faults_while_the_layout_changes_cost_no_point_and_no_copy() {
    let seed =
        std::env::var("OUTRIDER_SOAK_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let mut random = StdRng::seed_from_u64(seed);
    let plan = Plan { storage: 3, replicas: 3, min_durable: 2, coordinators: 3, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let mut points = vec![fabric.operator.backed_up(VM, BackupKind::Full).await];
    let mut faults = ["power cut", "rot", "full", "cut off"];
    faults.shuffle(&mut random);
    for (oldest, fault) in faults.into_iter().enumerate() {
        let (old, new) = (fabric.storage[oldest].name().to_owned(), fabric.add_storage().await);
        // The lab remembers the contents of four checkpoints of each VM.
        let vm = format!("vm-{oldest}");
        fabric.vm(&vm, "alpha", 32 * MIB).await;
        fabric.write(&vm, 8 * MIB, random.random()).await;
        let job = fabric.operator.backup(&vm, BackupKind::Full).await;
        done(&fabric, &["storage", "replace", &old, &new]);
        let place = random.random_range(oldest..fabric.storage.len());
        eprintln!("{new} replaces {old}; {}: {fault}", fabric.storage[place].name());
        let folder = fabric.storage_dir(place);
        let config = std::fs::read_to_string(fabric.storage[place].log().with_extension("toml"))
            .expect("its file");
        match fault {
            "power cut" => {
                fabric.storage[place].kill();
                corruption::power_cut(&folder);
            }
            "rot" => drop(corruption::corrupt_data(&folder)),
            "full" => restart_with(&mut fabric, place, "quota = \"1 KiB\"").await,
            _ => fabric.storage[place].pause(),
        }
        let coordinator = &mut fabric.coordinators[random.random_range(0..3)];
        coordinator.kill();
        coordinator.restart();
        let job = fabric.operator.done(&job.job_id).await;
        points.push(fabric.operator.point(&vm, &job.point_id).await);
        if fault == "cut off" {
            fabric.storage[place].resume();
        } else {
            fabric.storage[place].kill();
            fabric.storage[place].restart_with(&config);
        }
        layout(&fabric, "the new node has taken over", |now| {
            let serves = |process: &Process| node(now, process.name())["state"] == "serving";
            node(now, &old)["state"] == "ready" && fabric.storage[oldest + 1..].iter().all(serves)
        })
        .await;
        done(&fabric, &["storage", "verify"]);
    }
    fabric.storage[..4].iter_mut().for_each(Process::kill);
    for point in &points {
        fabric.assert_restores_exactly(point, "beta").await;
    }
    eventually("three nodes have a good copy of everything", async || {
        let [a, b, c] =
            [4, 5, 6].map(|place| corruption::intact_records(&fabric.storage_dir(place)));
        if a == b && b == c {
            Ok(())
        } else {
            Err(format!("{}, {}, {}", a.len(), b.len(), c.len()))
        }
    })
    .await;
}
