//! Finds out whether enough replicas accept writes.
//!
//! A replica that refuses forwarded records shows only as a missing receipt, like one that has
//! restarted. After a restart the records have to be sent again; for a full or offline replica the job
//! has to wait.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use outrider_proto::frame::Refusal;
use outrider_proto::ids::PgId;
use outrider_proto::layout::StorageNode;

use super::JobStoreInner;
use crate::error::{ClientError, TransportError};

impl JobStoreInner {
    /// Checks the PG again that had too few writable replicas, if there is one.
    pub(super) async fn check_unblocked(&self) -> Result<(), ClientError> {
        let blocked = self.lock().blocked;
        match blocked {
            Some(pg) => self.check_writable([pg].into()).await,
            None => Ok(()),
        }
    }

    /// Fails if one of the PGs cannot make records durable because a replica is full, read-only or offline.
    pub(super) async fn check_writable(&self, pgs: BTreeSet<PgId>) -> Result<(), ClientError> {
        let layout = self.layout()?;
        let nodes = pgs.iter().flat_map(|pg| layout.replicas_of(*pg));
        let nodes: BTreeMap<_, _> = nodes.map(|node| (node.name.as_str(), node)).collect();
        let mut probes = FuturesUnordered::new();
        for (name, node) in nodes {
            let epoch = layout.epoch;
            probes.push(async move {
                (name, async { self.sessions.with(node, epoch).await?.probe().await }.await)
            });
        }
        let needed = usize::from(layout.min_durable.max(1));
        let mut answers = BTreeMap::new();
        while let Some((name, answer)) = probes.next().await {
            answers.insert(name, answer);
            let accepts = |node: &&StorageNode| answers.get(&*node.name) == Some(&Ok(()));
            if pgs.iter().all(|pg| layout.replicas_of(*pg).filter(accepts).count() >= needed) {
                break;
            }
        }
        for pg in pgs {
            let of_pg = || layout.replicas_of(pg).filter_map(|n| answers.get(n.name.as_str()));
            let got = of_pg().filter(|answer| answer.is_ok()).count();
            let refused = |refusal| -> Option<&TransportError> {
                let mut errors = of_pg().filter_map(|answer| answer.as_ref().err());
                errors.find(|error| error.refusal() == Some(refusal))
            };
            // A node that only this host cannot reach may still get the records from another replica.
            let offline = layout.replicas_of(pg).filter(|node| !node.online);
            let mut outages =
                offline.filter_map(|node| answers.get(node.name.as_str())?.as_ref().err());
            if got < needed
                && let Some(last) =
                    refused(Refusal::Full).or(refused(Refusal::Io)).or(outages.next())
            {
                self.lock().blocked = Some(pg);
                return Err(ClientError::TooFewWritable { pg, got, needed, last: last.clone() });
            }
        }
        self.lock().blocked = None;
        Ok(())
    }
}
