//! Sends calls to the leading coordinator.
//!
//! [`LeaderClient`] asks the coordinators which of them leads, and sends calls there until one
//! fails. Their answers list all coordinators, so the configured addresses are only seeds.

mod address_book;
mod search;

use std::collections::HashMap;
use std::error::Error;
use std::future::Future;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_proto::error_code::{NO_LEADER, NOT_LEADER};
use outrider_proto::role::Role;
use outrider_proto::rpc::discovery_client::DiscoveryClient;
use outrider_proto::rpc::{CheckWritableRequest, FindLeaderReply, FindLeaderRequest};
use outrider_proto::status;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

pub use self::address_book::known_coordinators;
use self::address_book::{AddressBook, AddressFile};
use crate::identity::Identity;
use crate::net::network::Network;
use crate::runtime::backoff::Backoff;

/// Time limit for a TCP connection to a coordinator.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit from resolving a coordinator's name to its answer. It outlasts a dead name server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(12);
/// Pause between attempts. It doubles up to the ceiling.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Interval of HTTP/2 pings, which detect a coordinator that disappeared without closing its
/// connection.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// How often a member asks the leader for the list of coordinators.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
/// How often a member tests its paths to all coordinators.
const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Finds the leader and follows it when it changes. Cheap to share.
#[derive(Debug)]
pub struct LeaderClient {
    identity: Arc<Identity>,
    network: Network,
    state: Mutex<LeaderState>,
    /// Held during a search, so that concurrent callers share its result.
    searching: tokio::sync::Mutex<()>,
    file: Option<AddressFile>,
}

#[derive(Debug, Default)]
struct LeaderState {
    book: AddressBook,
    /// Where calls go.
    current: Option<(String, Channel)>,
    /// The leader that the last refusal named.
    named: Option<String>,
    /// Where the last call failed.
    failed: Option<String>,
    /// Connections that have answered since the last leader was lost.
    channels: HashMap<String, Channel>,
}

impl LeaderClient {
    /// Creates a client. `members` are "host:port" addresses of coordinators; there must be at
    /// least one.
    #[must_use]
    pub fn new(members: Vec<String>, identity: Arc<Identity>) -> Self {
        let state = LeaderState { book: AddressBook::new(members), ..LeaderState::default() };
        Self {
            identity,
            network: Network::default(),
            state: Mutex::new(state),
            searching: tokio::sync::Mutex::default(),
            file: None,
        }
    }

    /// Restricts connections to these networks.
    #[must_use]
    pub fn over(mut self, network: Network) -> Self {
        self.network = network;
        self
    }

    /// Keeps the learned addresses in this folder, for later processes.
    #[must_use]
    pub fn remembering(mut self, dir: &Path) -> Self {
        self.file = Some(AddressFile::new(dir));
        self
    }

    /// The address that calls go to, or last went to.
    #[must_use]
    pub fn target(&self) -> String {
        let state = self.state.lock();
        let current = state.current.as_ref().map(|(address, _)| address);
        current.or(state.failed.as_ref()).cloned().unwrap_or_default()
    }

    /// The configured addresses, and then the learned ones.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.state.lock().book.addresses()
    }

    /// Calls the leader. It follows redirections and tries other coordinators until `deadline` has
    /// passed.
    ///
    /// The call must be idempotent, because it is repeated if its outcome is unknown.
    ///
    /// # Errors
    /// The first error that another coordinator would also return, or the last error when the
    /// deadline has passed.
    ///
    /// # Cancel safety
    /// If this future is dropped, the outcome of the current call is unknown.
    pub async fn call<T, F, Fut>(&self, deadline: Duration, f: F) -> Result<T, Status>
    where
        F: FnMut(Channel) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        self.call_as(Delivery::AtLeastOnce, deadline, f).await
    }

    /// As [`Self::call`], with a choice of what happens when the outcome is unknown.
    ///
    /// # Errors
    /// As for [`Self::call`]; `Aborted` if a call that must not be repeated may have taken effect.
    pub async fn call_as<T, F, Fut>(
        &self,
        delivery: Delivery,
        deadline: Duration,
        mut f: F,
    ) -> Result<T, Status>
    where
        F: FnMut(Channel) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        let until = Instant::now() + deadline;
        let mut backoff = Backoff::new(FIRST_PAUSE, MAX_PAUSE, Backoff::any_seed());
        loop {
            let mut is_sent = false;
            let attempt = async {
                let channel = Box::pin(self.channel_for(delivery)).await?;
                is_sent = true;
                f(channel).await
            };
            let failure = match timeout_at(until, attempt).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(failure)) => failure,
                Err(_) => Status::deadline_exceeded(format!(
                    "no coordinator answered within {deadline:?} (asked: {}); check that a quorum \
                     of them is running and reachable",
                    self.addresses().join(", ")
                )),
            };
            let is_late = Instant::now() >= until;
            if is_late {
                self.leave(None);
            } else if !self.learn(&failure) {
                return Err(failure);
            }
            let is_in_doubt = is_late || is_unanswered(&failure) || status::is_in_doubt(&failure);
            if delivery == Delivery::AtMostOnce && is_sent && is_in_doubt {
                return Err(Status::aborted(format!(
                    "coordinator {} did not confirm the change, which may still take effect: look \
                     at `outrider audit` or `outrider job list` before you repeat it ({})",
                    self.target(),
                    failure.message()
                )));
            }
            let pause = backoff.next_wait();
            if Instant::now() + pause >= until {
                return Err(failure);
            }
            sleep(pause).await;
        }
    }

    async fn channel_for(&self, delivery: Delivery) -> Result<Channel, Status> {
        let channel = self.channel().await?;
        // A leader that has already failed is found out while the call can still go elsewhere.
        if delivery == Delivery::AtMostOnce {
            DiscoveryClient::new(channel.clone()).check_writable(CheckWritableRequest {}).await?;
        }
        Ok(channel)
    }

    /// Opens a stream. That may take long, but only while the coordinator answers and leads.
    ///
    /// # Errors
    /// A status for [`Self::learn_from_stream`].
    pub async fn open<T, Fut>(&self, f: impl FnOnce(Channel) -> Fut) -> Result<T, Status>
    where
        Fut: Future<Output = Result<T, Status>>,
    {
        let (address, channel) = Box::pin(self.current()).await?;
        let lost = async {
            loop {
                sleep(REFRESH_INTERVAL).await;
                match self.probe(&address, Some(channel.clone()), false).await {
                    Ok((_, Some(reply))) if !reply.leads => {
                        return status::not_leader(reply.leader);
                    }
                    Ok(_) => {}
                    Err(failure) => return failure,
                }
            }
        };
        tokio::select! {
            opened = f(channel.clone()) => opened,
            failure = Box::pin(lost) => Err(failure),
        }
    }

    /// A channel to the leader or, if none is found, to another coordinator that answers. The
    /// status of a failed call must be passed to [`Self::learn`].
    ///
    /// # Errors
    /// No coordinator answers.
    pub async fn channel(&self) -> Result<Channel, Status> {
        Ok(Box::pin(self.current()).await?.1)
    }

    async fn current(&self) -> Result<(String, Channel), Status> {
        let _searching = self.searching.lock().await;
        if let Some(current) = self.state.lock().current.clone() {
            return Ok(current);
        }
        if let Some(file) = &self.file {
            let stored = file.read().await;
            self.state.lock().book.recall(stored);
        }
        let plan = {
            let state = &mut *self.state.lock();
            let (named, failed) = (state.named.take(), state.failed.clone());
            search::SearchPlan { addresses: state.book.addresses(), named, failed }
        };
        let probe = |address: String| async move {
            let open = self.state.lock().channels.remove(&address);
            let (channel, reply) = self.probe(&address, open, true).await?;
            self.state.lock().channels.insert(address, channel.clone());
            Ok((channel, reply))
        };
        let found = search::find(plan, probe).await?;
        self.state.lock().current = Some(found.clone());
        self.save().await;
        Ok(found)
    }

    /// Keeps the list of coordinators current, and tells them which of them this member cannot
    /// reach, until cancelled.
    pub async fn track_coordinators(self: Arc<Self>, token: CancellationToken) {
        let refresh = async {
            loop {
                sleep(REFRESH_INTERVAL).await;
                let current = self.state.lock().current.clone();
                if let Some((address, channel)) = current {
                    let _ = self.probe(&address, Some(channel), false).await;
                    self.save().await;
                }
            }
        };
        let check_paths = async {
            loop {
                sleep(PATH_CHECK_INTERVAL).await;
                let (addresses, target) = (self.addresses(), self.target());
                let others = addresses.iter().filter(|address| **address != target);
                futures::future::join_all(others.map(|it| self.probe(it, None, false))).await;
            }
        };
        token.run_until_cancelled(Box::pin(futures::future::join(refresh, check_paths))).await;
    }

    async fn save(&self) {
        let Some(file) = &self.file else { return };
        let stored = self.state.lock().book.stored();
        file.write(stored).await;
    }

    /// Asks one coordinator who leads. There is no reply if it refuses the call.
    async fn probe(
        &self,
        address: &str,
        open: Option<Channel>,
        searching: bool,
    ) -> Result<(Channel, Option<FindLeaderReply>), Status> {
        let unreachable = self.state.lock().book.asking(address, Instant::now());
        let ask = async {
            let channel = match open {
                Some(channel) => channel,
                None => self.connect(address).await?,
            };
            let request = FindLeaderRequest { unreachable, searching };
            match DiscoveryClient::new(channel.clone()).find_leader(request).await {
                Err(failure) if is_unanswered(&failure) => Err(failure),
                answer => Ok((channel, answer.ok().map(tonic::Response::into_inner))),
            }
        };
        let late = |_| Status::unavailable(format!("coordinator {address} does not answer"));
        let (channel, reply) = timeout(PROBE_TIMEOUT, ask).await.map_err(late)??;
        let mut state = self.state.lock();
        state.book.answered(address, reply.as_ref());
        if reply.as_ref().is_some_and(|reply| reply.leads) {
            state.channels.clear();
        }
        Ok((channel, reply))
    }

    async fn connect(&self, address: &str) -> Result<Channel, Status> {
        let unusable = |e: &dyn std::fmt::Display| {
            Status::invalid_argument(format!(
                "coordinator address {address:?} cannot be used: {e}; expected ip:port"
            ))
        };
        Ok(Endpoint::from_shared(format!("https://{address}"))
            .map_err(|e| unusable(&e))?
            .tls_config(self.identity.tonic_client_tls(Role::Coordinator))
            .map_err(|e| unusable(&e))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true)
            .local_address(self.source_for(address).await?)
            .connect_lazy())
    }

    /// The local address from which to connect.
    async fn source_for(&self, address: &str) -> Result<Option<IpAddr>, Status> {
        if self.network.is_any() {
            return Ok(None);
        }
        let resolved = tokio::net::lookup_host(address).await.map(Iterator::collect::<Vec<_>>);
        // If the name does not resolve now, the connection itself reports the error.
        let remotes = self.network.order(resolved.unwrap_or_default());
        let mut refusal = None;
        for remote in remotes {
            match self.network.source_for(remote.ip()) {
                Ok(source) => return Ok(source),
                Err(error) => refusal = Some(error),
            }
        }
        let why = refusal.map_or_else(
            || {
                "all its addresses lie in networks that `[network] avoid` forbids, or it has none"
                    .to_owned()
            },
            |error| error.to_string(),
        );
        Err(Status::unavailable(format!("coordinator {address} is not connected to: {why}")))
    }

    /// Updates the presumed leader after a failed call. Returns whether a retry makes sense,
    /// because the coordinator was not the leader or could not be reached.
    pub fn learn(&self, failure: &Status) -> bool {
        match status::detail(failure) {
            Some(detail) if detail.code == NOT_LEADER.code || detail.code == NO_LEADER.code => {
                self.leave(Some(detail.leader).filter(|leader| !leader.is_empty()));
            }
            None if is_unanswered(failure) => {
                self.state.lock().channels.clear();
                self.leave(None);
            }
            _ => return false,
        }
        true
    }

    /// Updates the presumed leader after a stream has ended or was refused. Only a single
    /// coordinator may be refusing, such as one from before a recovery of the fabric, so the next
    /// attempt prefers another one. Returns the same value as [`LeaderClient::learn`].
    pub fn learn_from_stream(&self, failure: &Status) -> bool {
        let is_redirected = self.learn(failure);
        if !is_redirected {
            self.leave(None);
        }
        is_redirected
    }

    fn leave(&self, named: Option<String>) {
        let state = &mut *self.state.lock();
        if let Some((address, _)) = state.current.take() {
            state.failed = Some(address);
        }
        state.named = named.filter(|named| Some(named) != state.failed.as_ref());
    }

    /// Uses the current identity for new connections. Calls in progress continue.
    pub fn renewed(&self) {
        let mut state = self.state.lock();
        state.channels.clear();
        state.named = state.current.take().map(|(address, _)| address);
    }
}

/// What happens to a call whose outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// It is repeated.
    AtLeastOnce,
    /// It fails.
    AtMostOnce,
}

/// Whether the failure is one of the connection rather than a coordinator's answer.
fn is_unanswered(failure: &Status) -> bool {
    let is_lost = matches!(failure.code(), Code::Unavailable | Code::Unknown | Code::Cancelled);
    status::detail(failure).is_none() && (is_lost || failure.source().is_some())
}
