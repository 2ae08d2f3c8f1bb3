//! Deletes, holds and locks single recovery points, and lists the deleted ones.

use std::time::Duration;

use outrider_api as api;
use outrider_proto::ids::{CleanupTaskId, PointId};
use outrider_proto::status::status;
use outrider_proto::{error_code, letter_case};
use outrider_state::Change;
use outrider_state::State;
use outrider_state::retention::ended::EndPosition;
use outrider_state::retention::{DeleteMode, RetentionChange, moment};
use tonic::Status;

use super::list::cursor;
use crate::api::operator::refusals::named;
use crate::api::operator::retention::{MAX_LOCK_MS, POLL_INTERVAL, RetentionContext, effects};
use crate::api::operator::{OperatorService, names};

/// How long a request waits for storage nodes to confirm a lock.
const LOCK_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REASON_CHARS: usize = 1000;

impl OperatorService {
    pub async fn delete_points(
        &self,
        request: api::DeletePointsRequest,
    ) -> Result<api::RetainedPoints, Status> {
        let api::DeletePointsRequest { point_ids, why, last } = request;
        self.leader.wait_for_locks().await;
        if let Some(root) = self.lost_point(&point_ids) {
            self.remove_lost_point(&root).await?;
            return Ok(self.shown(&[root.point]));
        }
        if let Some(point) = self.unreadable_point(&point_ids) {
            self.remove_unreadable_point(point).await?;
            return Ok(self.shown(&[point]));
        }

        let points = self.point_ids(&point_ids)?;
        self.confirm_point_action(api::PointAction::Delete, &points)?;
        self.delete_listed_points(std::slice::from_ref(&points), &why, last).await?;
        Ok(self.shown(&points))
    }

    /// Deletes nothing unless it may delete all. Each batch is a change of its own, so that none
    /// keeps the coordinators from answering.
    pub(in crate::api::operator) async fn delete_listed_points(
        &self,
        batches: &[Vec<PointId>],
        why: &str,
        last: bool,
    ) -> Result<(), Status> {
        let why = reason(why)?;
        let deletion = |points: &[PointId]| self.point_deletion(points, &why, last);

        let points = batches.concat();
        let mut names: Vec<String> = points.iter().map(ToString::to_string).collect();
        names.sort();
        let identity = format!("delete {}{}", names.join(" "), if last { " --last" } else { "" });

        self.check_point_deletion(batches, &why, last).await?;
        self.require_approval(&Change::Retention(Box::new(deletion(&points))), &identity).await?;

        for batch in batches {
            self.propose(Change::Retention(Box::new(deletion(batch)))).await?;
        }
        self.settled(&identity).await?;

        let operator = &self.caller.name;
        tracing::info!(operator, points = points.len(), "recovery points were deleted");
        Ok(())
    }

    /// Refuses what [`Self::delete_listed_points`] refuses before it asks for a second operator.
    pub(in crate::api::operator) async fn check_point_deletion(
        &self,
        batches: &[Vec<PointId>],
        why: &str,
        last: bool,
    ) -> Result<(), Status> {
        self.spare_clean_points(&batches.concat()).await?;
        for batch in batches {
            self.check(&self.point_deletion(batch, why, last))?;
            tokio::task::yield_now().await;
        }
        self.check_clock().await
    }

    fn point_deletion(&self, points: &[PointId], why: &str, last: bool) -> RetentionChange {
        RetentionChange::Delete {
            points: points.iter().map(|point| (*point, CleanupTaskId::random())).collect(),
            by: self.caller.name.clone(),
            why: why.to_owned(),
            mode: if last { DeleteMode::EvenLast } else { DeleteMode::Asked },
        }
    }

    pub async fn undelete_points(
        &self,
        request: api::PointIds,
    ) -> Result<api::RetainedPoints, Status> {
        let points = self.point_ids(&request.point_ids)?;
        let operator = &self.caller.name;
        let hold_by = Some(operator.clone());
        self.keep(RetentionChange::Undelete { points: points.clone(), hold_by }).await?;

        tracing::info!(operator, points = points.len(), "recovery points came back");
        Ok(self.shown_durably(&points, api::RetentionEffect::NO_EXPIRY).await)
    }

    pub async fn hold_points(
        &self,
        request: api::HoldRequest,
    ) -> Result<api::RetainedPoints, Status> {
        let points = self.point_ids(&request.point_ids)?;
        let operator = &self.caller.name;
        let why = reason(&request.why)?;
        self.confirm_point_action(api::PointAction::Hold, &points)?;
        self.keep(RetentionChange::Hold { points: points.clone(), by: operator.clone(), why })
            .await?;

        tracing::info!(operator, points = points.len(), "recovery points are held");
        Ok(self.shown_durably(&points, api::RetentionEffect::NO_EXPIRY).await)
    }

    pub async fn release_points(
        &self,
        request: api::PointIds,
    ) -> Result<api::RetainedPoints, Status> {
        let points = self.point_ids(&request.point_ids)?;
        self.as_previewed(|state| self.preview_release(state, &request.point_ids))?;

        let change = RetentionChange::Release { points: points.clone() };
        let effect = effects::of_points(&self.check(&change)?, &points, self.now());
        self.keep(change).await?;

        let operator = &self.caller.name;
        tracing::info!(operator, points = points.len(), "recovery points were released");
        Ok(self.shown_durably(&points, effect).await)
    }

    pub async fn lock_points(
        &self,
        request: api::LockRequest,
    ) -> Result<api::LockedPoints, Status> {
        let points = self.point_ids(&request.point_ids)?;
        let until_ms = request.until_unix_ms;
        self.check_lock_end(until_ms, request.long_lock).await?;
        self.confirm_point_action(api::PointAction::Lock, &points)?;

        let operator = &self.caller.name;
        self.keep(RetentionChange::Lock { points: points.clone(), by: operator.clone(), until_ms })
            .await?;
        tracing::info!(operator, points = points.len(), until_ms, "recovery points are locked");

        let revision = self.read(|state| state.retention.locks_revision);
        let deadline = tokio::time::Instant::now() + LOCK_CONFIRMATION_TIMEOUT;
        let api::RetainedPoints { points, effect, .. } =
            self.shown_durably(&points, api::RetentionEffect::NO_EXPIRY).await;
        loop {
            let (enforced_by, not_yet_enforced_by) =
                self.leader.ask(|c, cx| c.lock_enforcement(revision, cx));
            if not_yet_enforced_by.is_empty() || tokio::time::Instant::now() >= deadline {
                return Ok(api::LockedPoints { points, enforced_by, not_yet_enforced_by, effect });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn check_lock_end(&self, until_ms: u64, long_lock: bool) -> Result<(), Status> {
        let now = self.now();
        if until_ms <= now {
            return Err(Status::invalid_argument(format!(
                "a lock ends in the future; {} has passed",
                moment(until_ms)
            )));
        }
        if until_ms - now > MAX_LOCK_MS {
            return Err(Status::invalid_argument(format!(
                "a lock cannot be lifted, so it lasts for ten years at most; {} is later",
                moment(until_ms)
            )));
        }
        outrider_settings::ranges::check_lock(until_ms - now, long_lock)?;

        self.leader.wait_for_clocks().await;
        if !self.leader.ask(|c, cx| c.clocks(cx).is_trusted()) {
            return Err(status(
                &error_code::BUSY,
                "the clock of the leading coordinator differs from most others, or they were not \
                 compared yet: a lock needs the right time; see `outrider status`, and try again",
            ));
        }
        Ok(())
    }

    pub fn list_deleted_points(
        &self,
        query: &api::DeletedPointQuery,
    ) -> Result<api::DeletedPointPage, Status> {
        let context = RetentionContext::new(self);
        let delay = self.leader.settings().retention.delete_delay;
        let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        let after = cursor(&query.after)?.map(|RemovalCursor(position)| position);
        let limit = if query.limit == 0 { usize::MAX } else { api::page_size(query.limit) };

        self.read_copy(|state| {
            let names =
                state.retention.deleted.vm_names().chain(state.retention.removing.vm_names());
            let names = names.chain(state.vms.values().map(|listed| &listed.name));
            let vm = letter_case::resolve(&query.vm, names).map_err(|error| named(error.into()))?;

            let (mut removals, total) =
                removals(state, &vm, delay_ms, after, limit.saturating_add(1));
            let has_more = removals.len() > limit;
            removals.truncate(limit);
            let end = removals.last().filter(|_| has_more);

            let mut points =
                Vec::from_iter(removals.iter().filter_map(|(_, id)| context.one(state, id)));
            // A change of the clock moves the times that are shown.
            points.sort_by_key(|point| point.removed_after_unix_ms);
            Ok(api::DeletedPointPage {
                deleted: api::RetainedPoints { points, ..api::RetainedPoints::default() },
                total,
                next: end.map(|(at_ms, id)| format!("{at_ms}.{id}")),
            })
        })
    }

    pub(super) fn point_ids(&self, texts: &[String]) -> Result<Vec<PointId>, Status> {
        if texts.is_empty() {
            return Err(Status::invalid_argument(
                "name at least one recovery point; `outrider point list` shows them",
            ));
        }

        self.read(|state| {
            texts.iter().map(|id| names::point_id(state, id).map_err(named)).collect()
        })
    }
}

/// The last point of a page of deleted points.
struct RemovalCursor(EndPosition);

impl std::str::FromStr for RemovalCursor {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (at_ms, id) = text.split_once('.').ok_or(())?;

        Ok(Self((at_ms.parse().map_err(drop)?, id.parse().map_err(drop)?)))
    }
}

/// At least the first `limit` points after a position, by the time at which their removal begins or
/// has begun, and the number of all.
fn removals(
    state: &State,
    vm: &str,
    delay_ms: u64,
    after: Option<EndPosition>,
    limit: usize,
) -> (Vec<EndPosition>, usize) {
    let deleted_after = after.and_then(|(at_ms, id)| Some((at_ms.checked_sub(delay_ms)?, id)));
    let (deleted, deleted_total) = state.retention.deleted.page(vm, deleted_after, limit);
    let (mut all, removing_total) = state.retention.removing.page(vm, after, limit);

    all.extend(deleted.into_iter().map(|(at_ms, id)| (at_ms.saturating_add(delay_ms), id)));
    all.sort_unstable();
    (all, deleted_total + removing_total)
}

fn reason(why: &str) -> Result<String, Status> {
    let text = why.trim();
    if text.chars().count() > MAX_REASON_CHARS || text.chars().any(|c| c.is_control() && c != '\n')
    {
        return Err(Status::invalid_argument(format!(
            "a reason has at most {MAX_REASON_CHARS} characters and no control characters"
        )));
    }

    Ok(text.to_owned())
}
