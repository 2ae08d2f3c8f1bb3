//! Counts the nodes that hold a record.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;

use crate::error::ClientError;

use super::JobStore;

/// The first protocol version whose nodes tell coordinators what they hold.
const ANSWERS_COORDINATORS: u16 = 5;

impl JobStore {
    /// For each id, the number of nodes that hold it durably, whether they are its replicas or not.
    /// For coordinators only.
    ///
    /// Nodes in `unreachable` are not asked, and those that fail or exceed `timeout` are added to it.
    /// With nodes of older releases, the numbers may be too low.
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
                if session.link().opened().version < ANSWERS_COORDINATORS {
                    return Ok(None);
                }
                session.link().have_local(ids.to_vec()).await.map(Some)
            };
            questions.push(async move { (node, tokio::time::timeout(timeout, question).await) });
        }
        let (mut counts, mut older) = (vec![0u8; ids.len()], false);
        for (node, answer) in join_all(questions).await {
            match answer {
                Ok(Ok(Some(answers))) => {
                    for (count, answer) in counts.iter_mut().zip(answers) {
                        *count = count.saturating_add(u8::from(answer == Presence::Yes));
                    }
                }
                Ok(Ok(None)) => older = true,
                Ok(Err(_)) | Err(_) => drop(unreachable.insert(node.name.clone())),
            }
        }
        if older {
            // These nodes tell only whether a record is durable.
            let answers = self.have(ids).await.unwrap_or_default();
            for (index, count) in counts.iter_mut().enumerate() {
                if answers.get(index) == Some(&Presence::Yes) {
                    *count = (*count).max(layout.min_durable.max(1));
                }
            }
        }
        Ok(counts)
    }
}
