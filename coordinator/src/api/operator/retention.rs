//! Shows and changes the retention of recovery points, for operators.

mod clock;
pub(super) mod effects;
mod last_clean;
mod lost_points;
mod unusual_change;
mod verdicts;

use std::time::Duration;

use outrider_proto::ids::{CleanupTaskId, GroupId, PointId, VmKey};
use outrider_proto::letter_case;
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_settings::retention::RetentionRule;
use outrider_state::retention::{DeleteMode, RetentionChange, moment};
use outrider_state::{Change, State};
use tonic::Status;
use verdicts::RetentionContext;

use super::names::NameError;
use super::refusals::named;
use super::{OperatorService, names, view};

/// Longest duration of a lock, which cannot be undone.
pub(super) const MAX_LOCK_MS: u64 = 10 * 366 * 24 * 3_600_000;
/// How long a request waits for storage nodes to confirm a lock.
const LOCK_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_REASON_CHARS: usize = 1000;
const MAX_VERIFICATION_ID_BYTES: usize = 64;

impl OperatorService {
    pub(super) fn now(&self) -> u64 {
        self.leader.member().clock().unix_millis()
    }

    pub(super) async fn keep(&self, change: RetentionChange) -> Result<(), Status> {
        self.propose(Change::Retention(Box::new(change))).await.map(drop)
    }

    /// The current state of these points.
    fn shown(&self, points: &[PointId]) -> rpc::KeptPoints {
        let seen = RetentionContext::new(self);
        let points = self
            .read(|state| points.iter().filter_map(|id| seen.one(state, id)).collect::<Vec<_>>());
        rpc::KeptPoints { points, ..rpc::KeptPoints::default() }
    }

    /// The same, once a state backup contains the change that was just made.
    async fn shown_durably(
        &self,
        points: &[PointId],
        effect: rpc::RetentionEffect,
    ) -> rpc::KeptPoints {
        rpc::KeptPoints { effect: Some(self.made_durable(effect).await), ..self.shown(points) }
    }

    /// Carries out a change of a group's retention, and reports what it does to the points of `vms`.
    /// If it `weakens`, a second operator may have to ask for the same `what`.
    async fn change_retention(
        &self,
        (group, vms): (GroupId, &[VmKey]),
        change: RetentionChange,
        (what, weakens): (&str, bool),
    ) -> Result<rpc::GroupRetention, Status> {
        let effect =
            effects::of_vms(&self.read(State::clone), &self.check(&change)?, vms, self.now());
        if weakens {
            self.approved(what).await?;
        }
        self.keep(change).await?;
        self.settled(what).await?;
        let effect = Some(self.made_durable(effect).await);
        let view = self.read(|state| group_view(state, group));
        let view = view.ok_or_else(|| named(NameError::UnknownGroup(group.to_string())))?;
        Ok(rpc::GroupRetention { effect, ..view })
    }
}

fn ids(state: &State, request: &rpc::PointsRequest) -> Result<Vec<PointId>, Status> {
    if request.point_ids.is_empty() {
        return Err(Status::invalid_argument(
            "name at least one recovery point; `outrider point list` shows them",
        ));
    }
    let points = request.point_ids.iter();
    points.map(|id| names::point_id(state, id).map_err(named)).collect()
}

/// The group of a request, and those of its VMs whose earlier points its policy does not expire yet.
pub(super) fn unaccepted_vms(
    state: &State,
    r: &rpc::AcceptRetentionRequest,
) -> Result<(GroupId, Vec<VmKey>), Status> {
    let group = names::group(state, &r.group).map_err(named)?;
    let mut vms = state.members(group);
    if !r.vm.is_empty() {
        let vm = names::vm(state, &r.vm).map_err(named)?;
        if !state.with_logs(vms).contains(&vm) {
            return Err(Status::failed_precondition(format!(
                "VM {:?} is not in protection group {:?}; `outrider vm list` shows its group",
                r.vm, r.group
            )));
        }
        vms = vec![vm];
    }
    vms = state.with_logs(vms);
    let heirs = state.unaccepted_heirs();
    vms.retain(|vm| state.has_foreign_points(vm, group) || heirs.contains(vm));
    Ok((group, vms))
}

fn why(request: &rpc::PointsRequest) -> Result<String, Status> {
    let text = request.why.trim();
    if text.chars().count() > MAX_REASON_CHARS || text.chars().any(|c| c.is_control() && c != '\n')
    {
        return Err(Status::invalid_argument(format!(
            "a reason has at most {MAX_REASON_CHARS} characters and no control characters"
        )));
    }
    Ok(text.to_owned())
}

fn group_view(state: &State, id: GroupId) -> Option<rpc::GroupRetention> {
    let rule = state.retention.rules.get(&id).copied().unwrap_or_default();
    Some(rpc::GroupRetention {
        group_id: id.to_string(),
        group_name: state.groups.get(&id)?.name.clone(),
        rule: Some(rule.into()),
        effect: None,
    })
}

impl OperatorService {
    pub async fn delete_points(&self, r: rpc::PointsRequest) -> Result<rpc::KeptPoints, Status> {
        let peer = self.caller.clone();
        self.leader.wait_for_locks().await;
        if let Some(root) = self.lost_point(&r.point_ids) {
            self.remove_lost_point(&root).await?;
            return Ok(self.shown(&[root.point]));
        }
        if let Some(point) = self.unreadable_point(&r.point_ids) {
            self.remove_unreadable_point(point).await?;
            return Ok(self.shown(&[point]));
        }
        let points = self.read(|state| ids(state, &r))?;
        let change = RetentionChange::Delete {
            points: points.iter().map(|point| (*point, CleanupTaskId::random())).collect(),
            by: peer.name.clone(),
            why: why(&r)?,
            mode: if r.last { DeleteMode::EvenLast } else { DeleteMode::Asked },
        };
        let mut names: Vec<String> = points.iter().map(ToString::to_string).collect();
        names.sort();
        let what = format!("delete {}{}", names.join(" "), if r.last { " --last" } else { "" });
        self.spare_clean_points(&points).await?;
        self.check(&change)?;
        self.check_clock().await?;
        self.approved(&what).await?;
        self.keep(change).await?;
        self.settled(&what).await?;
        tracing::info!(operator = peer.name, points = points.len(), "recovery points were deleted");
        Ok(self.shown(&points))
    }

    pub async fn undelete_points(&self, r: rpc::PointsRequest) -> Result<rpc::KeptPoints, Status> {
        let peer = self.caller.clone();
        let points = self.read(|state| ids(state, &r))?;
        let by = peer.name.clone();
        self.keep(RetentionChange::Undelete { points: points.clone(), hold_by: Some(by) }).await?;
        tracing::info!(operator = peer.name, points = points.len(), "recovery points came back");
        Ok(self.shown_durably(&points, rpc::RetentionEffect::default()).await)
    }

    pub async fn hold_points(&self, r: rpc::PointsRequest) -> Result<rpc::KeptPoints, Status> {
        let peer = self.caller.clone();
        let points = self.read(|state| ids(state, &r))?;
        let change =
            RetentionChange::Hold { points: points.clone(), by: peer.name.clone(), why: why(&r)? };
        self.keep(change).await?;
        tracing::info!(operator = peer.name, points = points.len(), "recovery points are held");
        Ok(self.shown_durably(&points, rpc::RetentionEffect::default()).await)
    }

    pub async fn release_points(&self, r: rpc::PointsRequest) -> Result<rpc::KeptPoints, Status> {
        let points = self.read(|state| ids(state, &r))?;
        let change = RetentionChange::Release { points: points.clone() };
        let effect = effects::of_points(&self.check(&change)?, &points, self.now());
        self.keep(change).await?;
        tracing::info!(
            operator = self.caller.name,
            points = points.len(),
            "recovery points were released"
        );
        Ok(self.shown_durably(&points, effect).await)
    }

    pub async fn lock_points(&self, r: rpc::PointsRequest) -> Result<rpc::KeptPoints, Status> {
        let points = self.read(|state| ids(state, &r))?;
        let (now, until_ms) = (self.now(), r.until_unix_ms);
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
        outrider_settings::ranges::check_lock(until_ms - now, r.long_lock)?;
        self.leader.wait_for_clocks().await;
        if !self.leader.ask(|c, cx| c.clocks(cx).is_trusted()) {
            return Err(status(
                &error_code::BUSY,
                "the clock of the leading coordinator differs from most others, or they were not compared yet: a lock needs the right \
                 time; see `outrider status`, and try again",
            ));
        }
        self.keep(RetentionChange::Lock {
            points: points.clone(),
            by: self.caller.name.clone(),
            until_ms,
        })
        .await?;
        tracing::info!(
            operator = self.caller.name,
            points = points.len(),
            until_ms,
            "recovery points are locked"
        );
        let revision = self.read(|state| state.retention.locks_revision);
        let until = tokio::time::Instant::now() + LOCK_CONFIRMATION_TIMEOUT;
        let shown = self.shown_durably(&points, rpc::RetentionEffect::default()).await;
        let (storage_nodes, lacking_nodes) = loop {
            let (enforce, lack) = self.leader.ask(|c, cx| c.lock_enforcement(revision, cx));
            if lack.is_empty() || tokio::time::Instant::now() >= until {
                break (enforce, lack);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        Ok(rpc::KeptPoints { storage_nodes, lacking_nodes, ..shown })
    }

    pub async fn list_deleted_points(
        &self,
        request: rpc::ListDeletedPointsRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        let vm = request.vm;
        let seen = RetentionContext::new(self);
        let points = self.read_copy(|state| {
            let keeping = &state.retention;
            let ids = keeping.deleted.keys().chain(keeping.removing.keys());
            let mut points: Vec<rpc::KeptPoint> =
                ids.filter_map(|id| seen.one(state, id)).collect();
            let known_names = points.iter().filter_map(|kept| Some(&kept.point.as_ref()?.vm_name));
            let known_names = known_names.chain(state.vms.values().map(|listed| &listed.name));
            let vm = letter_case::resolve(&vm, known_names)?;
            points.retain(|kept| {
                let point = kept.point.as_ref();
                vm.is_empty()
                    || point.is_some_and(|point| {
                        let key = point.vm.as_ref().and_then(|key| VmKey::try_from(key).ok());
                        point.vm_name == vm || key.is_some_and(|key| key.to_string() == vm)
                    })
            });
            points.sort_by_key(|kept| kept.removed_after_unix_ms);
            Ok(points)
        });
        let points = points.map_err(named)?;
        Ok(rpc::KeptPoints { points, ..rpc::KeptPoints::default() })
    }

    pub async fn explain_retention(
        &self,
        r: rpc::ExplainRetentionRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        self.leader.wait_for_locks().await;
        let seen = RetentionContext::new(self);
        let points = self.read_copy(|state| {
            let mut wanted = None;
            let vms: Vec<VmKey> = if !r.point_id.is_empty() {
                let id = names::point_id(state, &r.point_id).map_err(named)?;
                match state.points.get(&id).filter(|point| point.way_back.is_none()) {
                    Some(point) => {
                        wanted = Some(id.to_string());
                        vec![point.vm.clone()]
                    }
                    None => {
                        let gone = seen.one(state, &id);
                        let unknown = || named(NameError::UnknownPoint(r.point_id.clone()));
                        return gone.map(|point| vec![point]).ok_or_else(unknown);
                    }
                }
            } else if !r.vm.is_empty() {
                vec![names::vm_with_points(state, &r.vm).map_err(named)?]
            } else if !r.group.is_empty() {
                state.with_logs(state.members(names::group(state, &r.group).map_err(named)?))
            } else {
                state.vms.keys().cloned().collect()
            };
            let failed = state.last_run_failed();
            let given = r.rule.map(RetentionRule::from);
            let mut points = Vec::new();
            for vm in vms {
                let mut policy = state.retention_of(&vm);
                policy.rule = given.unwrap_or(policy.rule);
                points.extend(seen.judged(state, &vm, &policy, failed.contains(&vm)));
            }
            if let Some(id) = wanted {
                points.retain(|kept| kept.point.as_ref().is_some_and(|p| p.point_id == id));
            }
            Ok::<_, Status>(points)
        })?;
        Ok(rpc::KeptPoints { points, ..rpc::KeptPoints::default() })
    }

    pub async fn set_retention(
        &self,
        r: rpc::SetRetentionRequest,
    ) -> Result<rpc::GroupRetention, Status> {
        let peer = self.caller.clone();
        let group = self.read(|state| names::group(state, &r.group)).map_err(named)?;
        let rule = RetentionRule::from(r.rule.unwrap_or_default());
        let old = self.read(|state| state.retention.rules.get(&group).copied().unwrap_or_default());
        let what = format!("keep rule of group {group}: {rule:?}");
        let weakens = rule.keeps_less_than(old);
        let vms = self.read_copy(|state| state.with_logs(state.members(group)));
        let change = RetentionChange::SetRule { group, rule };
        let reply = self.change_retention((group, &vms), change, (&what, weakens)).await?;
        tracing::info!(operator = peer.name, group_id = %group, ?rule, "the retention of a group changed");
        Ok(reply)
    }

    pub async fn accept_retention(
        &self,
        r: rpc::AcceptRetentionRequest,
    ) -> Result<rpc::GroupRetention, Status> {
        let peer = self.caller.clone();
        let (group, vms) = self.read_copy(|state| unaccepted_vms(state, &r))?;
        let keys: Vec<String> = vms.iter().map(ToString::to_string).collect();
        let what = format!("accept the retention policy of group {group} for {}", keys.join(" "));
        let weakens = !vms.is_empty();
        let change = RetentionChange::AcceptPolicy { group, vms: vms.clone() };
        let reply = self.change_retention((group, &vms), change, (&what, weakens)).await?;
        tracing::info!(operator = peer.name, group_id = %group, vms = vms.len(), "a retention policy was accepted");
        Ok(reply)
    }

    pub async fn list_retention(
        &self,
        _: rpc::ListRetentionRequest,
    ) -> Result<rpc::ListRetentionReply, Status> {
        let groups = self
            .read(|state| state.groups.keys().filter_map(|id| group_view(state, *id)).collect());
        Ok(rpc::ListRetentionReply { groups })
    }

    pub async fn verify_storage(
        &self,
        r: rpc::VerifyStorageRequest,
    ) -> Result<rpc::VerifyStorageReply, Status> {
        if r.id.is_empty() || r.id.len() > MAX_VERIFICATION_ID_BYTES {
            return Err(Status::invalid_argument("a verification needs an id of its own"));
        }
        let point = match r.point_id.as_str() {
            "" => None,
            id => Some(self.read(|state| names::point(state, id, "").cloned()).map_err(named)?),
        };
        let known =
            |state: &State| r.node.is_empty() || state.storage.layout.nodes.contains(&r.node);
        if !self.read(known) {
            return Err(Status::not_found(format!(
                "no storage node {:?} keeps data; `outrider status` lists them",
                r.node
            )));
        }
        // The caller repeats the request to get the progress.
        if !self.leader.ask(|controllers, _| controllers.is_verifying(&r.id)) {
            let object = point.as_ref().map_or_else(|| r.node.clone(), |it| it.id.to_string());
            self.note("verify storage", &object).await?;
        }
        let manifest = point.as_ref().map(|point| point.manifest.0.to_vec());
        let nodes = self.leader.verify(&r.id, manifest.unwrap_or_default(), &r.node);
        let mut damaged: Vec<_> = self.read(|state| {
            let wanted =
                state.points.values().filter(|p| point.as_ref().is_none_or(|w| w.id == p.id));
            let damaged = wanted.filter(|point| state.missing(&point.id) > 0);
            damaged.map(|point| view::point(state, point)).collect()
        });
        if point.is_none() {
            damaged.extend(self.unreadable_points());
        }
        Ok(rpc::VerifyStorageReply { nodes, damaged })
    }

    pub async fn collection(
        &self,
        r: rpc::CollectionRequest,
    ) -> Result<rpc::CollectionReply, Status> {
        if r.run || r.confirm {
            let action =
                if r.confirm { "confirm garbage collection" } else { "start garbage collection" };
            self.note(action, "").await?;
            tracing::info!(
                operator = self.caller.name,
                run = r.run,
                confirm = r.confirm,
                "garbage collection requested"
            );
            self.leader.tell(|c, _| c.request_gc(r.run, r.confirm));
        }
        Ok(self.leader.gc_status(r.groups).await)
    }
}
