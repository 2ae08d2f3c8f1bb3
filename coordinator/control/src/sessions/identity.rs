//! Detects identity conflicts: two processes with one certificate. The attached one stays, the other
//! one is refused, and an alarm names both. The clone of a guest stays refused when the original
//! leaves: its volumes would continue the history of the original.

use std::time::Duration;

use outrider_proto::layout::StorageNode;
use outrider_proto::source::is_guest;
use outrider_state::State;

use super::SessionController;
use crate::alarm::{Alarm, AlarmCode};
use crate::context::Context;
use crate::time::Now;

/// After a change of leader, processes that the state does not list wait this long, so that listed
/// ones attach first.
const UNLISTED_PROCESS_DELAY: Duration = Duration::from_secs(2);
/// A refused process retries within this time.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// A storage node that sends nothing for longer may be replaced. They report every few seconds.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(15);
/// A process that has run beside the attached one for this long is not its successor.
const CLONE_OVERLAP: Duration = Duration::from_secs(5);
const CLONE_MEMORY: Duration = Duration::from_secs(3600);
const MAX_CLONES: usize = 64;

/// A process that asks for a session.
#[derive(Debug, Clone, Copy)]
pub enum Claimant<'a> {
    Agent { host: &'a str, boot_id: u64, address: &'a str },
    Storage(&'a StorageNode),
}

#[derive(Debug)]
pub(super) struct RefusedProcess {
    address: String,
    first: Duration,
    last: Duration,
    /// For the clone of a guest: the address of the process beside which it has run.
    original: Option<String>,
}

impl Claimant<'_> {
    /// How long the process waits before [`SessionController::check_identity`], under a leader whose
    /// term began `term_age` ago.
    pub fn delay(self, state: &State, term_age: Duration) -> Duration {
        let is_listed = match self {
            Self::Agent { host, boot_id, .. } => {
                state.hosts.get(host).is_none_or(|known| known.boot_id == boot_id)
            }
            Self::Storage(node) => {
                let known = state.storage.nodes.get(&node.name);
                known.is_none_or(|known| known.incarnation == node.incarnation)
            }
        };
        if is_listed { Duration::ZERO } else { UNLISTED_PROCESS_DELAY.saturating_sub(term_age) }
    }
}

impl SessionController {
    /// Refuses a process whose identity another live process holds, and returns that one's address.
    /// `is_open`: whether the identity has a connection.
    pub fn check_identity(
        &mut self,
        claimant: Claimant<'_>,
        is_open: bool,
        cx: &Context<'_>,
    ) -> Option<String> {
        let holder = if is_open { self.live_holder(claimant, cx) } else { None };
        let Claimant::Agent { host, boot_id, address } = claimant else { return holder };
        if !is_guest(host) {
            return holder;
        }
        let (refused, now) =
            (self.refused_guests.entry(host.into()).or_default(), cx.now.monotonic);
        refused.retain(|_, it| cx.now.since(it.last) <= CLONE_MEMORY);
        if holder.is_some() && refused.len() < MAX_CLONES {
            let address = address.to_owned();
            let new = RefusedProcess { address, first: now, last: now, original: None };
            refused.entry(boot_id).or_insert(new);
        }
        let Some(process) = refused.get_mut(&boot_id) else { return holder };
        process.last = now;
        if let Some(other) = self.agents.get(host).filter(|it| it.hello.boot_id != boot_id)
            && other.last_seen >= process.first + CLONE_OVERLAP
        {
            process.original = Some(other.hello.address.clone());
        }
        let holder = holder.or_else(|| process.original.clone());
        if holder.is_none() {
            refused.remove(&boot_id);
        }
        holder
    }

    fn live_holder(&mut self, claimant: Claimant<'_>, cx: &Context<'_>) -> Option<String> {
        let (object, address, timeout) = match claimant {
            Claimant::Agent { host, boot_id, address } => {
                self.agents.get(host).filter(|agent| agent.hello.boot_id != boot_id)?;
                (format!("host/{host}"), address.to_owned(), cx.settings.lease.duration)
            }
            Claimant::Storage(node) => {
                // A live storage node reports as soon as it is attached.
                let other = self.storage.get(&node.name)?;
                other.status.as_ref().filter(|_| other.incarnation != node.incarnation)?;
                (format!("storage/{}", node.name), node.addresses.join(", "), STORAGE_TIMEOUT)
            }
        };
        let (holder, _) =
            self.holder(&object).filter(|(_, seen)| cx.now.since(*seen) <= timeout)?;
        let (holder, now) = (holder.to_owned(), cx.now.monotonic);
        let same = self.refused.get(&object).filter(|earlier| {
            earlier.address == address && cx.now.since(earlier.last) <= MAX_RETRY_INTERVAL
        });
        let first = same.map_or(now, |earlier| earlier.first);
        self.refused.insert(object, RefusedProcess { address, first, last: now, original: None });
        Some(holder)
    }

    /// A process that was just restarted may be refused because of its own old connection, so the
    /// alarm waits until the holder has sent another message.
    pub(crate) fn identity_alarms(&self, now: Now) -> Vec<Alarm> {
        let retrying = self.refused.iter().filter(|(_, r)| now.since(r.last) <= MAX_RETRY_INTERVAL);
        let conflicts = retrying.filter_map(|(object, refused)| {
            let (holder, _) = self.holder(object).filter(|(_, seen)| *seen > refused.first)?;
            Some(Alarm::new(
                AlarmCode::IdentityShared,
                object,
                format!(
                    "two processes run as {object}: the one at {holder} serves, the one at {} is refused",
                    refused.address
                ),
                "stop one of them; if both are wanted, give one an identity and a data folder of its own",
            ))
        });
        let mut alarms: Vec<Alarm> = conflicts.collect();
        for (host, refused) in &self.refused_guests {
            let mut retrying =
                refused.values().filter(|it| now.since(it.last) <= MAX_RETRY_INTERVAL);
            let clone = retrying.find_map(|it| Some((&it.address, it.original.as_ref()?)));
            let Some((clone, original)) = clone else { continue };
            let object = format!("host/{host}");
            alarms.retain(|alarm| alarm.object != object);
            alarms.push(Alarm::new(
                AlarmCode::IdentityShared,
                &object,
                format!(
                    "two machines have run as {object}: the one at {clone} came later, and is \
                     refused also while the one at {original} is off"
                ),
                "run `outrider node uninstall` on the clone; if the refused machine is the one to \
                 back up, stop the other one, and then restart the refused agent",
            ));
        }
        alarms
    }

    /// The address of the attached process of an alarm object, and when it was last seen.
    fn holder(&self, object: &str) -> Option<(&str, Duration)> {
        match object.split_once('/')? {
            ("host", name) => self.agents.get(name).map(|a| (&*a.hello.address, a.last_seen)),
            (_, name) => self.storage.get(name).map(|node| (&*node.address, node.last_seen)),
        }
    }
}
