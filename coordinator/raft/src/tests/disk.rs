//! Power cuts: log and snapshots on a disk that loses what was not synced.

use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{RaftLogReader, RaftSnapshotBuilder, Vote};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::entry;
use super::lossy::LossyDisk;
use crate::store::RaftStore;
use crate::{Entry, LogId};

/// What openraft was promised to be on disk.
#[derive(Debug, Clone, Default, PartialEq)]
struct AcknowledgedWrites {
    vote: Option<Vote<u64>>,
    purged: Option<LogId>,
    entries: Vec<Entry>,
}

fn of_term(term: u64, index: u64) -> Entry {
    let leader_id = openraft::CommittedLeaderId::new(term, 1);
    Entry { log_id: LogId::new(leader_id, index), ..entry(index) }
}

impl AcknowledgedWrites {
    /// Takes one random step. Returns the state that it would have led to if the power failed
    /// during it.
    async fn step(
        &mut self,
        store: &mut RaftStore,
        term: u64,
        random: &mut StdRng,
    ) -> Option<Self> {
        let mut after = self.clone();
        let next = self.entries.last().map(|e| e.log_id).or(self.purged);
        let next = next.map_or(0, |id| id.index + 1);
        let done = match random.random_range(0..10) {
            0 => {
                after.vote = Some(Vote::new(term, random.random_range(1..4)));
                store.log.save_vote(&after.vote.expect("set")).await
            }
            1 if !self.entries.is_empty() => {
                let since = random.random_range(0..self.entries.len());
                let id = self.entries[since].log_id;
                after.entries.truncate(since);
                store.log.truncate(id).await
            }
            2 if self.entries.len() > 20 => {
                let upto = random.random_range(0..self.entries.len());
                let id = self.entries[upto].log_id;
                // The snapshot may be later than what was purged.
                let last = store.replica.with_applied(|applied| applied.last);
                let new = self.entries[..=upto].iter().filter(|entry| Some(entry.log_id) > last);
                store.machine.apply(new.cloned().collect::<Vec<_>>()).await.expect("applied");
                if store.machine.build_snapshot().await.is_err() {
                    return Some(after);
                }
                after.entries.drain(..=upto);
                after.purged = Some(id);
                store.log.purge(id).await
            }
            _ => {
                let new: Vec<_> =
                    (next..next + random.random_range(1..9)).map(|i| of_term(term, i)).collect();
                after.entries.extend(new.clone());
                store.log.blocking_append(new).await
            }
        };
        match done {
            Ok(()) => {
                *self = after;
                None
            }
            Err(_) => Some(after),
        }
    }

    async fn read(store: &mut RaftStore) -> Self {
        let vote = store.log.read_vote().await.expect("read");
        let purged = store.log.get_log_state().await.expect("read").last_purged_log_id;
        Self { vote, purged, entries: store.log.try_get_log_entries(..).await.expect("read") }
    }
}

#[tokio::test]
async fn a_power_cut_takes_nothing_that_was_acknowledged_and_no_log_for_a_damaged_one() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().expect("a directory");
        drop(super::open(dir.path()));
        let mut promised = AcknowledgedWrites::default();
        for term in 1..4 {
            let disk = LossyDisk::until(random.random_range(5..60), seed);
            // The power may also fail during the start.
            let mut after = None;
            if let Ok(mut store) = RaftStore::open_on(&disk.shared(), dir.path(), 1) {
                assert_eq!(
                    AcknowledgedWrites::read(&mut store).await,
                    promised,
                    "seed {seed}, term {term}"
                );
                while after.is_none() {
                    after = promised.step(&mut store, term, &mut random).await;
                }
            }
            disk.cut();
            let disk = LossyDisk::until(u32::MAX, seed);
            let mut store =
                RaftStore::open_on(&disk.shared(), dir.path(), 1).unwrap_or_else(|error| {
                    panic!(
                        "seed {seed}, term {term}: {error}: {:?}",
                        std::error::Error::source(&error)
                    )
                });
            let found = AcknowledgedWrites::read(&mut store).await;
            // Any part of the unacknowledged entries may be there, counted from their start.
            let after = after.unwrap_or_else(|| promised.clone());
            let appended = after.entries.starts_with(&promised.entries)
                && found.entries.starts_with(&promised.entries)
                && after.entries.starts_with(&found.entries)
                && (found.vote, found.purged) == (promised.vote, promised.purged);
            assert!(
                found == promised || found == after || appended,
                "seed {seed}, term {term}: {promised:#?}\n{found:#?}"
            );
            let (last, hosts) =
                store.replica.with_applied(|a| (a.last, a.state.hosts.len() as u64));
            assert!(
                last >= found.purged,
                "seed {seed}, term {term}: the snapshot holds what was purged"
            );
            let all = last.map_or(0, |id| id.index + 1);
            assert!(hosts >= all, "seed {seed}, term {term}: {hosts} of {all}");
            promised = found;
        }
    }
}
