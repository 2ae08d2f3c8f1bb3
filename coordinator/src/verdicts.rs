//! Seals verdicts for off-site targets, and applies them to the points that are read from there.

use std::collections::BTreeSet;

use outrider_control::offsite::notes::newest;
use outrider_process::secret::kek::KeyEncryptionKey;
use outrider_proto::ids::PointId;
use outrider_proto::rpc;
use outrider_state::offsite::{NotedVerdict, PointVerdict};

pub(crate) fn seal(point: PointId, noted: &NotedVerdict, kek: &KeyEncryptionKey) -> rpc::CopyNote {
    let NotedVerdict { revision, verdict } = noted;
    let note = rpc::CopyNote {
        point_id: point.to_string(),
        revision: *revision,
        is_suspect: verdict.is_suspect(),
        is_held: !verdict.hold.is_empty(),
        verdict: Vec::new(),
    };
    let json = serde_json::to_vec(verdict).expect("its keys are text");
    rpc::CopyNote { verdict: kek.wrap(purpose(&note).as_bytes(), &json), ..note }
}

pub(crate) fn open(note: &rpc::CopyNote, kek: &KeyEncryptionKey) -> Option<PointVerdict> {
    let json = kek.unwrap("a verdict", purpose(note).as_bytes(), &note.verdict).ok()?;
    serde_json::from_slice(json.expose()).ok()
}

/// Gives each point the newest verdict that the key of a recovery kit authenticates. Returns the
/// points whose verdict may be another one, because a note does not open.
pub fn apply(
    points: &mut [rpc::Point],
    notes: &[rpc::CopyNote],
    kek: &KeyEncryptionKey,
) -> BTreeSet<PointId> {
    let mut verdicts = newest(notes, |note| open(note, kek));
    let all = newest(notes, |_| Some(PointVerdict::default()));
    let mut uncertain = BTreeSet::new();
    for point in points {
        let Ok(id) = point.point_id.parse::<PointId>() else { continue };
        let noted = verdicts.remove(&id);
        if all.get(&id).map(|it| it.revision) > noted.as_ref().map(|it| it.revision) {
            uncertain.insert(id);
        }
        if let Some(NotedVerdict { verdict, .. }) = noted {
            point.suspicion.clone_from(&verdict.suspicion);
            if verdict.is_change_settled {
                point.change_warning.clear();
            }
            verdict.lineage.iter().for_each(|lineage| point.lineage = lineage.to_json());
            for (level, test) in &verdict.tests {
                point.verified.retain(|earlier| earlier.level != level.name());
                point.verified.push(test.to_wire(*level));
            }
            point.verdict = Some(verdict.into());
        }
    }
    uncertain
}

fn purpose(note: &rpc::CopyNote) -> String {
    format!("verdict {} on point {}", note.revision, note.point_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_note_cannot_be_replayed_to_clear_a_suspicion() {
        let (id, kek) = (PointId::random(), KeyEncryptionKey::generate());
        let note = |revision, suspicion: &str| {
            let verdict = PointVerdict { suspicion: suspicion.into(), ..Default::default() };
            seal(id, &NotedVerdict { revision, verdict }, &kek)
        };
        let notes = [note(2, "forged"), note(1, ""), rpc::CopyNote { revision: 3, ..note(1, "") }];
        let mut points = [rpc::Point { point_id: id.to_string(), ..Default::default() }];
        assert_eq!(apply(&mut points, &notes[..2], &kek), [].into());
        assert_eq!(apply(&mut points, &notes, &kek), [id].into());
        assert_eq!(points[0].suspicion, "forged");
    }
}
