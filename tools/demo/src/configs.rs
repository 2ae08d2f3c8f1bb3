//! The configuration files of the demo's processes. They are like an operator's, but with short
//! leases.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_harness::config::{FabricConfig, MemberConfig, table, text};
use outrider_lab::{CsvConfig, Delays, LabConfig, TruthConfig};
use outrider_process::io::fs;
use outrider_proto::role::Role;
use serde::Serialize;
use toml::{Table, toml};

use super::processes::{LAB, MemberProcess};
use outrider_setup::fabric::FabricDir;
use outrider_terminal::CommandError;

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
pub(super) const KEPT_CHECKPOINTS: usize = 2;

/// Lease times of the demo. They are short, so that steps that wait for a lease's end are fast, but
/// longer than an election.
const LEASE: [&str; 3] = ["6s", "1s", "4s"];

/// Validity of the demo's certificates.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// The written configuration files, and the addresses in them.
#[derive(Debug)]
pub(super) struct Configs {
    /// Addresses of the coordinators' API.
    pub(super) coordinators: Vec<String>,
    /// Identity of the operator who runs the steps.
    pub(super) operator: PathBuf,
    pub(super) lab: MemberProcess,
    pub(super) lab_address: SocketAddr,
    pub(super) coordinator_specs: Vec<MemberProcess>,
    pub(super) storage_specs: Vec<MemberProcess>,
    pub(super) node_specs: Vec<MemberProcess>,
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
    Qemu(std::collections::BTreeMap<&'static str, QemuHost>),
}

/// A host with real VMs.
#[cfg(unix)]
#[derive(Debug)]
pub(super) struct QemuHost {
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
            Self::Qemu(hosts) => {
                let of = hosts.get(host).map(|h| {
                    table([
                        ("sockets", text(h.sockets.display())),
                        ("images", toml::Value::Array(vec![text(h.images.display())])),
                        ("max_read_rate", text(h.max_read_rate)),
                    ])
                });
                table([("hypervisor", text("qemu")), ("qemu", of.unwrap_or_default().into())])
            }
        }
    }
}

/// Creates the fabric and writes a configuration file for every process below `dir`.
pub(super) fn write(dir: &Path, seed: u64, hosts: &Hosts) -> Result<Configs, CommandError> {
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
        truth: TruthConfig { dir: dir.join("truth"), keep: KEPT_CHECKPOINTS },
    };
    let lab = spec(&conf, LAB.into(), "lab", &lab)?;

    let coordinators: Vec<String> =
        (1..=3).map(|_| Ok(unused()?.to_string())).collect::<Result<_, CommandError>>()?;
    let shared = FabricConfig::new(fabric.id(), &coordinators);
    let mut coordinator_specs = Vec::new();
    let mut console = None;
    for &id in shared.coordinators.keys() {
        let name = coordinator_name(id);
        let metrics = unused()?;
        watch.push((name.clone(), metrics));
        let console_address = unused()?;
        console.get_or_insert(console_address);
        let identity = fabric.issue(Role::Coordinator, &name, CERTIFICATE_LIFETIME)?;
        let data = data(dir, &name)?;
        let member =
            MemberConfig { name: &name, identity: &identity, data: &data, observability: metrics };
        let [duration, renew, cutoff] = LEASE;
        let mut more = toml! {
            storage = { nodes = 3, pg_count = 64, replicas = 3, min_durable = 2 }
            limits = { back_off = "500ms", back_off_max = "5s", runs = 10 }
        };
        more.extend(table([
            ("console", table([("listen", text(console_address))])),
            (
                "lease",
                table([
                    ("duration", text(duration)),
                    ("renew", text(renew)),
                    ("cutoff", text(cutoff)),
                ]),
            ),
        ]));
        let config = shared.coordinator(id, &member, &fabric.kek_file(), more);
        coordinator_specs.push(spec(&conf, name, "coordinator", &config)?);
    }

    let mut storage_specs = Vec::new();
    for node in STORAGE {
        let name = storage_name(node);
        let metrics = unused()?;
        watch.push((name.clone(), metrics));
        let identity = fabric.issue(Role::Storage, node, CERTIFICATE_LIFETIME)?;
        let data = data(dir, &name)?;
        let member =
            MemberConfig { name: node, identity: &identity, data: &data, observability: metrics };
        // Short intervals, because the demo waits until a restarted node has caught up.
        let more = toml! { limits = { catch_up_every = "2s", status_every = "1s" } };
        let config = shared.storage(&member, unused()?, &format!("zone-{node}"), more);
        storage_specs.push(spec(&conf, name, "storage", &config)?);
    }

    let mut node_specs = Vec::new();
    for host in HOSTS {
        let name = format!("node-{host}");
        let metrics = unused()?;
        watch.push((name.clone(), metrics));
        let identity = fabric.issue(Role::Node, host, CERTIFICATE_LIFETIME)?;
        let data = data(dir, &name)?;
        let member =
            MemberConfig { name: host, identity: &identity, data: &data, observability: metrics };
        let config = shared.node(&member, REALM, hosts.settings(host, lab_address));
        node_specs.push(spec(&conf, name, "node", &config)?);
    }
    let operator = fabric.issue(Role::Operator, "demo", CERTIFICATE_LIFETIME)?;
    let console = console.ok_or_else(|| CommandError::new("the demo has no coordinators"))?;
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
) -> Result<MemberProcess, CommandError> {
    let file = folder.join(format!("{name}.toml"));
    fs::write_atomic(&file, toml::to_string(config)?.as_bytes())?;
    Ok(MemberProcess { name, role, config: file })
}

fn data(dir: &Path, name: &str) -> Result<PathBuf, CommandError> {
    let folder = dir.join("data").join(name);
    std::fs::create_dir_all(&folder)?;
    Ok(folder)
}
