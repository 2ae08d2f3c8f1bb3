//! Coordinators that process many changes of operators.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use outrider_api as api;
use outrider_client::Operator;
use outrider_proto::ids::{PointId, VmGuid};
use outrider_proto::role::Role;
use outrider_settings::group::GroupSettings;
use tonic::Status;

use super::backups::SiteClients;
use super::campaign::{AcknowledgementLog, Subject};
use super::machine::{MACHINE_TIMEOUT, Port};
use super::site::{DISK, FileSystem, Folders, Service, Site};
use crate::fabric::free_address;
use crate::wait::DEADLINE;

/// Number of operators that make changes at the same time.
const OPERATORS: usize = 8;
/// Interval of the groups' schedules in milliseconds; so long that no backup ever runs.
const ENDLESS_INTERVAL_MS: u64 = 3000 * outrider_proto::time::DAY_MS;

/// Coordinators of one fabric.
#[derive(Debug, Clone)]
pub struct Coordinators {
    members: Vec<(FileSystem, u16)>,
    /// Number of changes in a storm.
    pub changes: usize,
    /// Number of backups in a storm.
    pub backups: usize,
    /// The VM that is backed up.
    vm: VmGuid,
}

/// Something that a coordinator has acknowledged.
#[derive(Debug, Clone)]
pub enum Fact {
    /// A group's policy.
    Group {
        /// Name of the group.
        name: String,
        /// The schedule's interval, which grows with every change.
        every_ms: u64,
    },
    /// A recovery point was committed.
    Point(PointId),
    /// There was a leader in this Raft term, so its vote was on disk.
    Term(u64),
}

impl Coordinators {
    /// Creates one coordinator on each of these file systems.
    #[must_use]
    pub fn new(on: &[FileSystem], changes: usize, backups: usize) -> Self {
        let ports = std::iter::repeat_with(|| free_address().port());
        let members = on.iter().copied().zip(ports).collect();
        Self { members, changes, backups, vm: VmGuid::random() }
    }

    fn client(&self, site: &Site) -> Operator {
        let identity = Arc::new(site.identity(Role::Operator, "op"));
        Operator::new(self.addresses(), identity, LEADER_TIMEOUT)
    }

    fn addresses(&self) -> Vec<String> {
        self.members.iter().map(|(_, port)| format!("127.0.0.1:{port}")).collect()
    }
}

/// How long one call searches for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// The leader's view of the fabric. Waits until there is a leader.
async fn led(leader: &Operator, timeout: Duration) -> Result<api::FabricStatus, Status> {
    let until = Instant::now() + timeout;
    // Every member answers this call, also one that does not lead.
    let ask = async || {
        let reply = leader.status().await?;
        match reply.stale || reply.leader_id == 0 {
            true => Err(Status::unavailable(format!("it does not lead: {:?}", reply.members))),
            false => Ok(reply),
        }
    };
    loop {
        match ask().await {
            Ok(reply) => return Ok(reply),
            Err(error) if Instant::now() > until => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

impl Subject for Coordinators {
    type Fact = Fact;

    fn services(&self) -> Vec<Service> {
        let service = |(id, (on, port)): (usize, &(FileSystem, u16))| Service {
            role: "coordinator",
            name: format!("c{id}"),
            on: *on,
            size: DISK,
            port: Port::Tcp(*port),
        };
        (1..).zip(&self.members).map(service).collect()
    }

    fn config(&self, site: &Site, service: &Service, folders: Folders<'_>) -> String {
        let mut members = String::new();
        for (id, (_, port)) in (1..).zip(&self.members) {
            let _ = write!(members, "{{ id = {id}, address = \"127.0.0.1:{port}\" }}, ");
        }
        let Folders { site: keys, data, listen } = folders;
        let (name, keys) = (&service.name, keys.display());
        format!(
            "name = \"{name}\"\nid = {id}\nfabric = \"{fabric}\"\nlisten = \"{listen}\"\nmembers = [{members}]\n\
             identity_dir = \"{keys}/identities/coordinator-{name}\"\nkek_file = \"{keys}/kek\"\ndata_dir = \"{data}\"\n\
             storage = {{ nodes = 1, pg_count = 8, replicas = 1, min_durable = 1 }}\n\
             state_backups = {{ every = \"0s\" }}\n\
             raft = {{ heartbeat = \"250ms\", election_min = \"2s\", election_max = \"4s\" }}\n\
             log = {{ filter = \"warn,outrider_coordinator=info,outrider_raft=info\" }}\n",
            id = &name[1..],
            fabric = site.ca.fabric(),
            data = data.display(),
        )
    }

    async fn storm(&self, site: &Site, log: &AcknowledgementLog<Fact>) {
        let leader = self.client(site);
        let seen = led(&leader, MACHINE_TIMEOUT).await.expect("the coordinators lead");
        log.acknowledged(Fact::Term(seen.term));
        let left = AtomicUsize::new(self.changes);
        // A unique name, because earlier storms have used other names.
        let storm = uuid::Uuid::new_v4().simple().to_string();
        let operators = (0..OPERATORS).map(|operator| {
            let (leader, left, storm) = (&leader, &left, &storm);
            async move {
                let mut number = 0;
                while left
                    .try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1))
                    .is_ok()
                {
                    // Every second change edits the group that the previous one created.
                    let edit = number % 2 == 1;
                    let name = format!("{storm}-{operator}-{}", number - number % 2);
                    let every_ms = ENDLESS_INTERVAL_MS + number * 60_000;
                    let settings = crate::operator::every(every_ms);
                    let done = if edit {
                        leader.call(api::group_calls::edit().of(&name), &settings).await
                    } else {
                        let settings = GroupSettings {
                            name: Some(name.clone()),
                            name_patterns: Some(vec!["no-such-vm-*".to_owned()]),
                            ..settings
                        };
                        leader.call(api::group_calls::create(), &settings).await
                    };
                    match done {
                        Ok(_) => log.acknowledged(Fact::Group { name, every_ms }),
                        Err(error) => println!("{name}: outcome unknown: {error}"),
                    }
                    number += 1;
                }
            }
        });
        let hands = SiteClients::new(site, &self.addresses(), self.vm);
        let committed = |point| log.acknowledged(Fact::Point(point));
        let backups = Box::pin(hands.back_up(self.backups, committed));
        tokio::join!(futures::future::join_all(operators), backups);
    }

    async fn lost(&self, site: &Site, facts: &[Fact]) -> Vec<String> {
        let leader = self.client(site);
        let seen = match led(&leader, DEADLINE).await {
            Ok(seen) => seen,
            Err(error) => return vec![format!("there is no leader any more: {error}")],
        };
        let groups = match leader.groups().await {
            Ok(groups) => groups,
            Err(error) => return vec![format!("groups cannot be listed: {error}")],
        };
        let there: BTreeMap<&str, u64> =
            groups.iter().map(|g| (g.name.as_str(), g.policy.every_ms)).collect();
        let points = match leader.points("").await {
            Ok(points) => points,
            Err(error) => return vec![format!("points cannot be listed: {error}")],
        };
        let mut lost = Vec::new();
        for fact in facts {
            match fact {
                Fact::Point(id) if points.iter().all(|p| p.point_id != id.to_string()) => {
                    lost.push(format!("recovery point {id} is gone"));
                }
                Fact::Point(_) => {}
                Fact::Group { name, every_ms } => match there.get(name.as_str()) {
                    None => lost.push(format!("group {name} is gone")),
                    Some(now) if now < every_ms => {
                        lost.push(format!("group {name} has its policy {now}, not {every_ms}"));
                    }
                    Some(_) => {}
                },
                // A single coordinator that restarts continues to lead in its own term.
                Fact::Term(term) if seen.term < *term => lost.push(format!(
                    "a vote is gone: term {term} had a leader, and now term {} has one",
                    seen.term
                )),
                Fact::Term(_) => {}
            }
        }
        let (first, all) = (lost.iter().take(5).cloned().collect::<Vec<_>>(), lost.len());
        if all > first.len() { [first, vec![format!("... {all} in all")]].concat() } else { first }
    }
}
