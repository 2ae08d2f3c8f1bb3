//! Storage nodes that store nothing. They register, and sign the receipts that agents request.

use std::sync::Arc;
use std::time::Duration;

use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, FabricId, JobId, NodeIncarnation, PointId, SessionId, Window};
use outrider_proto::layout::Layout;
use outrider_proto::receipt::{NamedReceipt, PgReceipt, Receipt};
use outrider_proto::role::Role;
use outrider_proto::rpc::storage_registry_client::StorageRegistryClient;
use outrider_proto::rpc::{self, storage_up};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use outrider_terminal::CommandError;

const NAMES: [&str; 3] = ["s1", "s2", "s3"];
/// Delay before the next attempt to attach.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
const INCARNATION: u64 = 1;

/// Keys and streams of the storage nodes.
pub(super) struct ReceiptSigners {
    fabric: FabricId,
    nodes: Vec<Arc<Identity>>,
    _streams: JoinSet<()>,
}

/// Registers three nodes, and registers them again with each new leader.
pub(super) async fn attach(
    members: &[String],
    identity: &impl Fn(Role, &str) -> Result<Arc<Identity>, CommandError>,
    fabric: &str,
) -> Result<ReceiptSigners, CommandError> {
    let mut streams = JoinSet::new();
    let mut nodes = Vec::new();
    for name in NAMES {
        let identity = identity(Role::Storage, name)?;
        let leader = LeaderClient::new(members.to_vec(), Arc::clone(&identity));
        let node = rpc::StorageNode {
            name: name.to_owned(),
            addresses: vec!["127.0.0.1:9".into()],
            zone: name.to_owned(),
            capacity_bytes: 1 << 40,
            receipt_key: identity.signing_key().public_key().to_vec(),
            incarnation: INCARNATION,
            online: true,
        };
        nodes.push(identity);
        let first = CancellationToken::new();
        let attached = first.clone();
        streams.spawn(async move {
            loop {
                match register(&leader, &node).await {
                    Ok((_up, mut down)) => {
                        attached.cancel();
                        while let Ok(Some(_)) = down.message().await {}
                    }
                    Err(status) => {
                        leader.learn(&status);
                    }
                }
                tokio::time::sleep(RECONNECT_DELAY).await;
            }
        });
        first.cancelled().await;
    }
    Ok(ReceiptSigners { fabric: fabric.parse()?, nodes, _streams: streams })
}

type Stream = (mpsc::Sender<rpc::StorageUp>, Streaming<rpc::StorageDown>);

async fn register(leader: &LeaderClient, node: &rpc::StorageNode) -> Result<Stream, Status> {
    let (up, messages) = mpsc::channel(8);
    let hello = rpc::StorageHello {
        node: Some(node.clone()),
        version: env!("CARGO_PKG_VERSION").into(),
        ..rpc::StorageHello::default()
    };
    let hello = rpc::StorageUp { what: Some(storage_up::What::Hello(hello)) };
    up.send(hello).await.map_err(|_| Status::internal("the stream closed"))?;
    let mut client = StorageRegistryClient::new(leader.channel().await?);
    let down = client.attach(tokio_stream::wrappers::ReceiverStream::new(messages)).await?;
    Ok((up, down.into_inner()))
}

impl ReceiptSigners {
    /// The receipts that a commit of one small window needs: for the manifest's PG, and for the
    /// root record.
    pub(super) fn sign(
        &self,
        layout: &Layout,
        job: JobId,
        point: PointId,
        manifest: ChunkId,
    ) -> (rpc::WindowClaim, Vec<Vec<u8>>) {
        let session = SessionId::random();
        let pg = layout.pg_of(&manifest).unwrap_or_default();
        let (mut receipts, mut roots) = (Vec::new(), Vec::new());
        for node in &self.nodes {
            let key = node.signing_key().pair();
            let name = node.peer().name.clone();
            let receipt = Receipt {
                fabric: self.fabric,
                job,
                session,
                window: Window(1),
                node: name.clone(),
                incarnation: NodeIncarnation(INCARNATION),
                layout_epoch: layout.epoch,
                pgs: vec![PgReceipt { pg, puts_through: 1, haves: 0 }],
            };
            receipts.push(receipt.sign(key));
            let root = NamedReceipt {
                fabric: self.fabric,
                node: name,
                incarnation: NodeIncarnation(INCARNATION),
                space: Space::Root as u8,
                key: point.to_bytes().to_vec(),
                id: ChunkId([5; 32]),
            };
            roots.push(root.sign(key));
        }
        let claim = rpc::WindowClaim {
            session: session.to_string(),
            window: 1,
            pg: vec![pg.0.into()],
            puts: vec![1],
            haves: vec![0],
            receipt: receipts,
        };
        (claim, roots)
    }
}
