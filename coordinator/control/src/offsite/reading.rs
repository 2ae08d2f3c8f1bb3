//! Reads a repository before anything on it is replaced or removed.
//!
//! The storage nodes may be as old as the state, as when the only server is put back to an image. A
//! root, a note or settings that this state has not written then are the only sign of that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::{DomainId, JobId, PointId, TargetId};
use outrider_proto::rpc;
use outrider_state::access::keys::DedupDomain;
use outrider_state::coordinators::takeover::TakeoverStep;
use outrider_state::offsite::{
    CopyUpdate, LaterSettings, NotedVerdict, Repository, Target, TargetChange, TargetEvidence,
};
use outrider_state::points::imports::job_of;
use outrider_state::{Change, State};

use super::{OffsiteController, Presence, RunningJob, TargetWorker, notes};
use crate::action::Action;
use crate::context::Context;
use crate::time::millis;

/// How long a reading counts. A machine that is reverted with its memory does not start anew.
const MAX_READING_AGE: Duration = Duration::from_secs(3600);

/// What the fabric's keys make of the settings on a target.
#[derive(Debug)]
pub enum StoredSettings {
    Opened(LaterSettings),
    /// They are this fabric's, and sealed by the key with this id, which the key file lacks.
    KeyMissing(String),
    Foreign,
}

/// A target that pulls holds nothing that this fabric has written.
pub(super) fn is_needed(target: &Target) -> bool {
    !target.settings.pulls() && target.settings.reader().is_none()
}

impl OffsiteController {
    /// Whether a repository that was not read yet has a copy of this point, and so may know of a
    /// hold. Rotated disks are not waited for while they are away.
    pub(crate) fn awaits_reading(&self, point: PointId, state: &State) -> bool {
        let mut targets = state.offsite.targets.iter();
        targets.any(|(id, target)| self.has_unread_copy((*id, target), point))
    }

    pub(super) fn has_unread_copy(
        &self,
        (id, target): (TargetId, &Target),
        point: PointId,
    ) -> bool {
        is_needed(target)
            && target.copies_of(point).any(|(identity, repository, _)| {
                self.workers.get(&(id, identity.clone())).is_none_or(|worker| {
                    worker.presence != Presence::Absent
                        && (worker.last_reading.is_none() || repository.is_outdated)
                })
            })
    }
}

impl TargetWorker {
    pub(super) fn is_read(&self, target: &Target, cx: &Context<'_>) -> bool {
        !is_needed(target)
            || self.last_reading.is_some_and(|read| {
                cx.now.since(read.monotonic) < MAX_READING_AGE
                    && cx.now.unix_ms.abs_diff(read.unix_ms) < millis(MAX_READING_AGE)
            })
    }

    /// Takes over what is newer than the state. Only a reading that finds nothing of the kind
    /// counts, so another one follows. `current` are the settings that this state would store.
    pub(super) fn reading_ended(
        &mut self,
        id: TargetId,
        job: &RunningJob,
        outcome: &mut rpc::TargetJobOutcome,
        current: Option<&rpc::SealedSettings>,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        self.last_reading = None;
        let Some(target) = cx.state.offsite.targets.get(&id) else { return Vec::new() };
        let Some(known) = target.repositories.get(&job.repository) else { return Vec::new() };

        let found = outcome.newest_settings.take();
        let unknown_revision = found
            .as_ref()
            .map(|found| found.revision.clone())
            .filter(|revision| !known.settings_revisions.contains(revision));
        let is_changed = unknown_revision.is_some()
            && unknown_revision.as_ref() != current.map(|current| &current.revision);

        // Without a recorded revision, the settings may be from before the target was added.
        let comparable = found.filter(|_| !known.settings_revisions.is_empty());
        let opened =
            comparable.zip(cx.keys).map(|(found, keys)| keys.open_settings(cx.state, &found));
        let (settings, is_sealed_later) = match opened {
            Some(StoredSettings::Opened(later)) if is_changed || later.rotated_key.is_some() => {
                (Some(later), false)
            }
            Some(StoredSettings::KeyMissing(key)) => {
                outcome.failure = format!(
                    "its settings are from after a key rotation that the coordinators have missed, \
                     and key {key} is missing: on each coordinator, run `outrider key install --kit \
                     FILE --config FILE` with the newest recovery kit and its coordinator.toml"
                );
                (None, is_changed)
            }
            _ => (None, false),
        };

        // A repository that was not listed yet has unknown roots and notes as a matter of course.
        let (notes, has_later_root) = if known.is_outdated {
            (Vec::new(), false)
        } else {
            let has_later_root = job.reported.iter().any(|stored| is_later(stored, known, cx));
            (later_notes(target, known, job, cx), has_later_root)
        };

        let domains = later_domains(job, cx);
        let has_more = settings.is_some() || !notes.is_empty() || !domains.is_empty();

        let mut actions = Vec::new();
        if has_later_root || is_sealed_later || has_more {
            tracing::warn!(target = target.settings.name, "a target shows that the state is old");
            let repository = job.repository.clone();
            let evidence = TargetEvidence { target: id, repository, notes, settings, domains };
            let step = TakeoverStep::Target(Box::new(evidence));
            actions.push(Action::propose(Change::Takeover(Box::new(step))));
        } else if outcome.failure.is_empty() {
            self.last_reading = Some(cx.now);
        }
        if let Some(revision) = unknown_revision {
            let revisions = &known.settings_revisions | &BTreeSet::from([revision]);
            let update = CopyUpdate::SettingsRevisions(revisions);
            let change = TargetChange::Update { repository: job.repository.clone(), update };
            actions.push(Action::propose(change.of(id)));
        }
        actions
    }
}

/// The dedup domains of this fabric that the state lacks. Without them, it could neither name nor
/// retrieve their points.
fn later_domains(job: &RunningJob, cx: &Context<'_>) -> BTreeMap<DomainId, DedupDomain> {
    let Some(keys) = cx.keys else { return BTreeMap::new() };
    let points = job.reported.iter().filter_map(|stored| stored.point.as_ref());
    let domains = points.flat_map(|point| keys.own_domains(&point.wrapped_keys));

    domains.filter(|(id, _)| !cx.state.has_domain(id)).collect()
}

/// Whether a root is of a backup that this state has never seen committed.
fn is_later(stored: &rpc::StoredCopy, known: &Repository, cx: &Context<'_>) -> bool {
    let state = cx.state;
    let described = stored.point.as_ref().zip(cx.keys);
    let described = described.and_then(|(it, keys)| keys.open_description(state, &it.description));
    let Some(point) = described else { return false };
    let (Ok(id), Ok(job)) = (point.point_id.parse::<PointId>(), point.job_id.parse::<JobId>())
    else {
        return false;
    };

    !known.copies.contains_key(&id)
        && !known.superseded.contains(&id)
        && state.stored_point(&id).is_none()
        && state.jobs.committed(job) != Some(id)
        && point.committed_unix_ms > state.jobs.pruned().ended_until_ms
        && job != job_of(id)
}

/// The notes that this state has not recorded, and would not write. One that it would write may be
/// from a leader that failed before it could record it.
fn later_notes(
    target: &Target,
    known: &Repository,
    job: &RunningJob,
    cx: &Context<'_>,
) -> Vec<(PointId, NotedVerdict)> {
    let mut notes = notes::newest(&job.notes, |note| cx.keys?.open_note(note));
    notes.retain(|id, NotedVerdict { revision, verdict }| {
        let own = cx.state.copy_verdict(target, known, id);
        let own_lock_ms = cx.state.retention.locks.get(id).map(|lock| lock.until_ms);
        let keeps_more = !verdict.hold.is_empty() && own.hold.is_empty()
            || !verdict.hold.is_empty() && own.is_lock && !verdict.is_lock
            || verdict.is_suspect() && !own.is_suspect()
            || verdict.locked_until_ms > own_lock_ms;

        keeps_more
            && known.copies.contains_key(id)
            && known.notes.get(id).is_none_or(|noted| noted.revision < *revision)
    });
    notes.into_iter().collect()
}
