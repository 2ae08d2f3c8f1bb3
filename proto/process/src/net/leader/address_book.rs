//! The coordinators' addresses that a client knows, and the file that keeps them across restarts.
//! The file is only a cache: nothing fails or waits for long because of it.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_proto::rpc::FindLeaderReply;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, oneshot};
use tokio::time::Instant;

use crate::io::fs;

const FILE_NAME: &str = "coordinators.json";
/// How long a caller waits for the file.
const FILE_TIMEOUT: Duration = Duration::from_secs(1);
/// An address counts as unreachable when a question has had no answer for this long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The configured addresses, and those that a client has remembered in `dir`. Writes nothing.
pub async fn known_coordinators(configured: &[String], dir: &Path) -> Vec<String> {
    let mut book = AddressBook::new(configured.to_vec());
    book.recall(AddressFile::new(dir).read().await);
    book.addresses()
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddressLists {
    configured: Vec<String>,
    learned: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct AddressBook {
    lists: AddressLists,
    /// The fabric's generation when the addresses were learned.
    generation: u64,
    /// The coordinator behind each address.
    ids: HashMap<String, u64>,
    unanswered_since: HashMap<String, Instant>,
}

impl AddressBook {
    pub(super) fn new(configured: Vec<String>) -> Self {
        Self { lists: AddressLists { configured, learned: Vec::new() }, ..Self::default() }
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        let mut seen = HashSet::new();
        let all = self.lists.configured.iter().chain(&self.lists.learned);
        all.filter(|address| seen.insert(*address)).cloned().collect()
    }

    pub(super) fn stored(&self) -> AddressLists {
        self.lists.clone()
    }

    /// Takes what an earlier process has learned, unless the configuration now points elsewhere,
    /// as after a recovery or in a copy of the fabric.
    pub(super) fn recall(&mut self, stored: AddressLists) {
        let mut before = stored.configured.iter().chain(&stored.learned);
        if self.lists.learned.is_empty() && before.any(|it| self.lists.configured.contains(it)) {
            self.lists.learned = stored.learned;
        }
    }

    /// Records a question. Returns the coordinators that answer at none of their addresses.
    pub(super) fn asking(&mut self, address: &str, now: Instant) -> Vec<u64> {
        self.unanswered_since.entry(address.to_owned()).or_insert(now);
        let mut unreachable: BTreeSet<u64> = self.ids.values().copied().collect();
        for (address, id) in &self.ids {
            if self.unanswered_since.get(address).is_none_or(|at| now - *at < ANSWER_TIMEOUT) {
                unreachable.remove(id);
            }
        }
        unreachable.into_iter().collect()
    }

    pub(super) fn answered(&mut self, address: &str, reply: Option<&FindLeaderReply>) {
        self.unanswered_since.remove(address);
        let Some(reply) = reply.filter(|reply| reply.generation >= self.generation) else { return };
        // A follower's list may be out of date.
        if reply.leads || self.lists.learned.is_empty() {
            self.generation = reply.generation;
            self.lists.learned = reply.coordinators.iter().map(|it| it.address.clone()).collect();
            self.ids.retain(|address, _| self.lists.configured.contains(address));
        }
        self.ids.extend(reply.coordinators.iter().map(|it| (it.address.clone(), it.id)));
        self.ids.insert(address.to_owned(), reply.id);
    }
}

#[derive(Debug)]
pub(super) struct AddressFile {
    path: PathBuf,
    /// Locked during I/O, so that a hung disk holds only one thread.
    state: Arc<Mutex<FileState>>,
}

#[derive(Debug, Default)]
struct FileState {
    content: Option<AddressLists>,
    has_warned: bool,
}

impl AddressFile {
    pub(super) fn new(dir: &Path) -> Self {
        Self { path: dir.join(FILE_NAME), state: Arc::default() }
    }

    /// Empty if the file is missing or damaged, or while it hangs.
    pub(super) async fn read(&self) -> AddressLists {
        if self.content().is_none() {
            self.on_thread(|path, state| {
                let bytes = std::fs::read(path).unwrap_or_default();
                state.content = Some(serde_json::from_slice(&bytes).unwrap_or_default());
            })
            .await;
        }
        self.content().unwrap_or_default()
    }

    pub(super) async fn write(&self, lists: AddressLists) {
        if lists.learned.is_empty() || self.content().as_ref() == Some(&lists) {
            return;
        }
        let Ok(bytes) = serde_json::to_vec(&lists) else { return };
        self.on_thread(move |path, state| match fs::write_atomic(path, &bytes) {
            Ok(()) => state.content = Some(lists),
            Err(_) if std::mem::replace(&mut state.has_warned, true) => {}
            Err(error) => tracing::info!(
                %error,
                "cannot save the coordinators' addresses; list all of them in `coordinators`"
            ),
        })
        .await;
    }

    fn content(&self) -> Option<AddressLists> {
        self.state.try_lock().ok()?.content.clone()
    }

    /// Not on the runtime's threads for blocking work, which a process awaits when it ends.
    async fn on_thread(&self, work: impl FnOnce(&Path, &mut FileState) + Send + 'static) {
        let Ok(mut state) = Arc::clone(&self.state).try_lock_owned() else { return };
        let (path, (done, ended)) = (self.path.clone(), oneshot::channel::<()>());
        let _ = std::thread::Builder::new().name("address file".to_owned()).spawn(move || {
            work(&path, &mut state);
            drop((state, done));
        });
        let _ = tokio::time::timeout(FILE_TIMEOUT, ended).await;
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::rpc::CoordinatorAddress;

    use super::*;

    fn reply(ids: &[u64], leads: bool, generation: u64) -> FindLeaderReply {
        let all = ids.iter().map(|id| CoordinatorAddress { id: *id, address: format!("c{id}") });
        let coordinators = all.collect();
        FindLeaderReply { id: ids[0], leads, generation, coordinators, leader: String::new() }
    }

    #[test]
    fn only_a_current_leader_replaces_learned_addresses_and_none_the_configured_ones() {
        let mut book = AddressBook::new(vec!["c1".into()]);
        book.answered("c1", Some(&reply(&[1, 2], false, 1)));
        assert_eq!(book.addresses(), ["c1", "c2"]);
        book.answered("c3", Some(&reply(&[3, 4], true, 1)));
        book.answered("c1", Some(&reply(&[1, 2], false, 1)));
        book.answered("c9", Some(&reply(&[9], true, 0)));
        assert_eq!(book.addresses(), ["c1", "c3", "c4"]);
        for (configured, known) in [("c1", 3), ("c4", 2), ("elsewhere", 1)] {
            let mut restarted = AddressBook::new(vec![configured.into()]);
            restarted.recall(book.stored());
            assert_eq!(restarted.addresses().len(), known, "{configured}");
        }
    }

    #[test]
    fn a_coordinator_is_unreachable_when_none_of_its_addresses_answers() {
        let (mut book, now) = (AddressBook::new(vec!["nat".into()]), Instant::now());
        book.answered("nat", Some(&reply(&[1, 2, 3], true, 0)));
        assert!(book.asking("c1", now).is_empty() && book.asking("c2", now).is_empty());
        assert_eq!(book.asking("c3", now + ANSWER_TIMEOUT), [2]);
        book.answered("c2", None);
        assert!(book.asking("c3", now + ANSWER_TIMEOUT).is_empty());
    }

    #[tokio::test]
    async fn a_damaged_or_hung_file_leaves_the_configured_addresses() {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::write(dir.path().join(FILE_NAME), b"{\"learned\":[\xff").expect("written");
        assert_eq!(known_coordinators(&["c1".into()], dir.path()).await, ["c1"]);

        let file = AddressFile::new(dir.path());
        let (_release, hung) = oneshot::channel::<()>();
        file.on_thread(|_, _| _ = hung.blocking_recv()).await;
        file.write(AddressLists { configured: Vec::new(), learned: vec!["c2".into()] }).await;
        assert_eq!(file.read().await, AddressLists::default());
    }
}
