//! The network between members: openraft's requests as JSON in the `Raft` service, over mutual TLS.
//!
//! Each member has one connection, which all callers share. So a check whether it still leads costs
//! one round trip and no handshake. Snapshots use a separate connection, so that heartbeats never
//! wait behind them.
//!
//! An outdated member would store entries without the fields that it does not know. So a request is
//! sent only to a process that has reported its release, and a connection that fails forgets that
//! report. To Raft, an outdated member is cut off.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::error::{
    InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable,
};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, BasicNode};
use outrider_process::identity::Identity;
use outrider_proto::role::Role;
use outrider_proto::rpc::raft_client::RaftClient;
use outrider_proto::rpc::{self};
use outrider_state::levels::LEVEL;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::Types;
use crate::addresses::{AddressBook, OwnAddress};
use crate::health::MAX_ALLOWANCE;
use crate::outdated::Outdated;
use crate::peers::{self, MemberFacts};
use crate::replica::Replica;
use crate::round_trip::RoundTrip;
use crate::store::{decode, encode};

/// Version of the JSON encoding.
pub(super) const VERSION: u32 = 1;
/// The gRPC header in which a request states the level that its sender understands.
pub(super) const LEVEL_HEADER: &str = "outrider-level";
/// Largest message, bytes. A snapshot part is 512 KiB, and JSON makes it up to four times as large.
/// Entries are small.
pub(super) const MAX_MESSAGE_LEN: usize = 64 << 20;
/// A vote is answered once it is on the disk, and openraft asks only once in a term. To give up
/// earlier would lose the election, while the pings find a member that has died.
pub(super) const VOTE_TIMEOUT: Duration = MAX_ALLOWANCE;
/// Interval of HTTP/2 pings. They detect a member that disappeared while no request is running.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The connection is closed when a ping stays unanswered for this long.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Connections to members. Clones share them.
#[derive(Clone)]
pub(crate) struct RaftNetworkPool {
    identity: Arc<Identity>,
    /// Connections by address. There are as many as there were members while this process ran.
    lines: Arc<Mutex<BTreeMap<String, PeerChannels>>>,
    addresses: AddressBook,
    own_address: Option<OwnAddress>,
    replica: Replica,
}

/// The connections to one member. They are established on use, and again after a loss.
#[derive(Clone)]
struct PeerChannels {
    client: RaftClient<Channel>,
    snapshots: RaftClient<Channel>,
    round_trip: Arc<Mutex<RoundTrip>>,
    /// Expiry of the certificate used for the connections. A renewed certificate needs new ones.
    certificate: i64,
    /// The last answer of the process at the other end. `None` if another one may run there now.
    facts: Option<Arc<MemberFacts>>,
}

impl RaftNetworkPool {
    pub(super) fn new(
        identity: Arc<Identity>,
        own_address: Option<OwnAddress>,
        replica: Replica,
    ) -> Self {
        let addresses = AddressBook::default();
        Self { identity, lines: Arc::default(), addresses, own_address, replica }
    }

    pub(super) fn addresses(&self) -> &AddressBook {
        &self.addresses
    }

    pub(super) fn own_address(&self) -> Option<&OwnAddress> {
        self.own_address.as_ref()
    }

    pub(super) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// A client for the member at this address. It connects on use.
    ///
    /// # Errors
    /// The address is not valid.
    pub(super) fn client(
        &self,
        address: &str,
    ) -> Result<RaftClient<Channel>, tonic::transport::Error> {
        Ok(self.line(address)?.client)
    }

    fn line(&self, address: &str) -> Result<PeerChannels, tonic::transport::Error> {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let certificate = self.identity.not_after_unix();
        if let Some(line) = lines.get(address).filter(|line| line.certificate == certificate) {
            return Ok(line.clone());
        }
        let endpoint = endpoint(&self.identity, address)?;
        let client = || {
            RaftClient::new(endpoint.connect_lazy())
                .max_decoding_message_size(MAX_MESSAGE_LEN)
                .max_encoding_message_size(MAX_MESSAGE_LEN)
        };
        let (client, snapshots) = (client(), client());
        let line = PeerChannels {
            client,
            snapshots,
            round_trip: Arc::default(),
            certificate,
            facts: None,
        };
        lines.insert(address.to_owned(), line.clone());
        Ok(line)
    }

    /// Records what the process at this address has reported about itself, or its failure to do so.
    pub(super) fn record_answer(&self, address: &str, answer: &Result<MemberFacts, Status>) {
        match answer {
            Ok(facts) => self.set_facts(address, Some(Arc::new(facts.clone()))),
            Err(status) if is_timeout(status) => {}
            Err(_) => self.set_facts(address, None),
        }
    }

    fn set_facts(&self, address: &str, facts: Option<Arc<MemberFacts>>) {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(line) = lines.get_mut(address) {
            line.facts = facts;
        }
    }

    /// The last answer of the coordinator that has this name in its certificate.
    pub(super) fn facts_of(&self, name: &str) -> Option<Arc<MemberFacts>> {
        let lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let answers = lines.values().filter_map(|line| line.facts.as_ref());
        answers.filter(|facts| facts.name == name).min_by_key(|facts| facts.level).cloned()
    }

    /// The connections to member `id`, once it is known that its release can take part.
    async fn checked_line(&self, id: u64, address: &str) -> Result<PeerChannels, Unreachable> {
        let line = self.line(address).map_err(|error| Unreachable::new(&error))?;
        let facts = match &line.facts {
            Some(facts) => Arc::clone(facts),
            None => Arc::new(peers::ask(self, address).await.map_err(|e| Unreachable::new(&e))?),
        };

        let reached = self.replica.read(|state| state.members.level);
        match Outdated::of_coordinator(id, &facts, reached) {
            Some(outdated) => Err(Unreachable::new(&outdated)),
            None => Ok(line),
        }
    }

    /// Records that no answer came over this connection. A connection that seems lost is not used
    /// again.
    fn missed(&self, address: &str, of: &Arc<Mutex<RoundTrip>>) {
        let lost = of.lock().unwrap_or_else(PoisonError::into_inner).missed();
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        if lost && lines.get(address).is_some_and(|line| Arc::ptr_eq(&line.round_trip, of)) {
            tracing::debug!(address, "a connection that carries nothing is replaced");
            lines.remove(address);
        }
    }
}

/// A request to another member, with a body of JSON.
pub(super) fn request(body: Vec<u8>) -> tonic::Request<rpc::RaftMessage> {
    let mut request = tonic::Request::new(rpc::RaftMessage { version: VERSION, body });
    request.metadata_mut().insert(LEVEL_HEADER, LEVEL.into());
    request
}

/// The time limit is sent with a request, so either side may notice first that it is over.
fn is_timeout(status: &Status) -> bool {
    matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded)
}

/// A client for single questions to the member at this address. It connects on use.
///
/// # Errors
/// The address is not valid.
pub(super) fn client(
    identity: &Identity,
    address: &str,
) -> Result<RaftClient<Channel>, tonic::transport::Error> {
    Ok(RaftClient::new(endpoint(identity, address)?.connect_lazy()))
}

pub(super) fn endpoint(
    identity: &Identity,
    address: &str,
) -> Result<Endpoint, tonic::transport::Error> {
    Endpoint::from_shared(format!("https://{address}"))?
        .tcp_nodelay(true)
        .connect_timeout(Duration::from_secs(2))
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .tls_config(identity.tonic_client_tls(Role::Coordinator))
}

/// A connection to one member, as openraft uses it.
pub(crate) struct PeerConnection {
    target: u64,
    address: String,
    network: RaftNetworkPool,
}

impl RaftNetworkFactory<Types> for RaftNetworkPool {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> PeerConnection {
        PeerConnection { target, address: node.addr.clone(), network: self.clone() }
    }
}

enum RaftCall {
    Append,
    Vote,
    Snapshot,
}

impl PeerConnection {
    #[expect(clippy::result_large_err, reason = "openraft defines this error")]
    async fn call<Q, A, E>(
        &self,
        call: RaftCall,
        request: &Q,
        option: &RPCOption,
    ) -> Result<A, RPCError<u64, BasicNode, RaftError<u64, E>>>
    where
        Q: Serialize,
        A: DeserializeOwned,
        E: std::error::Error + DeserializeOwned,
    {
        let address = self.network.addresses.resolve(self.target, &self.address);
        let PeerChannels { mut client, mut snapshots, round_trip, .. } =
            self.network.checked_line(self.target, &address).await?;
        let trip = || round_trip.lock().unwrap_or_else(PoisonError::into_inner);
        let wait = match call {
            RaftCall::Append => trip().wait(option.hard_ttl()),
            RaftCall::Vote => VOTE_TIMEOUT,
            // The parts of a snapshot take longer on a slow line.
            RaftCall::Snapshot => option.hard_ttl(),
        };
        let mut message = self::request(encode(request));
        message.set_timeout(wait);
        let asked = Instant::now();
        let answer = tokio::time::timeout(wait, async {
            match call {
                RaftCall::Append => client.append(message).await,
                RaftCall::Vote => client.vote(message).await,
                RaftCall::Snapshot => snapshots.install_snapshot(message).await,
            }
        });
        let body = match answer.await {
            Ok(Ok(answer)) => answer.into_inner().body,
            Ok(Err(status)) if is_timeout(&status) => {
                self.network.missed(&address, &round_trip);
                return Err(NetworkError::new(&status).into());
            }
            // openraft backs off when a member is unreachable, so that it does not retry in a tight
            // loop.
            Ok(Err(status)) => {
                self.network.set_facts(&address, None);
                return Err(Unreachable::new(&status).into());
            }
            Err(elapsed) => {
                self.network.missed(&address, &round_trip);
                return Err(NetworkError::new(&elapsed).into());
            }
        };
        if !matches!(call, RaftCall::Snapshot) {
            trip().answered(asked.elapsed());
        }
        let result: Result<A, RaftError<u64, E>> =
            decode(&body).map_err(|error| NetworkError::new(&AnyError::new(&error)))?;
        result.map_err(|error| RemoteError::new(self.target, error).into())
    }
}

impl RaftNetwork<Types> for PeerConnection {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RPCError<u64, BasicNode, RaftError<u64>>> {
        self.call(RaftCall::Append, &request, &option).await
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<
        InstallSnapshotResponse<u64>,
        RPCError<u64, BasicNode, RaftError<u64, InstallSnapshotError>>,
    > {
        self.call(RaftCall::Snapshot, &request, &option).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RPCError<u64, BasicNode, RaftError<u64>>> {
        self.call(RaftCall::Vote, &request, &option).await
    }

    fn backoff(&self) -> openraft::network::Backoff {
        // A member that returns should be contacted well within an election timeout.
        openraft::network::Backoff::new(std::iter::repeat(Duration::from_millis(200)))
    }
}
