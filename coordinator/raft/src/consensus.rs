//! What a coordinator needs of Raft. [`Member`] provides it; the simulator has a log of its own with
//! the same guarantees.

use std::sync::Arc;
use std::time::Duration;

use openraft::{BasicNode, RaftMetrics};
use outrider_process::runtime::clock::Clock;
use outrider_state::{Change, Outcome};
use tokio::sync::watch;
use tonic::transport::{Channel, Error};

use crate::peers::MemberFacts;
use crate::space::DiskReserve;
use crate::{Member, MembershipError, PeerView, ProposeError, Replica};

/// The role, the term and the position in the log of a member.
pub type MemberMetrics = RaftMetrics<u64, BasicNode>;

/// One member of a replicated log. The methods of [`Member`] with the same names describe the contract.
#[tonic::async_trait]
pub trait Consensus: Send + Sync {
    fn replica(&self) -> &Replica;
    fn clock(&self) -> &Arc<dyn Clock>;
    /// Closed when the member has stopped for good.
    fn metrics(&self) -> watch::Receiver<MemberMetrics>;
    fn leads(&self) -> Option<u64>;
    fn leader_address(&self) -> Option<String>;
    async fn propose(&self, change: Change) -> Result<Outcome, ProposeError>;
    async fn confirm_leadership(&self) -> Result<u64, ProposeError>;
    fn stand_back(&self);
    fn latency_allowance(&self) -> Duration {
        Duration::ZERO
    }

    fn facts(&self) -> MemberFacts;
    fn views(&self) -> Vec<PeerView>;
    async fn poll_all(&self);
    /// `None` if the member has no data folder.
    fn space(&self) -> Option<&DiskReserve>;

    async fn add(&self, id: u64, address: &str) -> Result<Vec<String>, MembershipError>;
    async fn remove(&self, id: u64) -> Result<(), MembershipError>;
    async fn transfer(&self, to: Option<u64>) -> Result<u64, MembershipError>;

    fn other_leader(&self) -> Option<String>;
    fn certificate_end(&self) -> i64;
    fn connect(&self, address: &str) -> Result<Channel, Error>;
}

#[tonic::async_trait]
impl Consensus for Member {
    fn replica(&self) -> &Replica {
        self.replica()
    }

    fn clock(&self) -> &Arc<dyn Clock> {
        self.clock()
    }

    fn metrics(&self) -> watch::Receiver<MemberMetrics> {
        self.raft().metrics()
    }

    fn leads(&self) -> Option<u64> {
        self.leads()
    }

    fn leader_address(&self) -> Option<String> {
        self.leader_address()
    }

    async fn propose(&self, change: Change) -> Result<Outcome, ProposeError> {
        self.propose(change).await
    }

    async fn confirm_leadership(&self) -> Result<u64, ProposeError> {
        self.confirm_leadership().await
    }

    fn stand_back(&self) {
        self.stand_back();
    }

    fn latency_allowance(&self) -> Duration {
        self.latency_allowance()
    }

    fn facts(&self) -> MemberFacts {
        self.facts()
    }

    fn views(&self) -> Vec<PeerView> {
        self.views()
    }

    async fn poll_all(&self) {
        self.poll_all().await;
    }

    fn space(&self) -> Option<&DiskReserve> {
        Some(self.space())
    }

    async fn add(&self, id: u64, address: &str) -> Result<Vec<String>, MembershipError> {
        self.add(id, address).await
    }

    async fn remove(&self, id: u64) -> Result<(), MembershipError> {
        self.remove(id).await
    }

    async fn transfer(&self, to: Option<u64>) -> Result<u64, MembershipError> {
        self.transfer(to).await
    }

    fn other_leader(&self) -> Option<String> {
        self.other_leader()
    }

    fn certificate_end(&self) -> i64 {
        self.certificate_end()
    }

    fn connect(&self, address: &str) -> Result<Channel, Error> {
        self.connect(address)
    }
}
