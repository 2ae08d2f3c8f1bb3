//! The processes and settings of a test's fabric.

use std::net::{IpAddr, Ipv4Addr};

use crate::binary::Program;

/// The processes and settings of a fabric.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Number of coordinators: 1 or 3.
    pub coordinators: usize,
    /// Number of storage nodes, which are named `s1`, `s2`, ...
    pub storage: usize,
    /// Number of replicas of each chunk.
    pub replicas: usize,
    /// Number of replicas that make a chunk durable.
    pub min_durable: usize,
    /// Hosts of the simulated cluster that have an agent.
    pub hosts: Vec<String>,
    /// Hosts of the simulated cluster without an agent.
    pub unmanned: Vec<String>,
    /// Validity of the certificates of machines that join with a token.
    pub enrolled_for: &'static str,
    /// Those of `hosts` whose agents are Windows programs ([`Program::windows`]).
    pub windows_hosts: Vec<String>,
    /// Duration, renewal interval and cutoff of leases, in milliseconds.
    pub lease_ms: [u64; 3],
    /// How long jobs retry when storage does not answer.
    pub storage_patience: &'static str,
    /// Longest time between two barriers of a job.
    pub barrier_interval: &'static str,
    /// A storage node with less free space than this accepts no new data.
    pub min_free: &'static str,
    /// How long a job waits for a merge before it reports that the host is not clean.
    pub merge_wait: &'static str,
    /// How long a job waits for its VM to return to its host.
    pub vm_wait: &'static str,
    /// Interval between full inventories, which find changes whose events were lost.
    pub inventory_interval: &'static str,
    /// Capacity of a storage node.
    pub capacity: &'static str,
    /// Additional settings of agents on simulated hosts (TOML tables).
    pub node_settings: String,
    /// Additional settings in the coordinators' `[storage]`.
    pub storage_settings: &'static str,
    /// Additional settings of storage nodes.
    pub storage_node_settings: String,
    /// Additional settings of coordinators (TOML tables).
    pub coordinator_settings: String,
    /// Address of an OTLP receiver.
    pub otlp: Option<String>,
    /// Whether coordinators, storage nodes and agents first run an earlier release
    /// ([`Program::earlier`]).
    pub earlier: bool,
    /// Address that coordinators and storage nodes listen on.
    pub address: IpAddr,
    /// Whether processes write debug logs.
    pub verbose: bool,
}

impl Default for Plan {
    /// The smallest fabric in which a VM can migrate.
    fn default() -> Self {
        Self {
            coordinators: 1,
            storage: 1,
            replicas: 1,
            min_durable: 1,
            hosts: vec!["alpha".to_owned(), "beta".to_owned()],
            unmanned: Vec::new(),
            enrolled_for: "1day",
            windows_hosts: Vec::new(),
            // A disk that stalls for seconds must not give a job a second attempt.
            lease_ms: [6000, 300, 5000],
            storage_patience: "60s",
            barrier_interval: "200ms",
            min_free: "256 MiB",
            merge_wait: "60s",
            vm_wait: "60s",
            inventory_interval: "300s",
            capacity: "2 GiB",
            node_settings: String::new(),
            storage_settings: "",
            storage_node_settings: String::new(),
            coordinator_settings: String::new(),
            otlp: None,
            earlier: false,
            address: Ipv4Addr::LOCALHOST.into(),
            verbose: std::env::var_os("OUTRIDER_TEST_DEBUG").is_some(),
        }
    }
}

impl Plan {
    /// For tests that wait for the end of many leases, and allow further attempts anyway.
    #[must_use]
    pub fn with_short_leases(self) -> Self {
        Self { lease_ms: [1500, 300, 1000], ..self }
    }

    /// The program that the fabric's members run at first.
    pub(crate) fn program(&self) -> Program {
        if self.earlier { Program::earlier() } else { Program::native() }
    }
}
