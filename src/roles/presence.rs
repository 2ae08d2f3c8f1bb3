//! Asks the storage nodes for every page and chunk of a recovery point. Reads pages only.

use outrider_node::store::ChunkStore;
use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;
use outrider_proto::tree::TreeWalk;

use crate::report::Failure;

/// Pages that are read together. Their chunks are asked for in one request.
const PAGES: usize = 64;

/// The number of records that are not durable on enough storage nodes. Nothing below a missing page
/// is counted. Fails if storage nodes that could have a record do not answer.
pub(crate) async fn missing(store: &dyn ChunkStore, manifest: ChunkId) -> Result<usize, Failure> {
    let (mut walk, mut missing) = (TreeWalk::new([manifest]), 0);
    while let Some(now) = walk.next_pages(PAGES) {
        let there = present(store, &now).await?;
        let mut chunks = Vec::new();
        for record in store.get(&there).await? {
            chunks.extend(walk.visit(&record)?);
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
