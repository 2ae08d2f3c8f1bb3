//! The configuration of the demo's processes. It is like an operator's, but with short leases.

use std::collections::BTreeMap;
use std::path::Path;

use outrider_harness::config::{table, text};
use outrider_harness::fabric::{CSV, FabricFiles, FabricPlan};
use outrider_terminal::CommandError;
use toml::{Table, Value, toml};

/// Hosts of the simulated cluster.
pub(super) const HOSTS: [&str; 3] = ["hv-1", "hv-2", "hv-3"];
/// The simulated failover cluster.
pub(super) const REALM: &str = "demo-cluster";
/// Storage nodes, each in its own zone.
pub(super) const STORAGE: [&str; 3] = ["s1", "s2", "s3"];
/// Number of checkpoints per VM of which the lab keeps raw copies. It keeps only hashes of older
/// ones.
pub(super) const KEPT_CHECKPOINTS: u8 = 2;

/// Creates the fabric and writes a configuration file for every process below `dir`. Hosts without
/// settings in `hypervisors` belong to the simulated cluster.
pub(super) fn write(
    dir: &Path,
    seed: u64,
    is_live: bool,
    mut hypervisors: BTreeMap<&str, Table>,
) -> Result<FabricFiles, CommandError> {
    let truth = table([
        ("dir", text(dir.join("truth").display())),
        ("keep", KEPT_CHECKPOINTS.into()),
        ("disabled", is_live.into()),
    ]);
    let mut plan = FabricPlan {
        has_spare: false,
        realm: REALM,
        operator: "demo",
        replicas: STORAGE.len() as u64,
        hosts: HOSTS.map(|host| (host.to_owned(), hypervisors.remove(host))).into(),
        volume: dir.join("csv").join(CSV),
        lab: table([("seed", Value::try_from(seed)?), ("truth", truth.into())]),
        coordinator: toml! {
            storage = { nodes = 3, pg_count = 64, replicas = 3, min_durable = 2 }
            limits = { back_off = "500ms", back_off_max = "5s", runs = 10 }
            // Short, so that steps that wait for a lease's end are fast, but longer than an election.
            lease = { duration = "6s", renew = "1s", cutoff = "4s" }
        },
        // Short intervals, because the demo waits until a restarted node has caught up.
        storage: toml! { limits = { catch_up_every = "2s", status_every = "1s" } },
    };
    if is_live {
        // It kills no member, and a busy machine would lose short leases and its leader.
        plan.coordinator.remove("lease");
        return plan.write_with_coordinators(dir, 1);
    }
    plan.write(dir)
}
