//! Finds the newest state of a fabric on its storage nodes, using only a recovery kit.

use std::sync::Arc;
use std::time::SystemTime;

use outrider_process::causes::with_causes;
use outrider_process::identity::Identity;
use outrider_process::kit::RecoveryKit;
use outrider_proto::ids::{FabricId, JobId, LeaseEpoch, WriterId};
use outrider_proto::layout::{Layout, StorageNode};
use outrider_proto::root::Root;
use outrider_proto::state_copy::CopyName;
use outrider_storage_client::quic::QuicTransport;
use outrider_storage_client::transport::ChunkTransport;
use outrider_storage_client::{
    ClientRole, JobAccess, JobTicket, Limits, StoreClient, TransportError,
};
use tokio::sync::watch;

use super::nodes::{Copies, Nodes, Roots, nameless};
use super::points::{RootKeys, from_root};
use super::seal::{CopySealer, Head};
use crate::keys::{KeyRing, KeysError};
use crate::state::State;

/// How long connections may take to close.
const GRACE: std::time::Duration = std::time::Duration::from_secs(2);

/// Why a fabric cannot be found on its storage nodes. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// No address of a storage node is known.
    #[error(
        "the recovery kit holds no address of a storage node: name some with --storage host:port"
    )]
    NoAddress,
    /// The UDP socket cannot be opened, or the identity cannot be used.
    #[error("no connection can be made from this machine")]
    Transport(#[source] TransportError),
    /// No storage node of the fabric answers.
    #[error(
        "none of the storage nodes at {addresses} answers as one of fabric {fabric}: start them, name other addresses with \
         --storage, or take the kit of the right fabric"
    )]
    NoNode {
        /// The addresses that were tried.
        addresses: String,
        /// The fabric of the recovery kit.
        fabric: String,
        /// The last connection error.
        #[source]
        last: Option<TransportError>,
    },
    /// The storage nodes that answered hold no usable copy.
    #[error(
        "no usable copy of the coordinators' state is on the storage nodes {nodes}{}: start the other storage nodes and try again",
        .tried.iter().map(|why| format!("; {why}")).collect::<String>()
    )]
    NoCopy {
        /// Names of the nodes that answered.
        nodes: String,
        /// What is wrong with each copy that was found.
        tried: Vec<String>,
    },
    /// The keys in the copy cannot be used.
    #[error("the keys in the copy of the coordinators' state cannot be used")]
    Keys(#[from] KeysError),
}

/// Where to search, and with which identity.
#[derive(Debug)]
pub struct Search<'a> {
    /// The recovery kit.
    pub kit: &'a RecoveryKit,
    /// Addresses of storage nodes. If empty, those in the kit are used.
    pub storage: &'a [String],
    /// A coordinator's identity in the fabric of the kit.
    pub identity: &'a Identity,
}

/// A fabric that was found on its storage nodes.
pub struct Found {
    pub(crate) fabric: FabricId,
    pub(crate) state: State,
    pub(crate) keys: KeyRing,
    pub(crate) layout: Layout,
    /// The authority's certificate, in the exact form that members know, PEM.
    pub(super) ca_pem: String,
    /// Log index of the copy.
    pub(super) copy_index: u64,
    /// When the copy was made, Unix milliseconds.
    pub copy_ms: u64,
    /// Names of the nodes that answered.
    pub nodes: Vec<String>,
    /// Total number of recovery points.
    pub points: usize,
    /// Points that are newer than the copy: VM, and time in Unix milliseconds.
    pub newer: Vec<(String, u64)>,
    /// Problems to report to the operator: damaged copies, incomplete points, silent nodes.
    pub remarks: Vec<String>,
}

impl std::fmt::Debug for Found {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Found").field("copy_ms", &self.copy_ms).finish_non_exhaustive()
    }
}

impl Search<'_> {
    /// Reads the newest usable copy of the state, then adds the points that only root records
    /// describe.
    ///
    /// # Errors
    /// [`RecoveryError`].
    pub async fn run(&self) -> Result<Found, RecoveryError> {
        let addresses = if self.storage.is_empty() { &self.kit.storage } else { self.storage };
        if addresses.is_empty() {
            return Err(RecoveryError::NoAddress);
        }
        let (fabric, name) = (self.kit.fabric, &self.identity.peer().name);
        let transport: Arc<dyn ChunkTransport> = Arc::new(
            QuicTransport::new(self.identity, fabric, ClientRole::Coordinator, &Limits::default())
                .map_err(RecoveryError::Transport)?,
        );
        let sealer = CopySealer::new(fabric, &self.kit.kek, name);
        let named: Vec<StorageNode> = addresses.iter().map(|address| nameless(address)).collect();
        let mut nodes = Nodes::connect(&*transport, &named).await;
        if nodes.sessions().is_empty() {
            return Err(RecoveryError::NoNode {
                addresses: addresses.join(", "),
                fabric: fabric.to_string(),
                last: nodes.silent.pop(),
            });
        }
        let mut remarks = Vec::new();
        let (mut name, mut head, mut state) = newest(&mut nodes, &sealer, &mut remarks).await?;
        // The kit may list only some of the nodes, and another one may hold a newer copy.
        let answered = nodes.names();
        let others: Vec<StorageNode> = state
            .storage
            .nodes
            .values()
            .filter(|node| !answered.contains(&node.name))
            .cloned()
            .collect();
        if !others.is_empty() {
            nodes.add(Nodes::connect(&*transport, &others).await);
            remarks.clear();
            (name, head, state) = newest(&mut nodes, &sealer, &mut remarks).await?;
        }
        remarks.extend(nodes.silent.iter().map(|error| with_causes(error)));
        let stored = state.keys.as_ref().ok_or_else(|| RecoveryError::NoCopy {
            nodes: list(&nodes),
            tried: vec!["the copy holds no keys".to_owned()],
        })?;
        let keys = KeyRing::open(stored, fabric, &self.kit.kek)?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        // Includes the clock, so that the generation differs from that of an abandoned recovery.
        let generation = now.as_secs().max(name.generation + 1).max(name.term + 1);
        state.recover(generation, name.at_unix_ms, u64::try_from(now.as_millis()).unwrap_or(0));
        let layout = nodes.reached(state.storage.layout());
        let mut found = Found {
            fabric,
            state,
            keys,
            layout,
            ca_pem: head.ca_pem,
            copy_index: name.index,
            copy_ms: name.at_unix_ms,
            nodes: nodes.names().into_iter().collect(),
            points: 0,
            newer: Vec::new(),
            remarks,
        };
        found.take_in_roots(&mut nodes, transport, self.identity).await;
        found.points = found.state.points.len();
        nodes.close();
        Ok(found)
    }
}

impl Found {
    async fn take_in_roots(
        &mut self,
        nodes: &mut Nodes,
        transport: Arc<dyn ChunkTransport>,
        identity: &Identity,
    ) {
        let state = &self.state;
        let roots = nodes.unknown_roots(|id| state.points.contains_key(id)).await;
        let roots = match roots {
            Ok(Roots { unknown, removed }) => {
                self.state.forget_removed(&removed);
                unknown
            }
            Err(error) => {
                let why = format!("points newer than the copy could not be looked for: {error}");
                self.remarks.push(why);
                return;
            }
        };
        let peer = identity.peer();
        if roots.is_empty() {
            return;
        }
        let keys = RootKeys::new(
            &self.keys,
            self.state.keys.clone(),
            WriterId::of(self.fabric, &peer.name),
        );
        let (_layout, seen) = watch::channel(self.layout.clone());
        let client = StoreClient::over(transport, seen, Limits::default());
        let store = client.open_job(JobAccess {
            job: JobId::random(),
            ticket: JobTicket::default(),
            lease_epoch: LeaseEpoch(0),
        });
        for (id, record) in roots {
            let known = Root::decode(record.clear());
            if known.is_ok_and(|root| !self.state.may_be_of(root.job, id, root.taken_unix_ms)) {
                continue;
            }
            match Box::pin(from_root(&store, &keys, &record)).await {
                Ok(point) => {
                    self.newer.push((point.vm_name.clone(), point.taken_ms));
                    self.state.take_in(point);
                }
                Err(why) => self.remarks.push(format!(
                    "root record {id} is not taken for a recovery point: {}",
                    with_causes(&why)
                )),
            }
        }
        drop(store);
        client.shutdown(GRACE).await;
        self.newer.sort_by_key(|(_, taken)| *taken);
    }
}

/// The newest copy that can be read. Each unreadable one is added to the remarks.
async fn newest(
    nodes: &mut Nodes,
    sealer: &CopySealer,
    remarks: &mut Vec<String>,
) -> Result<(CopyName, Head, State), RecoveryError> {
    let Copies { whole, unreadable } = nodes.copies(sealer).await;
    for (name, node, why) in unreadable {
        remarks.push(format!("the copy of {} on {node} cannot be opened: {why}", moment(&name)));
    }
    for (name, (head, _)) in whole.into_iter().rev() {
        match nodes.read(sealer, &name, &head).await {
            Ok(state) => return Ok((name, head, state)),
            Err(why) => remarks.push(format!(
                "the copy of {} is damaged, an older one is taken: {why}",
                moment(&name)
            )),
        }
    }
    Err(RecoveryError::NoCopy { nodes: list(nodes), tried: std::mem::take(remarks) })
}

fn list(nodes: &Nodes) -> String {
    nodes.names().into_iter().collect::<Vec<_>>().join(", ")
}

fn moment(name: &CopyName) -> String {
    let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(name.at_unix_ms);
    humantime::format_rfc3339_seconds(time).to_string()
}
