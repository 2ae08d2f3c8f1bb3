//! Configuration files for a small fabric with short intervals.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use outrider_harness::config::{FabricConfig, MemberConfig, text};
use outrider_proto::role::Role;
use toml::{Table, toml};

use crate::Plan;
use crate::fabric::identity_dir;

/// Any free loopback port.
const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Settings for the log and for traces.
fn watched(plan: &Plan) -> Table {
    let level = if plan.verbose { "debug" } else { "info" };
    let parts = [
        "outrider",
        "outrider_coordinator",
        "outrider_raft",
        "outrider_console",
        "outrider_storage",
        "outrider_storage_client",
    ];
    let parts = parts.iter().chain(&["outrider_node", "outrider_process"]);
    let filter = parts.fold("warn".to_owned(), |all, part| format!("{all},{part}={level}"));
    let log = Table::from_iter([("filter".to_owned(), text(filter))]);
    let mut out = Table::from_iter([("log".to_owned(), log.into())]);
    if let Some(endpoint) = &plan.otlp {
        let telemetry = Table::from_iter([("otlp_endpoint".to_owned(), text(endpoint))]);
        out.insert("telemetry".to_owned(), telemetry.into());
    }
    out
}

fn list(values: &[String]) -> String {
    values.iter().map(|value| text(value).to_string()).collect::<Vec<_>>().join(", ")
}

/// Merges settings with those of a TOML text, which take precedence.
fn with(mut settings: Table, text: &str) -> Table {
    settings.extend(text.parse::<Table>().expect("a plan's settings are TOML"));
    settings
}

/// Where a host keeps its real VMs.
#[derive(Debug, Clone, Copy)]
pub struct QemuHost<'a> {
    /// Folder with the VMs' QMP sockets.
    pub sockets: &'a Path,
    /// Folder that restores may use.
    pub images: &'a Path,
    /// Additional settings of `[qemu]`, as TOML.
    pub more: &'a str,
}

/// Properties of the fabric that all configuration files share.
#[derive(Debug, Clone)]
pub struct ConfigWriter<'a> {
    /// The plan.
    pub plan: &'a Plan,
    /// The fabric's id.
    pub fabric: &'a str,
    /// The fabric's folder.
    pub dir: &'a Path,
    /// Addresses of the coordinators, in the order of their ids (from 1).
    pub coordinators: &'a [String],
    /// The hosts' realm.
    pub realm: &'a str,
}

impl ConfigWriter<'_> {
    fn shared(&self) -> FabricConfig {
        FabricConfig::new(self.fabric, self.coordinators)
    }

    fn folders(&self, role: Role, name: &str) -> (PathBuf, PathBuf) {
        (identity_dir(self.dir, role, name), self.dir.join(format!("{role}-{name}")))
    }

    /// `coordinator.toml` of the coordinator at this position in the list.
    #[must_use]
    pub fn coordinator(&self, place: usize) -> String {
        let (id, plan) = (place as u64 + 1, self.plan);
        let name = format!("c{id}");
        let (identity, data) = self.folders(Role::Coordinator, &name);
        let member =
            MemberConfig { name: &name, identity: &identity, data: &data, observability: ANY_PORT };
        let [duration, renew, cutoff] = plan.lease_ms.map(|ms| format!("{ms}ms"));
        let (nodes, replicas, min_durable) = (plan.storage, plan.replicas, plan.min_durable);
        let mut more = watched(plan);
        more.extend(toml! {
            raft = { heartbeat = "100ms", election_min = "500ms", election_max = "1000ms" }
            limits = { back_off = "100ms", back_off_max = "1s" }
            console = { listen = "127.0.0.1:0" }
        });
        let wishes = plan.storage_settings;
        let comma = if wishes.is_empty() { "" } else { ", " };
        let of_plan = format!(
            "lease = {{ duration = \"{duration}\", renew = \"{renew}\", cutoff = \"{cutoff}\" }}\n\
             storage = {{ nodes = {nodes}, pg_count = 8, replicas = {replicas}, min_durable = {min_durable}{comma}{wishes} }}\n\
             enrolment = {{ valid = \"{}\" }}",
            plan.enrolled_for
        );
        let more = with(with(more, &of_plan), &plan.coordinator_settings);
        self.shared().coordinator(id, &member, &self.dir.join("kek"), more).to_string()
    }

    /// `storage.toml`.
    #[must_use]
    pub fn storage(&self, name: &str) -> String {
        let plan = self.plan;
        let (identity, data) = self.folders(Role::Storage, name);
        let member =
            MemberConfig { name, identity: &identity, data: &data, observability: ANY_PORT };
        let of_plan = format!(
            "capacity = \"{}\"\nsegment_size = \"16 MiB\"\nlimits = {{ min_free = \"{}\" }}\n{}",
            plan.capacity, plan.min_free, plan.storage_node_settings
        );
        let more = with(watched(plan), &of_plan);
        self.shared().storage(&member, SocketAddr::new(plan.address, 0), name, more).to_string()
    }

    fn agent(&self, host: &str, more: Table) -> String {
        let plan = self.plan;
        let (identity, data) = self.folders(Role::Node, host);
        let member =
            MemberConfig { name: host, identity: &identity, data: &data, observability: ANY_PORT };
        let times = format!(
            "limits = {{ read_size = \"1 MiB\", in_flight = \"16 MiB\" }}\n\
             jobs = {{ barrier_interval = \"{}\", busy_first = \"20ms\", busy_ceiling = \"200ms\", merge_wait = \"{}\", \
             storage_timeout = \"{}\", vm_wait = \"{}\", inventory_interval = \"{}\" }}",
            plan.barrier_interval,
            plan.merge_wait,
            plan.storage_patience,
            plan.vm_wait,
            plan.inventory_interval
        );
        let mut all = with(watched(plan), &times);
        all.extend(more);
        self.shared().node(&member, self.realm, with(all, &plan.node_settings)).to_string()
    }

    /// `node.toml` of the agent on a host of the lab.
    #[must_use]
    pub fn node(&self, host: &str, lab: SocketAddr) -> String {
        let lab = Table::from_iter([("address".to_owned(), text(lab))]);
        let hypervisor = [("hypervisor".to_owned(), text("lab")), ("lab".to_owned(), lab.into())];
        self.agent(host, Table::from_iter(hypervisor))
    }

    /// `node.toml` of the agent on a host with real VMs.
    #[must_use]
    pub fn node_with_qemu(&self, host: &str, real: &QemuHost<'_>) -> String {
        let qemu = format!(
            "qemu = {{ sockets = {}, images = [{}], {} }}",
            text(real.sockets.display()),
            text(real.images.display()),
            real.more
        );
        self.agent(host, with(toml! { hypervisor = "qemu" }, &qemu))
    }

    /// `lab.toml`.
    #[must_use]
    pub fn lab(&self) -> String {
        let csv = |name: &str| {
            format!("{{ name = {}, path = {} }}", text(name), text(self.dir.join(name).display()))
        };
        format!(
            "realm = {realm}\nhosts = [{hosts}]\ncsvs = [{csv1}, {csv2}]\nseed = 1\n\
             delays = {{ job_ms = 2, migration_ms = 5, merge_ms = 2 }}\n\
             truth = {{ dir = {truth}, keep = 4 }}\n",
            realm = text(self.realm),
            hosts = list(&[&self.plan.hosts[..], &self.plan.unmanned[..]].concat()),
            csv1 = csv("Volume1"),
            csv2 = csv("Volume2"),
            truth = text(self.dir.join("truth").display()),
        )
    }
}

/// The simulated failover cluster's name.
pub const REALM: &str = "cluster";
