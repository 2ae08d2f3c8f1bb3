//! Restricts a member that does not know everything it has promised.
//!
//! A member that lost its disk gave votes and acknowledged entries that it no longer knows of. The
//! same holds if its database is damaged or was rolled back to an older copy. If it voted and
//! acknowledged right away, a change that a quorum had confirmed could be lost, and a term could
//! have two leaders (openraft's FAQ shows how). So the member first asks every other member. If the
//! fabric is new, it starts with them. Otherwise it accepts nothing from terms before the latest
//! that any of them has seen, and gives no vote until it has applied everything that any of them
//! held when it asked. Until then, a file on disk records that the member is returning.
//!
//! A member cannot detect by itself that it was rolled back. So at its start, each member asks the
//! others what they know it to have acknowledged (see [`crate::memory`]). It does not wait for
//! unreachable members: two of three must be able to continue without the third.
//!
//! What only one member knows can still be lost; the others then continue without it. A member that
//! holds a committed entry which its leader does not have sets its folder aside and joins again,
//! see [`Admission::agrees`].

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use openraft::{BasicNode, RaftMetrics, Vote};
use outrider_process::io::fs::{self, FsError};
use outrider_process::runtime::blocking;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::log::HardState;
use crate::log_store::LogStore;
use crate::memory::{AcknowledgedPosition, PeerAcknowledgements};
use crate::replica::Replica;
use crate::{LogId, frame};

/// What a member reports about itself and others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberKnowledge {
    /// The latest term that the member has seen.
    pub(super) term: u64,
    /// Index of the member's last entry.
    pub(super) last_log: Option<u64>,
    /// False if the member has lost what it once knew, or has just started a new database.
    pub(super) remembers: bool,
    /// False until the member knows whether it was rolled back.
    pub(super) settled: bool,
    /// What the member knows others to have acknowledged.
    pub(super) others: BTreeMap<u64, AcknowledgedPosition>,
}

impl MemberKnowledge {
    /// Whether a leader has written entries. The first entry is the membership that each member
    /// writes by itself.
    fn has_begun(&self) -> bool {
        self.last_log.is_some_and(|index| index > 0)
    }
}

/// How far a member may take part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Participation {
    /// The member knows everything it has promised.
    Full,
    /// The database is intact but may have been rolled back; the others have not been asked.
    Asking,
    /// The database is empty, and the others have not answered.
    Empty,
    /// The database is older than what the member acknowledged, and not all others have answered.
    SetBack,
    /// The member takes part within bounds.
    Returning(ReturnBounds),
    /// The leader lacks entries that this member knows to be committed. The member must be
    /// restarted.
    Contradicted,
}

/// The bounds of a returning member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReturnBounds {
    /// The latest term that any other member has seen.
    pub(super) term: u64,
    /// The last entry that any other member held. `None` if the fabric is new.
    pub(super) last_log: Option<u64>,
}

/// The part of [`Participation`] that must survive a restart, in a file of the member's folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StoredParticipation {
    /// [`Participation::SetBack`].
    SetBack,
    /// [`Participation::Returning`].
    Returning(ReturnBounds),
    /// [`Participation::Contradicted`]: the next start sets the folder aside and creates an empty one.
    Contradicted,
}

impl StoredParticipation {
    pub(super) fn path(dir: &Path) -> PathBuf {
        dir.join("standing")
    }

    /// # Errors
    /// The I/O error; `InvalidData` if the file is damaged.
    pub(super) fn load(dir: &Path) -> io::Result<Option<Self>> {
        frame::load(&Self::path(dir))
    }

    /// # Errors
    /// [`FsError`].
    pub(super) fn save(self, dir: &Path) -> Result<(), FsError> {
        frame::save(&Self::path(dir), &self)
    }
}

/// What follows from the answers of all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AdmissionVerdict {
    /// Take part within these bounds.
    Return(ReturnBounds),
    /// The fabric exists, and more than one member has lost what it knew.
    TooMuchLost,
}

/// Decides how a member that does not know its promises may return. `empty`: its database holds
/// nothing. Pure.
pub(super) fn judge(empty: bool, others: &[MemberKnowledge]) -> AdmissionVerdict {
    if empty && !others.iter().any(MemberKnowledge::has_begun) {
        return AdmissionVerdict::Return(ReturnBounds { term: 0, last_log: None });
    }
    if !others.iter().all(|known| known.remembers) {
        return AdmissionVerdict::TooMuchLost;
    }
    let term = others.iter().map(|known| known.term).max().unwrap_or(0);
    let last_log = others.iter().filter_map(|known| known.last_log).max();
    AdmissionVerdict::Return(ReturnBounds { term, last_log })
}

/// What others know member `id` to have acknowledged although it no longer holds it. Pure.
pub(super) fn forgotten(
    id: u64,
    holds: &AcknowledgedPosition,
    others: &[MemberKnowledge],
) -> Option<AcknowledgedPosition> {
    let known = others.iter().filter_map(|known| known.others.get(&id));
    known.copied().find(|known| !holds.covers(known))
}

/// Why a request of another member is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum AdmissionRefusal {
    /// The others have not been asked.
    #[error(
        "this member has just started, and asks the others whether its database was rolled back"
    )]
    Asking,
    /// The database is empty, and the others have not answered.
    #[error("this member's database is empty: it asks all other members first")]
    Empty,
    /// The database was rolled back, and not all others have answered.
    #[error("this member's database was rolled back: it asks all other members first")]
    SetBack,
    /// The request is from a term in which this member may have made promises.
    #[error("this member lost its database and takes nothing of term {0} or before")]
    OldTerm(u64),
    /// This member has not caught up.
    #[error("this member lost its database and gives no vote before it has entry {0}")]
    Behind(u64),
    /// The leader lacks entries that are committed here.
    #[error("this member holds committed entries that the leader does not have; it joins again")]
    Contradicted,
}

/// The member's standing, in memory and on disk.
pub(super) struct Admission {
    dir: PathBuf,
    log: LogStore,
    replica: Replica,
    memory: PeerAcknowledgements,
    now: Mutex<AdmissionState>,
    full: watch::Sender<bool>,
}

#[derive(Debug)]
struct AdmissionState {
    standing: Participation,
    /// Set when Raft has stopped. Connections that outlive Raft must not write into the folder.
    closed: bool,
}

impl Admission {
    /// `kept`: the standing recorded in the folder. `new`: the database holds no vote, no entry and
    /// no snapshot.
    pub(super) fn new(
        dir: PathBuf,
        log: LogStore,
        replica: Replica,
        kept: Option<StoredParticipation>,
        new: bool,
    ) -> Self {
        let standing = match kept {
            Some(StoredParticipation::Returning(bounds)) => Participation::Returning(bounds),
            Some(StoredParticipation::SetBack) => Participation::SetBack,
            Some(StoredParticipation::Contradicted) => Participation::Contradicted,
            None if new => Participation::Empty,
            None => Participation::Asking,
        };
        let memory = PeerAcknowledgements::open(&dir);
        let now = Mutex::new(AdmissionState { standing, closed: false });
        Self { dir, log, replica, memory, now, full: watch::Sender::new(false) }
    }

    /// Whether this member takes part without bounds.
    pub(super) fn full(&self) -> watch::Receiver<bool> {
        self.full.subscribe()
    }

    pub(super) fn participation(&self) -> Participation {
        self.lock().standing
    }

    /// Whether the next start creates an empty folder. If a snapshot revealed the contradiction, it
    /// may be recorded on disk only.
    pub(super) fn is_contradicted(&self) -> bool {
        self.participation() == Participation::Contradicted
            || matches!(
                StoredParticipation::load(&self.dir),
                Ok(Some(StoredParticipation::Contradicted))
            )
    }

    pub(super) fn is_closed(&self) -> bool {
        self.lock().closed
    }

    /// Releases the folder: nothing is written to it from now on.
    pub(super) fn close(&self) {
        self.lock().closed = true;
        self.log.close();
    }

    /// What this member reports to another one that asks.
    pub(super) fn known(&self, metrics: &RaftMetrics<u64, BasicNode>) -> MemberKnowledge {
        self.memory.note(metrics);
        let standing = self.participation();
        MemberKnowledge {
            term: metrics.current_term,
            last_log: metrics.last_log_index,
            remembers: matches!(standing, Participation::Full | Participation::Asking),
            settled: standing != Participation::Asking,
            others: self.memory.others(),
        }
    }

    /// What others have acknowledged.
    pub(super) fn memory(&self) -> &PeerAcknowledgements {
        &self.memory
    }

    /// Writes what others have acknowledged, if it has changed. Blocks.
    ///
    /// # Errors
    /// [`FsError`].
    pub(super) fn save_memory(&self) -> Result<(), FsError> {
        if self.lock().closed { Ok(()) } else { self.memory.save() }
    }

    /// What this member has on disk.
    pub(super) fn holds(&self) -> AcknowledgedPosition {
        let heard = self.log.index().heard;
        AcknowledgedPosition {
            term: heard.vote.map_or(0, |vote| vote.leader_id.term),
            last: heard.highest.max(self.replica.with_applied(|applied| applied.last)),
        }
    }

    /// Whether this member may accept entries or a snapshot from a leader of this term.
    pub(super) fn takes(&self, term: u64) -> Result<(), AdmissionRefusal> {
        match self.participation() {
            Participation::Full => Ok(()),
            Participation::Returning(bounds) if term < bounds.term => {
                Err(AdmissionRefusal::OldTerm(term))
            }
            Participation::Returning(_) => Ok(()),
            lost => Err(lost.refusal()),
        }
    }

    /// Whether this member may answer a candidate.
    pub(super) fn votes(&self) -> Result<(), AdmissionRefusal> {
        match self.participation() {
            Participation::Full | Participation::Returning(ReturnBounds { last_log: None, .. }) => {
                Ok(())
            }
            Participation::Returning(ReturnBounds { last_log: Some(index), .. }) => {
                Err(AdmissionRefusal::Behind(index))
            }
            lost => Err(lost.refusal()),
        }
    }

    /// Checks that a leader's entries agree with what this member knows to be committed. A leader
    /// that was elected by members with complete data has all of it. A leader that was elected by
    /// members that had lost data does not, and openraft would follow it or panic.
    ///
    /// `theirs` lists entries that the leader has.
    ///
    /// # Errors
    /// [`AdmissionRefusal::Contradicted`]. This member then refuses all requests, and its next start creates
    /// an empty folder.
    pub(super) fn agrees(
        &self,
        vote: &Vote<u64>,
        theirs: impl IntoIterator<Item = LogId>,
    ) -> Result<(), AdmissionRefusal> {
        // Read the committed entry first, so that `vote` is compared with a vote that is at least
        // as late.
        let Some(committed) = self.replica.with_applied(|applied| applied.last) else {
            return Ok(());
        };
        let contradiction = {
            let index = self.log.index();
            if is_outdated(vote, &index.heard) {
                return Ok(());
            }
            let purged = index.heard.purged;
            theirs.into_iter().filter(|theirs| theirs.index <= committed.index).find(|theirs| {
                match index.id_at(theirs.index) {
                    Some(ours) => ours != *theirs,
                    // Terms never decrease along a log.
                    None => purged.is_some_and(|purged| theirs.leader_id > purged.leader_id),
                }
            })
        };
        match contradiction {
            None => Ok(()),
            Some(theirs) => {
                tracing::error!(
                    %theirs, %committed,
                    "this coordinator holds committed entries that the leader does not have: the others were rolled back, or lost their \
                     databases. It keeps its folder aside and joins anew. Recovery points that are missing now are still in storage"
                );
                self.contradicted();
                Err(AdmissionRefusal::Contradicted)
            }
        }
    }

    /// Handles a leader's request to a member whose own log lists it as the only voter. No other
    /// leader can have been elected in that fabric. So this member lost its folder and started a
    /// fabric of its own, because its configuration lists no other member. Entries of the two
    /// fabrics may have the same indexes and terms but different content, so [`Self::agrees`] could
    /// not tell them apart.
    /// # Errors
    /// [`AdmissionRefusal::Contradicted`], as [`Self::agrees`].
    pub(super) fn strays(&self, vote: &Vote<u64>) -> Result<(), AdmissionRefusal> {
        if is_outdated(vote, &self.log.index().heard) {
            return Ok(());
        }
        tracing::error!(
            leader = vote.leader_id.node_id,
            "this coordinator began a fabric of its own, and another coordinator leads the fabric already. It keeps its folder aside"
        );
        self.contradicted();
        Err(AdmissionRefusal::Contradicted)
    }

    /// Whether this member's folder was set aside before because the others continued without it.
    pub(super) fn gave_way(&self) -> bool {
        let kept = |name: std::ffi::OsString| {
            name.to_str().is_some_and(|name| name.starts_with("raft-contradicted-"))
        };
        let entries = self.dir.parent().and_then(|data_dir| std::fs::read_dir(data_dir).ok());
        entries.into_iter().flatten().flatten().any(|entry| kept(entry.file_name()))
    }

    fn contradicted(&self) {
        let mut now = self.lock();
        if now.closed || now.standing == Participation::Contradicted {
            return;
        }
        now.standing = Participation::Contradicted;
        drop(now);
        if let Err(error) = StoredParticipation::Contradicted.save(&self.dir) {
            // The contradiction is detected again after the next start.
            tracing::error!(%error, "the folder is not kept aside yet");
        }
        self.full.send_modify(|full| *full = false);
    }

    /// Ends [`Participation::Asking`] if no other member knows this one to have acknowledged more than
    /// it holds.
    pub(super) fn settled(&self) {
        let mut now = self.lock();
        if now.standing == Participation::Asking {
            now.standing = Participation::Full;
            drop(now);
            self.full.send_replace(true);
        }
    }

    /// Records that this member was rolled back. Durable when it returns, because the members that
    /// know it may be unreachable at the next start.
    pub(super) async fn set_back(&self) -> Result<(), FsError> {
        self.keep(StoredParticipation::SetBack, Participation::SetBack).await
    }

    /// Starts the return within these bounds. Durable when it returns. Does nothing after
    /// [`Self::close`].
    pub(super) async fn begin(&self, bounds: ReturnBounds) -> Result<(), FsError> {
        self.keep(StoredParticipation::Returning(bounds), Participation::Returning(bounds)).await
    }

    async fn keep(
        &self,
        kept: StoredParticipation,
        standing: Participation,
    ) -> Result<(), FsError> {
        if self.lock().closed {
            return Ok(());
        }
        let dir = self.dir.clone();
        blocking::run(move || kept.save(&dir)).await?;
        self.lock().standing = standing;
        Ok(())
    }

    /// Ends the return once the last entry in the bounds is applied here. Returns whether it has
    /// ended.
    pub(super) async fn applied(&self, index: u64) -> Result<bool, FsError> {
        let Participation::Returning(bounds) = self.participation() else { return Ok(true) };
        // A new fabric has started with the first entry that a leader wrote.
        if index < bounds.last_log.unwrap_or(1) || self.lock().closed {
            return Ok(false);
        }
        let (dir, path) = (self.dir.clone(), StoredParticipation::path(&self.dir));
        blocking::run(move || {
            std::fs::remove_file(&path).map_err(FsError::io("remove", &path))?;
            fs::sync_dir(&dir)
        })
        .await?;
        self.lock().standing = Participation::Full;
        self.full.send_replace(true);
        Ok(true)
    }

    fn lock(&self) -> MutexGuard<'_, AdmissionState> {
        // Ignore poisoning: only plain assignments happen while the lock is held.
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Participation {
    /// Why a member with this standing refuses everything.
    fn refusal(self) -> AdmissionRefusal {
        match self {
            Self::SetBack => AdmissionRefusal::SetBack,
            Self::Contradicted => AdmissionRefusal::Contradicted,
            Self::Asking | Self::Full => AdmissionRefusal::Asking,
            Self::Empty | Self::Returning(_) => AdmissionRefusal::Empty,
        }
    }
}

/// Whether a vote is older than one already given. openraft refuses it.
fn is_outdated(vote: &Vote<u64>, heard: &HardState) -> bool {
    heard.vote.is_some_and(|heard| vote.partial_cmp(&heard).is_none_or(Ordering::is_lt))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::RaftStore;

    fn known(term: u64, last_log: Option<u64>, remembers: bool) -> MemberKnowledge {
        MemberKnowledge { term, last_log, remembers, settled: true, others: BTreeMap::new() }
    }

    #[test]
    fn all_others_together_say_whether_a_fabric_is_new_and_what_bounds_a_return() {
        let empty = known(0, None, false);
        let bounds = |term, last_log| AdmissionVerdict::Return(ReturnBounds { term, last_log });
        let table = [
            (vec![], bounds(0, None), "a fabric of one member"),
            (vec![empty.clone(), empty.clone()], bounds(0, None), "all are new"),
            (
                vec![known(3, Some(0), false), empty.clone()],
                bounds(0, None),
                "one stands for election",
            ),
            (
                vec![known(5, Some(90), true), known(7, Some(80), true)],
                bounds(7, Some(90)),
                "the latest term and the last entry, whoever has them",
            ),
            (
                vec![known(5, Some(90), true), empty.clone()],
                AdmissionVerdict::TooMuchLost,
                "another one lost it",
            ),
        ];
        for (others, expected, why) in table {
            assert_eq!(judge(true, &others), expected, "{why}");
        }
        assert_eq!(
            judge(false, &[empty.clone(), empty]),
            AdmissionVerdict::TooMuchLost,
            "this one has begun"
        );
    }

    #[test]
    fn a_member_was_rolled_back_if_another_one_knows_of_more_than_it_holds() {
        let id = |term, index| Some(LogId::new(openraft::CommittedLeaderId::new(term, 1), index));
        let reported = |term, last| {
            let others = BTreeMap::from([(2, AcknowledgedPosition { term, last })]);
            [known(9, Some(99), true), MemberKnowledge { others, ..known(9, Some(99), true) }]
        };
        let holds = AcknowledgedPosition { term: 5, last: id(4, 50) };
        let table = [
            (reported(5, id(4, 50)), false, "exactly what it holds"),
            (
                reported(3, id(3, 70)),
                false,
                "an entry of an older term that a later leader replaced",
            ),
            (reported(5, id(4, 51)), true, "one entry more"),
            (reported(6, id(4, 50)), true, "a vote in a later term"),
        ];
        for (others, expected, why) in table {
            assert_eq!(forgotten(2, &holds, &others).is_some(), expected, "{why}");
            assert_eq!(forgotten(3, &holds, &others), None, "another member's");
        }
    }

    #[tokio::test]
    async fn what_was_lost_is_not_promised_again_and_a_restart_does_not_change_that() {
        let dir = tempfile::tempdir().expect("a directory");
        let open = || RaftStore::open(dir.path(), 3).expect("opens").admission;
        let member = open();
        assert_eq!(
            (member.takes(9), member.votes()),
            (Err(AdmissionRefusal::Empty), Err(AdmissionRefusal::Empty))
        );

        member.begin(ReturnBounds { term: 4, last_log: Some(10) }).await.expect("kept");
        for member in [member, open()] {
            assert_eq!(
                member.takes(3),
                Err(AdmissionRefusal::OldTerm(3)),
                "a leader that was replaced"
            );
            assert_eq!(member.takes(4), Ok(()));
            assert_eq!(member.votes(), Err(AdmissionRefusal::Behind(10)));
            assert!(!member.applied(9).await.expect("asked"));
            member.close();
        }
        let member = open();
        assert!(member.applied(10).await.expect("ended"));
        assert_eq!((member.takes(1), member.votes()), (Ok(()), Ok(())), "openraft's own rules");
        member.close();

        let member = open();
        member.set_back().await.expect("kept");
        member.close();
        assert_eq!(open().participation(), Participation::SetBack);

        let new = tempfile::tempdir().expect("a directory");
        let new = RaftStore::open(new.path(), 3).expect("opens").admission;
        new.begin(ReturnBounds { term: 0, last_log: None }).await.expect("kept");
        assert_eq!((new.votes(), new.takes(1)), (Ok(()), Ok(())));
        assert!(new.applied(1).await.expect("begun"));
    }
}
