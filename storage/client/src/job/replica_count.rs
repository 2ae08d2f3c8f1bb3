//! Counts the nodes that hold a record.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;

use crate::error::ClientError;

use super::JobStore;

impl JobStore {
    /// For each id, the number of nodes that hold it durably, whether they are its replicas or not.
    /// For coordinators only.
    ///
    /// Nodes in `unreachable` are not asked, and those that fail or exceed `timeout` are added to it.
    ///
    /// # Errors
    /// [`ClientError::NoLayout`].
    pub async fn count_copies(
        &self,
        ids: &[ChunkId],
        unreachable: &mut BTreeSet<String>,
        timeout: Duration,
    ) -> Result<Vec<u8>, ClientError> {
        let layout = self.inner.layout()?;
        let epoch = layout.epoch;
        let mut questions = Vec::new();
        for node in layout.readable_nodes().filter(|node| !unreachable.contains(&node.name)) {
            let question = async move {
                let session = self.inner.sessions.with(node, epoch).await?;
                session.link().have_local(ids.to_vec()).await
            };
            questions.push(async move { (node, tokio::time::timeout(timeout, question).await) });
        }

        let mut counts = vec![0u8; ids.len()];
        for (node, answer) in join_all(questions).await {
            match answer {
                Ok(Ok(answers)) => {
                    for (count, answer) in counts.iter_mut().zip(answers) {
                        *count = count.saturating_add(u8::from(answer == Presence::Yes));
                    }
                }
                Ok(Err(_)) | Err(_) => drop(unreachable.insert(node.name.clone())),
            }
        }
        Ok(counts)
    }
}
