//! One process's view of the simulated log.

use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use outrider_process::runtime::clock::Clock;
use outrider_raft::peers::MemberFacts;
use outrider_raft::space::DiskReserve;
use outrider_raft::{Consensus, MemberMetrics, MembershipError, PeerView, ProposeError, Replica};
use outrider_state::levels::FLOOR;
use outrider_state::{Change, Command, Outcome};
use parking_lot::MutexGuard;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::transport::{Channel, Error};

use super::{Log, Members, Process, membership, name};

/// How long a leader waits for a quorum that does not answer.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time that the disks of a quorum take, milliseconds.
const MAX_WRITE_MS: u64 = 6;

pub(in crate::world) struct LogMember {
    log: Arc<Log>,
    id: u64,
    clock: Arc<dyn Clock>,
    replica: Replica,
    metrics: Arc<watch::Sender<MemberMetrics>>,
}

impl LogMember {
    pub(in crate::world) fn start(log: Arc<Log>, id: u64, clock: Arc<dyn Clock>) -> Self {
        let replica = Replica::new(Arc::unwrap_or_clone(log.database(id).applied));
        let metrics = Arc::new(watch::Sender::new(MemberMetrics::new_initial(id)));
        let process =
            Process { replica: replica.clone(), metrics: Arc::clone(&metrics), leader: None };
        log.members.lock().slot(id).process = Some(process);
        Self { log, id, clock, replica, metrics }
    }

    /// Returns the members while a quorum confirms that this process leads.
    async fn lead(&self) -> Result<MutexGuard<'_, Members>, ProposeError> {
        let pause = self.log.network.pause_left(&name(self.id));
        if !pause.is_zero() {
            sleep(pause).await;
        }
        {
            let mut members = self.log.members.lock();
            let process = members.slots[&self.id].process.as_ref();
            let runs = process.is_some_and(|process| Arc::ptr_eq(&process.metrics, &self.metrics));
            if runs && self.log.has_quorum(&mut members, self.id) {
                return Ok(members);
            }
        }
        if self.leads().is_none() {
            return Err(ProposeError::NotLeader { leader: self.leader_address() });
        }
        sleep(QUORUM_TIMEOUT).await;
        Err(ProposeError::NoMajority)
    }
}

#[tonic::async_trait]
impl Consensus for LogMember {
    fn replica(&self) -> &Replica {
        &self.replica
    }

    fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    fn metrics(&self) -> watch::Receiver<MemberMetrics> {
        self.metrics.subscribe()
    }

    fn leads(&self) -> Option<u64> {
        let metrics = self.metrics.borrow();
        (metrics.current_leader == Some(self.id)).then_some(metrics.current_term)
    }

    fn leader_address(&self) -> Option<String> {
        self.metrics.borrow().current_leader.map(name)
    }

    async fn propose(&self, change: Change) -> Result<Outcome, ProposeError> {
        let term = self.leads();
        sleep(Duration::from_millis(rand::random_range(1..=MAX_WRITE_MS))).await;
        let mut members = self.lead().await?;
        if term != self.leads() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        // Dated only now, because no write lasts for the days that a story may have skipped meanwhile.
        let command = Command { at_ms: self.clock.unix_millis(), change };
        let outcome = self.log.append(&mut members, self.id, EntryPayload::Normal(command));
        if self.log.network.is_disturbed() {
            self.log.recorder.reach("a proposal was applied without an answer");
            return Err(ProposeError::NoMajority);
        }
        Ok(outcome)
    }

    async fn confirm_leadership(&self) -> Result<u64, ProposeError> {
        let mut members = self.lead().await?;
        if self.replica.read(|state| state.members.level) < FLOOR {
            let change = Change::RaiseLevel { level: FLOOR };
            let command = Command { at_ms: self.clock.unix_millis(), change };
            self.log.append(&mut members, self.id, EntryPayload::Normal(command));
        }
        Ok(members.slots[&self.id].database.term)
    }

    fn stand_back(&self) {
        unreachable!("every simulated coordinator has the key-encryption key");
    }

    fn facts(&self) -> MemberFacts {
        MemberFacts { id: self.id, ..MemberFacts::default() }
    }

    fn views(&self) -> Vec<PeerView> {
        Vec::new()
    }

    async fn poll_all(&self) {}

    fn space(&self) -> Option<&DiskReserve> {
        None
    }

    async fn add(&self, id: u64, address: &str) -> Result<Vec<String>, MembershipError> {
        let mut members = self.lead().await?;
        let (own, new) = (&members.slots[&self.id], &members.slots[&id]);
        let (mut voters, address) = (own.voters(), address.to_owned());
        if new.process.is_none() || !self.log.network.answers(&name(self.id), &name(id)) {
            return Err(MembershipError::Unreachable { address, why: "no answer".to_owned() });
        }
        if ![0, own.database.group].contains(&new.database.group) {
            return Err(MembershipError::NotEmpty { address, id });
        }
        if voters.insert(id) {
            self.log.append(&mut members, self.id, membership(voters));
        }
        Ok(Vec::new())
    }

    async fn remove(&self, id: u64) -> Result<(), MembershipError> {
        let mut members = self.lead().await?;
        let mut voters = members.slots[&self.id].voters();
        voters.remove(&id);
        let reachable =
            self.log.peers(&members, self.id).iter().filter(|peer| **peer != id).count();
        if id == self.id {
            return Err(MembershipError::Unfit { id, why: "it leads" });
        }
        if reachable * 2 <= voters.len() {
            return Err(MembershipError::NoMajority { id, reachable, left: voters.len() });
        }
        self.log.append(&mut members, self.id, membership(voters));
        // It has learnt that it was removed, and takes no part from now on.
        if members.slots[&id].database.group == members.slots[&self.id].database.group {
            members.slot(id).database = members.slots[&self.id].database.clone();
            members.slot(id).publish(None);
        }
        Ok(())
    }

    async fn transfer(&self, to: Option<u64>) -> Result<u64, MembershipError> {
        let mut members = self.lead().await?;
        let mut others = self.log.peers(&members, self.id).into_iter().filter(|id| *id != self.id);
        let id =
            others.find(|id| to.is_none_or(|to| to == *id)).ok_or(MembershipError::NobodyElse)?;
        self.log.elect(&mut members, id).then_some(id).ok_or(MembershipError::NotTaken { id })
    }

    fn other_leader(&self) -> Option<String> {
        self.leader_address().filter(|_| self.leads().is_none())
    }

    fn certificate_end(&self) -> i64 {
        i64::MAX
    }

    fn connect(&self, _: &str) -> Result<Channel, Error> {
        unreachable!("only the console connects to other members");
    }
}
