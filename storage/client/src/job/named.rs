//! Named records, which are roots and journal entries. They do not belong to a PG, and are stored
//! on so many nodes that every later reader reaches at least one of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use outrider_proto::frame::Space;
use outrider_proto::layout::Layout;
use outrider_proto::record::Record;
use tokio::time::{Instant, timeout_at};

use crate::error::{ClientError, TransportError};
use crate::transport::NamedRecord;

use super::JobStore;
use super::sessions::NodeSession;

/// How long a listing waits for more than `min_durable` nodes, if it needs them to be complete.
/// The journal of a large disk takes longer to list, so they get at least as long as the first took.
const LISTING_TIMEOUT: Duration = Duration::from_secs(5);

/// The answer of [`JobStore::list_named`].
#[derive(Debug, Clone)]
pub struct NamedList {
    /// In key order.
    pub records: Vec<NamedRecord>,
    /// Whether so many nodes answered that one of them took part in every write.
    pub is_complete: bool,
}

impl JobStore {
    /// Stores a record under a name. When this returns, the record is durable on at least
    /// `min_durable` nodes, whose signed receipts are returned. It waits only briefly for further
    /// nodes, which can copy the record from the others.
    ///
    /// # Errors
    /// [`ClientError::Fenced`] as soon as one node has seen a newer fence; [`ClientError::TooFewNodes`].
    pub async fn put_named(
        &self,
        space: Space,
        key: Vec<u8>,
        fence: u64,
        record: Record,
    ) -> Result<Vec<Bytes>, ClientError> {
        let layout = self.inner.layout()?;
        let put = |session: Arc<NodeSession>| {
            let (key, record) = (key.clone(), record.clone());
            async move { session.link().put_named(space, key, fence, record).await }
        };
        let wanted = layout.nodes.len().max(layout.min_durable.into());
        self.ask_all(&layout, space, wanted, |_| self.inner.limits.laggards, put).await
    }

    /// The named records whose key starts with `prefix`. Combines the records of the nodes, and
    /// selects the highest fence for each key.
    ///
    /// # Errors
    /// [`ClientError::TooFewNodes`]: a write would fail, too.
    pub async fn list_named(&self, space: Space, prefix: &[u8]) -> Result<NamedList, ClientError> {
        let layout = self.inner.layout()?;
        let wanted = layout.nodes.len().saturating_sub(layout.min_durable.max(1).into()) + 1;
        let list = |session: Arc<NodeSession>| async move {
            session.link().list_named(space, prefix.to_vec()).await
        };
        let timeout = |quorum_time| LISTING_TIMEOUT.max(quorum_time);
        let lists = self.ask_all(&layout, space, wanted, timeout, list).await?;
        let is_complete = lists.len() >= wanted;
        let mut merged: BTreeMap<Vec<u8>, NamedRecord> = BTreeMap::new();
        for named in lists.into_iter().flatten() {
            let known = merged.get(&named.key).map(|known| known.fence);
            if known.is_none_or(|fence| fence < named.fence) && named.record.verify().is_ok() {
                merged.insert(named.key.clone(), named);
            }
        }
        Ok(NamedList { records: merged.into_values().collect(), is_complete })
    }

    /// Sends a request to all nodes, and collects up to `wanted` answers. After `min_durable` of
    /// them, it waits only for preferred nodes, and no longer than `timeout` of the time so far.
    async fn ask_all<T, F: Future<Output = Result<T, TransportError>>>(
        &self,
        layout: &Layout,
        space: Space,
        wanted: usize,
        timeout: impl Fn(Duration) -> Duration,
        request: impl Fn(Arc<NodeSession>) -> F,
    ) -> Result<Vec<T>, ClientError> {
        let (mut open, mut requests) = (Vec::from_iter(&layout.nodes), FuturesUnordered::new());
        for node in &layout.nodes {
            let request = &request;
            let answer = async move {
                loop {
                    let session = self.inner.sessions.with(node, layout.epoch).await?;
                    match request(Arc::clone(&session)).await {
                        Err(_) if session.is_bypassed() => {}
                        Err(error) if error.ends_session() => {
                            session.give_up(&error);
                            return Err(error);
                        }
                        answer => return answer,
                    }
                }
            };
            requests.push(async move { (node, answer.await) });
        }
        let needed = usize::from(layout.min_durable.max(1)).min(wanted);
        let (mut answers, mut last, began, mut quorum_at) =
            (Vec::new(), None, Instant::now(), None);
        while answers.len() < wanted {
            let next = if answers.len() < needed {
                requests.next().await
            } else {
                let at = *quorum_at.get_or_insert_with(Instant::now);
                let timeout = timeout(at - began);
                // A node that was misjudged is about as fast as the others.
                let is_expected = open.iter().any(|node| self.inner.health.is_preferred(node));
                let wait = if is_expected { timeout } else { timeout.min(at - began) };
                timeout_at(at + wait, requests.next()).await.ok().flatten()
            };
            let Some((node, answer)) = next else { break };
            open.retain(|other| other.name != node.name);
            match answer {
                Ok(answer) => answers.push(answer),
                Err(error) => {
                    if let Some(refused @ ClientError::Fenced { .. }) =
                        ClientError::final_refusal(&error)
                    {
                        return Err(refused);
                    }
                    last = Some(error);
                }
            }
        }
        if answers.len() >= needed {
            return Ok(answers);
        }
        let refused = last.as_ref().and_then(ClientError::final_refusal);
        Err(refused.unwrap_or(ClientError::TooFewNodes { space, got: answers.len(), needed, last }))
    }
}
