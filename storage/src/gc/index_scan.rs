//! A pass over the whole index. Decoding it is most of a GC run in a large store, so two threads read a half each.

use std::collections::VecDeque;
use std::sync::Arc;

use outrider_process::runtime::blocking;
use outrider_proto::ids::ChunkId;

use super::{ENTRY_BATCH, GcError};
use crate::error::StoreError;
use crate::index::Location;
use crate::store::Store;

const MIDDLE: ChunkId = ChunkId([128; 32]);
const LAST: ChunkId = ChunkId([255; 32]);

type Entries = Vec<(ChunkId, Location)>;

/// Gives each entry once that is in the index throughout. It may have been moved or removed since it was read.
pub(super) struct IndexScan<'a> {
    store: &'a Arc<Store>,
    /// The next batch of each half, with the end of that half.
    reads: VecDeque<(blocking::Task<Result<Entries, StoreError>>, ChunkId)>,
}

impl<'a> IndexScan<'a> {
    pub(super) fn start(store: &'a Arc<Store>) -> Self {
        let mut scan = Self { store, reads: VecDeque::new() };
        scan.read(ChunkId::HOLE, MIDDLE);
        scan.read(MIDDLE, LAST);
        scan
    }

    pub(super) async fn next(&mut self) -> Result<Option<Entries>, GcError> {
        while let Some((read, end)) = self.reads.pop_front() {
            let entries = read.await.map_err(std::io::Error::other)??;
            if let Some((last, _)) = entries.last() {
                self.read(*last, end);
                return Ok(Some(entries));
            }
        }
        Ok(None)
    }

    fn read(&mut self, after: ChunkId, end: ChunkId) {
        let store = Arc::clone(self.store);
        self.reads
            .push_back((blocking::spawn(move || store.entries(after, end, ENTRY_BATCH)), end));
    }
}

#[cfg(test)]
mod tests {
    use outrider_format::entry::Provenance;
    use outrider_proto::ids::{FabricId, JobId, LayoutEpoch, PgId};
    use outrider_proto::record::Kind;

    use super::*;
    use crate::store::{Append, StoreConfig};

    #[tokio::test]
    async fn every_id_comes_once_also_at_the_ends_of_halves_and_batches() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = Arc::new(
            Store::open(dir.path(), StoreConfig::new(FabricId::random(), "s1".to_owned()))
                .expect("opened"),
        );
        let hashed = (0..3 * ENTRY_BATCH).map(|n| ChunkId(blake3::hash(&n.to_le_bytes()).into()));
        let mut ids: Vec<_> = hashed
            .chain([ChunkId::HOLE, MIDDLE].map(|mut id| {
                id.0[31] += 1;
                id
            }))
            .chain([MIDDLE, LAST])
            .collect();
        let provenance = Provenance {
            layout_epoch: LayoutEpoch(1),
            incarnation: store.incarnation(),
            job: JobId::random(),
            pg: PgId(0),
        };
        let sealer = crate::gc::tests::sealer();
        let records = ids.iter().map(|id| sealer.seal(Kind::Data, *id, &[], &[]).expect("sealed"));
        store
            .append(records.map(|record| Append { provenance, record }).collect())
            .await
            .expect("stored");
        store.sync().await.expect("indexed");

        let (mut scan, mut found) = (IndexScan::start(&store), Vec::new());
        while let Some(entries) = scan.next().await.expect("read") {
            found.extend(entries.into_iter().map(|(id, _)| id));
        }
        found.sort();
        ids.sort();
        assert_eq!(found, ids);
    }
}
