//! Reads and writes the notes that carry verdicts to copies.

use std::collections::BTreeMap;

use outrider_proto::ids::PointId;
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::offsite::{NotedVerdict, PointVerdict, Repository, Target};

use super::MAX_BATCH;
use crate::FabricKeys;

/// What the notes said that can no longer be read.
pub(super) type DamagedNotes = BTreeMap<PointId, NotedVerdict>;

/// The next notes that a repository has to get.
pub fn missing(
    state: &State,
    (target, repository): (&Target, &Repository),
    keys: &dyn FabricKeys,
    now_ms: u64,
) -> Vec<rpc::CopyNote> {
    let missing = state.missing_notes(target, repository, now_ms).into_iter().take(MAX_BATCH);
    missing.filter_map(|(point, note)| keys.seal_note(state, point, &note)).collect()
}

/// For each point, the newest note that `open` accepts.
pub fn newest(
    notes: &[rpc::CopyNote],
    open: impl Fn(&rpc::CopyNote) -> Option<PointVerdict>,
) -> BTreeMap<PointId, NotedVerdict> {
    let mut sorted = Vec::from_iter(notes);
    sorted.sort_by_key(|note| note.revision);
    let opened = sorted.into_iter().filter_map(|note| {
        let verdict = NotedVerdict { revision: note.revision, verdict: open(note)? };
        Some((note.point_id.parse::<PointId>().ok()?, verdict))
    });
    let mut newest = BTreeMap::new();
    newest.extend(opened);
    newest
}

/// How all the notes of a repository differ from those that the state knows.
pub fn differences(
    known: &Repository,
    mut all: BTreeMap<PointId, NotedVerdict>,
) -> Vec<(PointId, NotedVerdict)> {
    known.notes.keys().for_each(|id| _ = all.entry(*id).or_default());
    all.into_iter().filter(|(id, note)| known.notes.get(id) != Some(note)).collect()
}

/// The copies whose newest note is there, but can no longer be read.
pub(super) fn damaged(known: &Repository, notes: &[rpc::CopyNote]) -> DamagedNotes {
    let lost_note = |damaged: &rpc::CopyNote| {
        let id = damaged.point_id.parse::<PointId>().ok()?;
        let expected = known.notes.get(&id)?;
        let mut own = notes.iter().filter(|note| note.point_id == damaged.point_id);
        own.all(|note| note.revision < expected.revision).then(|| (id, expected.clone()))
    };
    notes.iter().filter(|note| note.revision == 0).filter_map(lost_note).collect()
}

/// The notes that take the place of damaged ones. Even an empty verdict needs one: without any
/// intact note, a reader of the target has to warn that the point may be suspect.
pub(super) fn replacements(
    state: &State,
    repository: &Repository,
    damaged: &DamagedNotes,
    keys: &dyn FabricKeys,
    now_ms: u64,
) -> Vec<rpc::CopyNote> {
    let is_kept = |id: &PointId| repository.copies.get(id).is_some_and(|copy| !copy.deleted);
    let replacement = |(id, lost): (&PointId, &NotedVerdict)| {
        let revision = lost.revision.saturating_add(1).max(now_ms);
        keys.seal_note(state, *id, &NotedVerdict { revision, ..lost.clone() })
    };
    damaged.iter().filter(|(id, _)| is_kept(id)).take(MAX_BATCH).filter_map(replacement).collect()
}

/// What is new in the notes of another fabric. A note that is lost releases no hold.
pub(super) fn of_other_fabric(
    known: &Repository,
    notes: &[rpc::CopyNote],
) -> Vec<(PointId, NotedVerdict)> {
    let text = |is_set: bool, text: &str| if is_set { text.to_owned() } else { String::new() };
    let mut newest = newest(notes, |note| {
        Some(PointVerdict {
            suspicion: text(note.is_suspect, "its fabric suspects it; its recovery kit shows why"),
            hold: text(note.is_held, "held by its fabric"),
            ..PointVerdict::default()
        })
    });
    newest.retain(|id, note| known.notes.get(id).is_none_or(|it| it.revision < note.revision));
    newest.into_iter().collect()
}
