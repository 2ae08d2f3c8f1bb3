//! Hypervisor hosts.

use std::borrow::Cow;

use outrider_proto::ids::VmKey;
use outrider_proto::model::{Capabilities, HostFeature};
use outrider_proto::windows_names::{ClusterName, NodeName};
use serde::{Deserialize, Serialize};

use super::host_removal::DrainRecord;
use crate::replay;
use crate::{Outcome, Refusal, State};

/// Two readings of the same host start differ by less than this.
const START_TOLERANCE_MS: u64 = 10_000;

/// A hypervisor host whose agent has attached once, or that a cluster has listed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Host {
    pub realm: String,
    pub version: String,
    pub hypervisor: String,
    /// Absent in the stored records of 0.1.
    #[serde(default)]
    pub capabilities: Option<Capabilities>,
    /// Id of the agent process that attached last.
    pub boot_id: u64,
    /// Whether the host is up according to the cluster database. An agent that attaches also proves
    /// it.
    pub up: bool,
    /// When `up` last changed, Unix milliseconds.
    pub since_ms: u64,
    /// When an agent attached last, Unix milliseconds.
    pub attached_ms: u64,
    /// Start of the host's operating system, as last read by its agent, Unix milliseconds; 0: never
    /// reported.
    #[serde(default)]
    pub started_ms: u64,
    /// SHA-256 of the public key of the agent's certificate, hexadecimal.
    #[serde(default)]
    pub key: String,
    /// Set while the host is draining.
    #[serde(default)]
    #[serde(rename = "leaving")]
    pub draining: Option<DrainRecord>,
    /// Bytes a second for all its backups together; 0: no limit.
    #[serde(default)]
    pub backup_limit: u64,
    /// Bytes a second for all its restores together; 0: no limit.
    #[serde(default)]
    pub restore_limit: u64,
    /// Jobs that it runs at a time; 0: as configured for all hosts.
    #[serde(default)]
    pub job_limit: u32,
    /// Its name in the failover cluster, as its agent last reported it.
    #[serde(default)]
    pub cluster_node: Option<String>,
}

impl Host {
    pub fn supports(&self, feature: HostFeature) -> bool {
        self.capabilities().features.iter().any(|name| name == feature.as_str())
    }

    /// How the host's hypervisor behaves.
    #[must_use]
    pub fn capabilities(&self) -> Cow<'_, Capabilities> {
        match &self.capabilities {
            Some(reported) => Cow::Borrowed(reported),
            None => Cow::Owned(replay::capabilities_of(&self.hypervisor)),
        }
    }
}

/// What an agent reports about itself when it attaches.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HostAttachment {
    pub host: String,
    pub realm: String,
    pub version: String,
    pub hypervisor: String,
    /// Absent in the stored records of 0.1.
    #[serde(default)]
    pub capabilities: Option<Capabilities>,
    pub boot_id: u64,
    /// Start of the host's operating system, Unix milliseconds; 0: not known.
    #[serde(default)]
    pub started_ms: u64,
    /// SHA-256 of the public key of its certificate, hexadecimal.
    #[serde(default)]
    pub key: String,
}

impl State {
    /// Records an agent that attached. A host that was restarted may have crashed and returned
    /// before it was reported down, and no log proves otherwise. So the change tracking of its VMs
    /// is in doubt.
    pub(crate) fn host_attached(&mut self, a: HostAttachment, now: u64) -> Outcome {
        let before = self.hosts.get(&a.host);
        let since_ms = before.filter(|h| h.up).map_or(now, |h| h.since_ms);
        let cluster_node =
            before.filter(|h| h.realm == a.realm).and_then(|h| h.cluster_node.clone());
        let known_ms = before.map_or(0, |h| h.started_ms);
        let (backup_limit, restore_limit, job_limit) =
            before.map_or((0, 0, 0), |h| (h.backup_limit, h.restore_limit, h.job_limit));
        if restarted(known_ms, a.started_ms) {
            self.host_lost_tracking(&a.host, now);
        }
        let started_ms = if a.started_ms == 0 { known_ms } else { a.started_ms };
        let leaving = self.hosts.get(&a.host).and_then(|h| h.draining.clone());
        self.hosts.insert(
            a.host,
            Host {
                realm: a.realm,
                version: a.version,
                hypervisor: a.hypervisor,
                capabilities: a.capabilities,
                boot_id: a.boot_id,
                up: true,
                since_ms,
                attached_ms: now,
                started_ms,
                key: a.key,
                backup_limit,
                restore_limit,
                job_limit,
                cluster_node,
                draining: leaving,
            },
        );
        Outcome::Done
    }

    /// Takes the node from any other host of the realm: a machine may rejoin under another name.
    pub(crate) fn host_is_node(&mut self, host: &str, node: &str) -> Outcome {
        let realm = self.hosts.get(host).map(|it| it.realm.clone());
        let members = self.hosts.iter().filter(|(_, it)| Some(&it.realm) == realm.as_ref());
        for name in Vec::from_iter(members.map(|(name, _)| name.clone())) {
            match self.hosts.get_mut(&name) {
                Some(own) if name == host => own.cluster_node = Some(node.to_owned()),
                Some(other) => drop(other.cluster_node.take_if(|it| NodeName::from(node).is(it))),
                None => {}
            }
        }
        Outcome::Done
    }

    /// The spelling that the fabric has for the realm of a Hyper-V host.
    #[must_use]
    pub fn known_realm<'a>(&'a self, realm: &'a str) -> &'a str {
        let cluster = ClusterName::from(realm);
        let hosts = self.hosts.values().filter(|it| it.hypervisor == "hyperv");
        let alike = hosts.map(|it| it.realm.as_str()).filter(|it| cluster.is(it));
        let known = alike.min_by_key(|it| *it != realm);
        known.unwrap_or(realm)
    }

    pub(crate) fn limit_host(
        &mut self,
        name: String,
        backups: Option<u64>,
        restores: Option<u64>,
        jobs: Option<u32>,
    ) -> Outcome {
        let Some(host) = self.hosts.get_mut(&name) else {
            return Refusal::UnknownHost(name).into();
        };
        host.backup_limit = backups.unwrap_or(host.backup_limit);
        host.restore_limit = restores.unwrap_or(host.restore_limit);
        host.job_limit = jobs.unwrap_or(host.job_limit);
        Outcome::Done
    }

    pub(crate) fn host_up(&mut self, host: &str, now: u64) -> Outcome {
        if let Some(h) = self.hosts.get_mut(host).filter(|h| !h.up) {
            h.up = true;
            h.since_ms = now;
        }
        Outcome::Done
    }

    /// The change tracking of VMs on a crashed host was not flushed, so the next incremental backup
    /// reads the coarse map.
    pub(crate) fn host_down(&mut self, host: &str, now: u64) -> Outcome {
        match self.hosts.get_mut(host) {
            Some(h) if h.up => {
                h.up = false;
                h.since_ms = now;
            }
            _ => return Outcome::Done,
        }
        self.host_lost_tracking(host, now);
        for (job, epoch) in self.jobs.leased_to(host) {
            self.lease_lost(job, epoch, "the host is down", 0, now);
        }
        Outcome::Done
    }

    pub(crate) fn host_lost_tracking(&mut self, host: &str, now: u64) {
        for vm in self.vms_on(host) {
            self.tracking_unproven(&vm, now);
        }
    }

    pub(crate) fn vms_on(&self, host: &str) -> Vec<VmKey> {
        let there = self.vms.iter().filter(|(_, vm)| vm.host.as_deref() == Some(host));
        there.map(|(key, _)| key.clone()).collect()
    }
}

/// Whether two readings of a host's start time belong to two different starts. An unknown time does
/// not count as a restart. The reading is the wall clock minus the uptime, so it shifts when the
/// clock is set. A restart that is detected wrongly costs only a check.
fn restarted(before_ms: u64, now_ms: u64) -> bool {
    before_ms != 0 && now_ms != 0 && before_ms.abs_diff(now_ms) > START_TOLERANCE_MS
}
