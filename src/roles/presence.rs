//! Asks the storage nodes for every page and chunk of a recovery point. Reads pages only.

use std::collections::HashSet;

use outrider_node::store::ChunkStore;
use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;
use outrider_proto::page::Links;

use crate::report::Failure;

/// Pages that are read together. Their chunks are asked for in one request.
const PAGES: usize = 64;

/// The number of records that are not durable on enough storage nodes. Nothing below a missing page
/// is counted. Fails if storage nodes that could have a record do not answer.
pub(crate) async fn missing(store: &dyn ChunkStore, manifest: ChunkId) -> Result<usize, Failure> {
    let (mut pages, mut seen, mut missing) = (vec![manifest], HashSet::new(), 0);
    while !pages.is_empty() {
        // The last pages first, so that the list stays short.
        let now = pages.split_off(pages.len().saturating_sub(PAGES));
        let there = present(store, &now).await?;
        let mut chunks = Vec::new();
        for record in store.get(&there).await? {
            for link in Links::decode(record.clear())?.children() {
                if link.level == 0 {
                    chunks.push(link.id);
                } else if seen.insert(link.id) {
                    pages.push(link.id);
                }
            }
        }
        missing += now.len() - there.len() + chunks.len() - present(store, &chunks).await?.len();
    }
    Ok(missing)
}

async fn present(store: &dyn ChunkStore, ids: &[ChunkId]) -> Result<Vec<ChunkId>, Failure> {
    let answers = store.have(ids).await?;
    if answers.contains(&Presence::Unknown) {
        return Err(Failure::new(
            "some storage nodes do not answer; see `outrider status`, and try again when they run",
        ));
    }
    let there = ids.iter().zip(answers).filter(|(_, answer)| *answer == Presence::Yes);
    Ok(there.map(|(id, _)| *id).collect())
}
