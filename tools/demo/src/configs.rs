//! The configuration files of the demo's processes. They are like an operator's, but with short
//! leases.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_lab::site::{Member, Site, text};
use outrider_lab::{CsvConfig, Delays, LabConfig, TruthConfig};
use outrider_process::io::fs;
use outrider_proto::role::Role;
use serde::Serialize;
use toml::{Table, Value, toml};

use super::processes::Spec;
use crate::report::Failure;
use outrider_setup::fabric::FabricDir;

/// Hosts of the simulated cluster.
pub(super) const HOSTS: [&str; 3] = ["hv-1", "hv-2", "hv-3"];
/// The simulated failover cluster.
pub(super) const REALM: &str = "demo-cluster";
/// The folder that all hosts share.
pub(super) const CSV: &str = "Volume1";
/// Storage nodes, each in its own zone.
pub(super) const STORAGE: [&str; 3] = ["s1", "s2", "s3"];
/// Number of checkpoints per VM of which the lab keeps raw copies. It keeps only hashes of older
/// ones.
pub(super) const TRUTHS: usize = 2;

/// Lease times of the demo. They are short, so that steps that wait for a lease's end are fast, but
/// longer than an election.
const LEASE: [&str; 3] = ["6s", "1s", "4s"];

/// Validity of the demo's certificates.
const VALID: Duration = Duration::from_secs(30 * 24 * 3600);

/// The written configuration files, and the addresses in them.
#[derive(Debug)]
pub(super) struct Configs {
    /// Addresses of the coordinators' API.
    pub(super) coordinators: Vec<String>,
    /// Identity of the operator who runs the steps.
    pub(super) operator: PathBuf,
    pub(super) lab: Spec,
    pub(super) lab_address: SocketAddr,
    pub(super) coordinator_specs: Vec<Spec>,
    pub(super) storage_specs: Vec<Spec>,
    pub(super) node_specs: Vec<Spec>,
    /// Address of the console on the first coordinator.
    pub(super) console: SocketAddr,
    /// Address for metrics and health of each process.
    pub(super) watch: Vec<(String, SocketAddr)>,
}

/// Name of a coordinator's process.
pub(super) fn coordinator_name(id: impl std::fmt::Display) -> String {
    format!("coordinator-{id}")
}

/// Name of a storage node's process.
pub(super) fn storage_name(node: &str) -> String {
    format!("storage-{node}")
}

/// The hosts that the agents run on.
#[derive(Debug)]
pub(super) enum Hosts {
    /// Hosts of the simulated cluster.
    Lab,
    /// Hosts with real VMs, by name.
    #[cfg(unix)]
    Real(std::collections::BTreeMap<&'static str, RealHost>),
}

/// A host with real VMs.
#[cfg(unix)]
#[derive(Debug)]
pub(super) struct RealHost {
    /// Folder with the sockets of its VMs.
    pub(super) sockets: PathBuf,
    /// Folder that restores may use.
    pub(super) images: PathBuf,
    /// Maximum read rate in bytes per second, as text.
    pub(super) max_read_rate: &'static str,
}

impl Hosts {
    /// The hypervisor settings of a host's agent.
    #[cfg_attr(
        not(unix),
        expect(unused_variables, reason = "only real hosts differ from each other")
    )]
    fn settings(&self, host: &str, lab: SocketAddr) -> Table {
        match self {
            Self::Lab => table([
                ("hypervisor", text("lab")),
                ("lab", table([("address", text(lab))]).into()),
            ]),
            #[cfg(unix)]
            Self::Real(hosts) => {
                let of = hosts.get(host).map(|h| {
                    table([
                        ("sockets", text(h.sockets.display())),
                        ("images", Value::Array(vec![text(h.images.display())])),
                        ("max_read_rate", text(h.max_read_rate)),
                    ])
                });
                table([("hypervisor", text("qemu")), ("qemu", of.unwrap_or_default().into())])
            }
        }
    }
}

/// Creates the fabric and writes a configuration file for every process below `dir`.
pub(super) fn write(dir: &Path, seed: u64, hosts: &Hosts) -> Result<Configs, Failure> {
    let fabric = FabricDir::create(&dir.join("fabric"))?;
    let unused = || outrider_process::net::ports::unused([127, 0, 0, 1].into());
    let mut watch = Vec::new();
    let conf = dir.join("conf");
    std::fs::create_dir_all(&conf)?;

    let lab_address = unused()?;
    let lab = LabConfig {
        listen: lab_address,
        address_file: None,
        realm: REALM.into(),
        hosts: HOSTS.map(str::to_owned).into(),
        csvs: vec![CsvConfig { name: CSV.into(), path: dir.join("csv").join(CSV) }],
        seed,
        delays: Delays::default(),
        checkpoint_on_migration: outrider_lab::CheckpointOnMigration::Travels,
        truth: TruthConfig { dir: dir.join("truth"), keep: TRUTHS },
    };
    let lab = spec(&conf, "lab".into(), "lab", &lab)?;

    let coordinators: Vec<String> =
        (1..=3).map(|_| Ok(unused()?.to_string())).collect::<Result<_, Failure>>()?;
    let site = Site { fabric: fabric.id(), coordinators: &coordinators };
    let mut coordinator_specs = Vec::new();
    let mut console = None;
    for id in 1..=coordinators.len() {
        let name = coordinator_name(id);
        let metrics = unused()?;
        watch.push((name.clone(), metrics));
        let people = unused()?;
        console.get_or_insert(people);
        let identity = fabric.issue(Role::Coordinator, &name, VALID)?;
        let data = data(dir, &name)?;
        let member =
            Member { name: &name, identity: &identity, data: &data, observability: metrics };
        let [duration, renew, cutoff] = LEASE;
        let mut more = toml! {
            storage = { nodes = 3, pg_count = 64, replicas = 3, min_durable = 2 }
            limits = { back_off = "500ms", back_off_max = "5s", runs = 10 }
        };
        more.extend(table([
            ("console", table([("listen", text(people))])),
            (
                "lease",
                table([
                    ("duration", text(duration)),
                    ("renew", text(renew)),
                    ("cutoff", text(cutoff)),
                ]),
            ),
        ]));
        let config = site.coordinator(id, &member, &fabric.kek_file(), more);
        coordinator_specs.push(spec(&conf, name, "coordinator", &config)?);
    }

    let mut storage_specs = Vec::new();
    for node in STORAGE {
        let name = storage_name(node);
        let metrics = unused()?;
        watch.push((name.clone(), metrics));
        let identity = fabric.issue(Role::Storage, node, VALID)?;
        let data = data(dir, &name)?;
        let member =
            Member { name: node, identity: &identity, data: &data, observability: metrics };
        // Short intervals, because the demo waits until a restarted node has caught up.
        let more = toml! { limits = { catch_up_every = "2s", status_every = "1s" } };
        let config = site.storage(&member, unused()?, &format!("zone-{node}"), more);
        storage_specs.push(spec(&conf, name, "storage", &config)?);
    }

    let mut node_specs = Vec::new();
    for host in HOSTS {
        let name = format!("node-{host}");
        let metrics = unused()?;
        watch.push((name.clone(), metrics));
        let identity = fabric.issue(Role::Node, host, VALID)?;
        let data = data(dir, &name)?;
        let member =
            Member { name: host, identity: &identity, data: &data, observability: metrics };
        let config = site.node(&member, REALM, hosts.settings(host, lab_address));
        node_specs.push(spec(&conf, name, "node", &config)?);
    }
    let operator = fabric.issue(Role::Operator, "demo", VALID)?;
    let console = console.ok_or_else(|| Failure::new("the demo has no coordinators"))?;
    Ok(Configs {
        console,
        coordinators,
        operator,
        lab,
        lab_address,
        coordinator_specs,
        storage_specs,
        node_specs,
        watch,
    })
}

fn spec(
    folder: &Path,
    name: String,
    role: &'static str,
    config: &impl Serialize,
) -> Result<Spec, Failure> {
    let file = folder.join(format!("{name}.toml"));
    fs::write_atomic(&file, toml::to_string(config)?.as_bytes())?;
    Ok(Spec { name, role, config: file })
}

fn data(dir: &Path, name: &str) -> Result<PathBuf, Failure> {
    let folder = dir.join("data").join(name);
    std::fs::create_dir_all(&folder)?;
    Ok(folder)
}

fn table<const N: usize, V: Into<Value>>(entries: [(&str, V); N]) -> Table {
    entries.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect()
}
