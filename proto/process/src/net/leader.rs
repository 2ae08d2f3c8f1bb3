//! Sends calls to the leading coordinator.
//!
//! Agents, storage nodes and operators know the addresses of all coordinators. A coordinator that
//! is not the leader returns `OUT-C-0001` with the leader's address in the status details.
//! [`LeaderClient`] remembers this address and sends further calls there.

use std::collections::HashMap;
use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use outrider_proto::error_code::{NO_LEADER, NOT_LEADER};
use outrider_proto::status;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::identity::Identity;
use crate::net::network::Network;
use crate::runtime::backoff::Backoff;
use outrider_proto::role::Role;

/// Time limit for connecting to a coordinator. After that, the next one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after all coordinators have been tried without success. It doubles up to the ceiling.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Interval of HTTP/2 pings, which detect a coordinator that disappeared without closing its
/// connection.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// Finds the leader and follows it when it changes. Cheap to share; it keeps one connection per
/// address.
#[derive(Debug)]
pub struct LeaderClient {
    members: Vec<String>,
    identity: Arc<Identity>,
    network: Network,
    state: Mutex<LeaderState>,
}

#[derive(Debug, Default)]
struct LeaderState {
    believed: Option<String>,
    next: usize,
    channels: HashMap<String, Channel>,
}

impl LeaderClient {
    /// Creates a client. `members` are the "ip:port" addresses of the coordinators' API; there must
    /// be at least one.
    #[must_use]
    pub fn new(members: Vec<String>, identity: Arc<Identity>) -> Self {
        Self { members, identity, network: Network::default(), state: Mutex::default() }
    }

    /// Restricts connections to these networks.
    #[must_use]
    pub fn over(mut self, network: Network) -> Self {
        self.network = network;
        self
    }

    /// The address for the next call: the presumed leader, or else each coordinator in turn.
    #[must_use]
    pub fn target(&self) -> String {
        let state = self.lock();
        state
            .believed
            .clone()
            .or_else(|| self.members.get(state.next % self.members.len().max(1)).cloned())
            .unwrap_or_default()
    }

    /// A channel to [`LeaderClient::target`]. It connects lazily: an unreachable coordinator only
    /// shows in the status of the call, which must be passed to [`LeaderClient::learn`].
    ///
    /// # Errors
    /// A status if the address or the identity cannot be used.
    pub async fn channel(&self) -> Result<Channel, Status> {
        let address = self.target();
        if let Some(channel) = self.lock().channels.get(&address) {
            return Ok(channel.clone());
        }
        let unusable = |e: &dyn std::fmt::Display| {
            Status::invalid_argument(format!(
                "coordinator address {address:?} cannot be used: {e}; expected ip:port"
            ))
        };
        let channel = Endpoint::from_shared(format!("https://{address}"))
            .map_err(|e| unusable(&e))?
            .tls_config(self.identity.tonic_client_tls(Role::Coordinator))
            .map_err(|e| unusable(&e))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true)
            .local_address(self.source_for(&address).await?)
            .connect_lazy();
        self.lock().channels.insert(address, channel.clone());
        Ok(channel)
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
        let detail = status::detail(failure);
        let code = detail.as_ref().map(|d| d.code.as_str());
        let mut state = self.lock();
        if code == Some(NOT_LEADER.code) {
            let asked = state.believed.take();
            let named = detail.map(|d| d.leader).filter(|l| !l.is_empty());
            // If the coordinator refers back to the address that was just tried, its information is
            // out of date.
            state.believed = named.filter(|n| Some(n) != asked.as_ref());
            if state.believed.is_none() {
                state.next += 1;
            }
            return true;
        }
        if code == Some(NO_LEADER.code)
            || (code.is_none()
                && matches!(failure.code(), Code::Unavailable | Code::Unknown | Code::Cancelled))
        {
            let asked = state.believed.take();
            if let Some(address) = asked {
                state.channels.remove(&address);
            }
            state.next += 1;
            return true;
        }
        false
    }

    /// Updates the presumed leader after a stream has ended or was refused. Only a single
    /// coordinator may be refusing, such as one from before a recovery of the fabric, so the next
    /// attempt uses another one. Returns the same value as [`LeaderClient::learn`].
    pub fn learn_from_stream(&self, failure: &Status) -> bool {
        let is_redirected = self.learn(failure);
        if !is_redirected {
            let mut state = self.lock();
            state.believed = None;
            state.next += 1;
        }
        is_redirected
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
    pub async fn call<T, F, Fut>(&self, deadline: Duration, mut f: F) -> Result<T, Status>
    where
        F: FnMut(Channel) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        let until = Instant::now() + deadline;
        let mut backoff = Backoff::new(FIRST_PAUSE, MAX_PAUSE, Backoff::any_seed());
        let mut failures = 0usize;
        loop {
            let channel = self.channel().await?;
            let failure = match tokio::time::timeout_at(until, f(channel)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(failure)) => failure,
                Err(_) => {
                    self.lock().believed = None;
                    return Err(Status::deadline_exceeded(format!(
                        "no coordinator answered within {deadline:?} (asked: {}); check that a quorum of them is \
                         running and reachable",
                        self.members.join(", ")
                    )));
                }
            };
            if !self.learn(&failure) {
                return Err(failure);
            }
            failures += 1;
            // Redirections are followed immediately. There is a pause after all coordinators have
            // failed.
            if self.lock().believed.is_none() && failures >= self.members.len() {
                let pause = backoff.next_wait();
                if Instant::now() + pause >= until {
                    return Err(failure);
                }
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Uses the current identity for new connections. Calls in progress continue.
    pub fn renewed(&self) {
        self.lock().channels.clear();
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, LeaderState> {
        // The state is only a hint, so a panic while the lock was held cannot have left it in a
        // harmful state.
        self.state.lock()
    }
}
