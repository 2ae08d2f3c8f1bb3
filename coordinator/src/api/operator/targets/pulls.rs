//! Serves another fabric that pulls copies. This one has no access to them, so whoever takes it over
//! cannot delete them. The reader gets sealed records and wrapped keys, and can open neither.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use outrider_control::FabricKeys;
use outrider_control::offsite::{MAX_BATCH, notes, updates};
use outrider_control::sessions::wire_layout;
use outrider_process::runtime::tasks::TaskSpawner;
use outrider_proto::ids::PointId;
use outrider_proto::role::Role;
use outrider_proto::rpc::pulls_server::{Pulls, PullsServer};
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_raft::caller;
use outrider_state::State;
use outrider_state::offsite::{
    CopyPolicy, CopyUpdate, NotedVerdict, OffsiteCopy, Repository, Target, TargetChange,
};
use outrider_state::points::order;
use tonic::{Request, Response, Status};

use crate::api::operator::{OperatorService, no_keys};
use crate::api::{MAX_MESSAGE, leading};
use crate::leader::{Leader, operator_ticket};

/// Number of points in one answer. The reader asks again when it has them.
const MAX_OFFERS: usize = 64;
/// Number of VMs that one answer names.
const MAX_IDENTIFIED: usize = 10_000;

impl OperatorService {
    pub(crate) fn pulls(leader: Arc<Leader>, tasks: TaskSpawner) -> PullsServer<Self> {
        PullsServer::new(Self::new(leader, tasks)).max_decoding_message_size(MAX_MESSAGE)
    }
}

#[tonic::async_trait]
impl Pulls for OperatorService {
    async fn pull(
        &self,
        request: Request<rpc::PullRequest>,
    ) -> Result<Response<rpc::PullReply>, Status> {
        let reader = caller::require(&request, Role::Reader)?.name;
        leading(&self.leader).await?;
        let (keys, state) = (self.leader.keys().ok_or_else(no_keys)?, self.read(State::clone));
        let mut targets = state.offsite.targets.iter();
        let (id, target) =
            targets.find(|(_, t)| t.settings.reader() == Some(&reader)).ok_or_else(|| {
                let advice =
                    format!("add one there with `outrider target add NAME reader:{reader}`");
                status(
                    &error_code::DENIED,
                    format!("the other fabric has no target for this reader; {advice}"),
                )
            })?;
        let held = request
            .get_ref()
            .held
            .iter()
            .filter_map(|held| Some((held.point_id.parse().ok()?, held)));
        let held: BTreeMap<PointId, _> = held.collect();
        let request = request.get_ref();
        let damaged: BTreeSet<PointId> = request.damaged.iter().flat_map(|id| id.parse()).collect();
        let noted = notes::newest(&request.notes, |note| keys.open_note(note));
        for change in record(&state, target, (&held, &damaged), noted) {
            self.propose(change.of(*id)).await?;
        }
        // What the reader has lost is offered again in this answer.
        let mut copies = target.repositories.values().flat_map(|it| it.copies.keys());
        if copies.any(|id| !held.contains_key(id) && !damaged.contains(id)) {
            let unqueued = self.read(State::clone).unqueued_points();
            for lacking in unqueued.iter().filter(|it| it.target == *id) {
                for batch in lacking.points.chunks(MAX_BATCH) {
                    let (name, points) = (lacking.policy.clone(), batch.to_vec());
                    self.propose(TargetChange::Queue { name, points }.of(*id)).await?;
                }
            }
        }
        let state = self.read(State::clone);
        let target = state.offsite.targets.get(id).unwrap_or(target);
        let known = target.repositories.get("").cloned().unwrap_or_default();
        let vm_of = |text: &String| {
            let id = text.parse().ok()?;
            let vm = known.copies.get(&id).map(|copy| &copy.vm);
            let vm = vm.or_else(|| Some(&state.stored_point(&id)?.vm)).map(Into::into);
            // The point may have been removed before the reader could report it.
            let described = || {
                let point = keys.open_description(&state, request.descriptions.get(text)?)?;
                point.vm.filter(|_| point.point_id == *text)
            };
            Some((text.clone(), vm.or_else(described)?))
        };
        let vms = request.unidentified.iter().filter_map(vm_of).take(MAX_IDENTIFIED).collect();
        let notes = notes::missing(&state, (target, &known), &**keys, self.now());
        // A reader can claim to hold any point, so only those that a policy gave it are repaired.
        let was_offered =
            |id: &&PointId| known.copies.get(id).is_some_and(|it| !it.policies.is_empty());
        let repairs = damaged.iter().filter(was_offered);
        let due = target
            .policies
            .values()
            .flat_map(CopyPolicy::due)
            .filter(|(id, _)| !held.contains_key(id));
        let mut points = order::sorted(
            due.map(|(id, _)| id).chain(repairs.copied()).filter_map(|id| state.points.get(&id)),
        );
        // Their pull would fail. They stay due until they are repaired.
        points.retain(|point| state.missing(&point.id) == 0);
        points.dedup_by_key(|point| point.id);
        let offers = points.into_iter().take(MAX_OFFERS).map(|point| rpc::PullOffer {
            point: keys.seal_point(&state, point),
            vm: Some((&point.vm).into()),
            ticket: operator_ticket(
                self.leader.settings().fabric,
                keys,
                point,
                &reader,
                self.now(),
            ),
        });
        let (offers, layout) = (offers.collect(), wire_layout(&self.leader.layout()));
        Ok(Response::new(rpc::PullReply { offers, layout, vms, notes }))
    }
}

/// Makes the list of a target's copies agree with what its reader holds.
fn record(
    state: &State,
    target: &Target,
    (held, damaged): (&BTreeMap<PointId, &rpc::PulledPoint>, &BTreeSet<PointId>),
    mut noted: BTreeMap<PointId, NotedVerdict>,
) -> Vec<TargetChange> {
    let Some(known) = target.repositories.get("") else { return Vec::new() };
    let (mut stored, mut locks) = (Vec::new(), Vec::new());
    for (
        id,
        &&rpc::PulledPoint { immutable_until_unix_ms: immutable_until_ms, stored_bytes, .. },
    ) in held
    {
        let copy = known.copies.get(id);
        let is_news = copy.is_none() || !target.policies_due(id).is_empty();
        if let Some(point) = state.points.get(id).filter(|_| is_news) {
            let copy = OffsiteCopy::of(point, target, state);
            stored.push((*id, OffsiteCopy { stored_bytes, immutable_until_ms, ..copy }));
        } else if copy.is_some_and(|copy| copy.immutable_until_ms != immutable_until_ms) {
            locks.push((*id, immutable_until_ms));
        }
    }
    let removed: Vec<_> = known
        .copies
        .keys()
        .copied()
        .filter(|id| !held.contains_key(id) && !damaged.contains(id))
        .collect();
    let mut expired = superseded(known, held);
    expired.retain(|id| !damaged.contains(id));
    let newly_damaged =
        damaged.difference(&known.damaged).filter(|id| known.copies.contains_key(id));
    let intact = known.damaged.iter().filter(|id| held.contains_key(id));
    noted.retain(|id, _| {
        known.copies.contains_key(id) || state.points.contains_key(id) && held.contains_key(id)
    });
    let listed = TargetChange::Update { repository: String::new(), update: CopyUpdate::Listed };
    let verdicts = [
        updates("", &Vec::from_iter(intact.copied()), CopyUpdate::Intact),
        updates("", &notes::differences(known, noted), CopyUpdate::Noted),
        Vec::from_iter(known.is_outdated.then_some(listed)),
    ];
    let given_up = expired.chunks(MAX_BATCH);
    [
        updates("", &stored, CopyUpdate::Stored),
        updates("", &locks, CopyUpdate::Locked),
        given_up.map(|points| TargetChange::GiveUp { points: points.to_vec() }).collect(),
        updates("", &removed, CopyUpdate::Removed),
        updates("", &Vec::from_iter(newly_damaged.copied()), CopyUpdate::Damaged),
        verdicts.concat(),
    ]
    .concat()
}

/// The copies that the reader has dropped in favour of newer ones. Retention never takes the newest copy
/// of a VM, so the others were lost, and are offered again.
fn superseded(known: &Repository, held: &BTreeMap<PointId, &rpc::PulledPoint>) -> Vec<PointId> {
    let (kept, dropped): (Vec<_>, Vec<_>) =
        known.copies.iter().partition(|(id, _)| held.contains_key(id));
    let mut newest = BTreeMap::new();
    for (_, copy) in kept {
        let taken_ms = newest.entry(&copy.vm).or_insert(0);
        *taken_ms = copy.taken_ms.max(*taken_ms);
    }
    let has_newer =
        |copy: &OffsiteCopy| newest.get(&copy.vm).is_some_and(|ms| *ms >= copy.taken_ms);
    dropped.into_iter().filter(|(_, copy)| has_newer(copy)).map(|(id, _)| *id).collect()
}
