//! Shows and changes the storage nodes and the layout, for operators.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::layout::guard::{ReplicaShortfall, approval, check_copies, shortfall};
use outrider_control::layout::steps::{blocked, plan, suspend};
use outrider_control::layout::{space, spread};
use outrider_proto::layout::Move;
use outrider_proto::rpc::LayoutAction;
use outrider_proto::shell::quote;
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_state::storage::StorageState;
use outrider_state::storage::desired_layout::LayoutChange;
use outrider_state::storage::disks::{DiskEvent, found_empty, mount_remedy};
use outrider_state::{Change, Refusal};
use tonic::Status;

use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names};
use crate::points::replica_count;

/// How long an answer waits for the new plan, which the leader makes right after the request.
const PLANNING_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl OperatorService {
    fn layout_now(&self) -> rpc::LayoutReply {
        let statuses = self.leader.storage_statuses();
        let storage = self.read(|state| state.storage.clone());
        let mut reply = LayoutView { storage: &storage, statuses: &statuses, begun: true }.all();
        let danger = spread::alarm(&storage, &self.leader.settings().storage);
        reply.warnings.extend(danger.map(|danger| danger.to_string()));
        let mut releases =
            self.leader.ask(|controllers, _| controllers.sessions.storage_releases());
        for node in &mut reply.nodes {
            node.version = releases.remove(&node.name).unwrap_or_default();
        }
        reply
    }

    pub async fn storage_layout(
        &self,
        _: rpc::ShowLayoutRequest,
    ) -> Result<rpc::LayoutReply, Status> {
        Ok(self.layout_now())
    }

    pub async fn change_layout(
        &self,
        r: rpc::ChangeLayoutRequest,
    ) -> Result<rpc::LayoutReply, Status> {
        let dry_run = r.dry_run;
        let has_replicas = r.copies > 0;
        let change = self.read(|state| read(r, &state.storage))?;
        self.check_layout_change(&change).await?;
        let preview = self.preview_layout(&change)?;
        if dry_run {
            return Ok(preview);
        }
        let first_layout = &self.leader.settings().storage;
        self.read(|state| spread::check(&state.storage, &change, first_layout, has_replicas))?;

        tracing::info!(operator = self.caller.name, ?change, "the layout is to change");
        let approval = self.read(|state| approval(&state.storage, &change));
        if let Some(what) = &approval {
            self.approved(what).await?;
        }
        self.propose(Change::Layout(Box::new(change))).await?;
        if let Some(what) = &approval {
            self.settled(what).await?;
        }
        self.leader.signals.dispatch.notify_one();
        let until = tokio::time::Instant::now() + PLANNING_TIMEOUT;
        let planned =
            || self.read(|state| state.storage.layout.planned == state.storage.desired.revision);
        while !planned() && tokio::time::Instant::now() < until {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(self.layout_now())
    }

    /// The layout that a change would lead to. Refuses one that moves more data than fits.
    fn preview_layout(&self, change: &LayoutChange) -> Result<rpc::LayoutReply, Status> {
        let statuses = self.leader.storage_statuses();
        let before = self.read(|state| state.storage.clone());
        let mut storage = before.clone();
        storage.desire(change.clone()).map_err(|why| crate::api::refused(&Refusal::Layout(why)))?;

        let mut warnings = Vec::new();
        let mut planned = plan(&storage);
        if let Some(shortage) = space::shortage(&planned, &statuses) {
            let problem = format!("the data does not fit: {shortage}; {}", space::REMEDY);
            // The other changes record a fact or take a move back, and no move may have to follow.
            let asks_for_move = matches!(
                change,
                LayoutChange::Apply { .. }
                    | LayoutChange::Drain { leaving: true, .. }
                    | LayoutChange::Replace { .. }
            );
            if asks_for_move {
                return Err(status(&error_code::LAYOUT_REFUSED, problem));
            }
            warnings.push(problem);
            planned = suspend(&storage);
        }

        let is_chosen = matches!(change, LayoutChange::Apply { copies: Some(_) });
        if !is_chosen && storage.members().len() > before.members().len() {
            warnings.extend(spread::danger(&storage).map(|danger| danger.to_string()));
        }

        storage.layout = planned;
        let shown = LayoutView { storage: &storage, statuses: &statuses, begun: false }.all();
        Ok(rpc::LayoutReply { warnings, ..shown })
    }

    pub async fn accept_empty_node(
        &self,
        request: rpc::AcceptEmptyNodeRequest,
    ) -> Result<rpc::LayoutReply, Status> {
        let node = request.node;
        self.propose(Change::StorageDisk { node, event: DiskEvent::AcceptedEmpty }).await?;
        Ok(self.layout_now())
    }

    pub async fn count_copies(
        &self,
        request: rpc::CountCopiesRequest,
    ) -> Result<rpc::CountCopiesReply, Status> {
        let id = request.point_id;
        let manifest = self.read_copy(|state| names::point(state, &id, "").map(|p| p.manifest));
        let counted = replica_count::now(&self.leader, manifest.map_err(named)?);
        Box::pin(counted).await
    }
}

fn read(r: rpc::ChangeLayoutRequest, storage: &StorageState) -> Result<LayoutChange, Status> {
    let small = |n: u32| u8::try_from(n).unwrap_or(u8::MAX);
    Ok(match r.action() {
        LayoutAction::Apply => {
            let (copies, durable) = (small(r.copies), small(r.min_durable));
            let copies = match (copies, durable) {
                (0, 0) => None,
                (0, durable) => Some((storage.replicas().0, durable)),
                (copies, 0) => Some((copies, copies / 2 + 1)),
                both => Some(both),
            };
            LayoutChange::Apply { copies }
        }
        LayoutAction::Drain => LayoutChange::Drain { node: r.node, leaving: true },
        LayoutAction::Keep => LayoutChange::Drain { node: r.node, leaving: false },
        LayoutAction::Remove => {
            LayoutChange::Remove { node: r.node, force: r.force, lose_data: r.lose_data }
        }
        LayoutAction::Replace => LayoutChange::Replace { node: r.node, by: r.other },
        LayoutAction::SetCapacity if r.capacity_bytes == 0 => {
            return Err(Status::invalid_argument("a capacity must be more than zero"));
        }
        LayoutAction::SetCapacity => {
            LayoutChange::SetCapacity { node: r.node, bytes: r.capacity_bytes }
        }
        LayoutAction::SetZone if r.zone.trim().is_empty() => {
            return Err(Status::invalid_argument("a zone must have a name"));
        }
        LayoutAction::SetZone => LayoutChange::SetZone { node: r.node, zone: r.zone },
    })
}

struct LayoutView<'a> {
    storage: &'a StorageState,
    statuses: &'a BTreeMap<String, Option<rpc::StorageStatus>>,
    /// Whether the moves are running. Otherwise they are only planned.
    begun: bool,
}

impl LayoutView<'_> {
    fn all(&self) -> rpc::LayoutReply {
        let layout = &self.storage.layout;
        let nodes: Vec<rpc::StoragePlace> =
            self.storage.nodes.keys().filter_map(|name| self.node(name)).collect();
        let names = |places: &[u16]| {
            places.iter().map(|place| layout.nodes[usize::from(*place)].clone()).collect()
        };
        let pgs = layout.pgs.iter().zip(0u32..).map(|(row, pg)| {
            let m = layout.moves.iter().find(|m| u32::from(m.pg.0) == pg);
            rpc::PgPlace {
                pg,
                nodes: names(row),
                to: m.map(|m| names(&m.to)).unwrap_or_default(),
                phase: match m {
                    None => "stays",
                    Some(m) if m.switched => "closing",
                    Some(_) => "copying",
                }
                .to_owned(),
            }
        });
        let shortfall = shortfall(self.storage, self.statuses);
        let removed = self.storage.desired.removed.keys();
        let removed = removed.filter(|name| !self.storage.nodes.contains_key(*name));
        rpc::LayoutReply {
            unplanned: layout.planned != self.storage.desired.revision
                || self.awaits_raise()
                || layout.is_suspended,
            warnings: Vec::new(),
            removed_nodes: removed.cloned().collect(),
            unconfirmed_pgs: count(shortfall.unconfirmed),
            lost_pgs: count(shortfall.lost),
            epoch: layout.epoch.0,
            copies: self.storage.replicas().0.into(),
            min_durable: self.storage.replicas().1.into(),
            pgs: pgs.collect(),
            moving_pgs: count(layout.moves.len()),
            left_bytes: nodes.iter().map(|node| node.left_bytes).sum(),
            waits: if self.begun { self.waits(&shortfall) } else { Vec::new() },
            nodes,
        }
    }

    /// Whether a higher `min_durable` is all that is left to begin.
    fn awaits_raise(&self) -> bool {
        let layout = &self.storage.layout;
        layout.moves.is_empty() && layout.min_durable < self.storage.replicas().1
    }

    fn node(&self, name: &str) -> Option<rpc::StoragePlace> {
        let storage = self.storage;
        let (facts, wish) = (storage.facts(name)?, storage.desired.of(name));
        let groups = storage.groups_of(name);
        let (standing, next) = match () {
            () if wish.removing => ("leaving for good", String::new()),
            () if wish.away => (
                "away",
                "its replicas are rebuilt elsewhere; start it, and data is rebalanced onto it again"
                    .to_owned(),
            ),
            () if wish.leaving && groups > 0 => ("draining", String::new()),
            () if wish.leaving
                && self.begun
                && check_copies(storage, self.statuses, name, false).is_err() =>
            {
                (
                    "drained",
                    "keep it until the other storage nodes run and have confirmed their replicas"
                        .to_owned(),
                )
            }
            () if wish.leaving => {
                ("drained", format!("stop it and run `outrider storage remove {}`", quote(name)))
            }
            () if storage.takes_part(name) => ("keeps copies", String::new()),
            () => ("new", spread::advice_for_new_node(storage)),
        };
        let session = self.statuses.get(name);
        let said = session.cloned().flatten().unwrap_or_default();
        let place = storage.layout.place(name);
        let (now, to_be) = place.map_or((0, 0), |place| self.counts(place));
        Some(rpc::StoragePlace {
            name: name.to_owned(),
            standing: standing.to_owned(),
            state: match session {
                None => storage.detached_state(name).to_owned(),
                Some(None) => "attached".to_owned(),
                // A node that is not in the layout has nothing to catch up with.
                Some(Some(status)) if place.is_none() && status.state == "catching up" => {
                    "ready".to_owned()
                }
                Some(Some(status)) => status.state.clone(),
            },
            zone: facts.zone,
            capacity_bytes: facts.capacity_bytes,
            stored_bytes: said.stored_bytes,
            free_bytes: said.free_bytes,
            pgs: count(now),
            pgs_to_be: count(to_be),
            left_bytes: place.map_or(0, |place| self.left(place, &said)),
            in_layout: place.is_some(),
            version: String::new(),
            next: if storage.awaits_disk(name) { mount_remedy(name) } else { next },
        })
    }

    /// Number of PGs that a node keeps now, and after all moves.
    fn counts(&self, place: u16) -> (usize, usize) {
        let layout = &self.storage.layout;
        let now = layout.pgs.iter().filter(|row| row.contains(&place)).count();
        let change = |m: &Move| {
            let keeps = layout.pgs[usize::from(m.pg.0)].contains(&place);
            i64::from(m.to.contains(&place)) - i64::from(keeps)
        };
        let change: i64 = layout.moves.iter().map(change).sum();
        (now, usize::try_from(i64::try_from(now).unwrap_or(0) + change).unwrap_or(0))
    }

    /// Estimated bytes that a node still has to fetch, assuming placement groups of similar size.
    fn left(&self, place: u16, said: &rpc::StorageStatus) -> u64 {
        let layout = &self.storage.layout;
        let size = |m: &Move| {
            let sources = &layout.pgs[usize::from(m.pg.0)];
            let of = |source: &u16| {
                let name = &layout.nodes[usize::from(*source)];
                let stored = self.statuses.get(name)?.as_ref()?.stored_bytes;
                Some(stored / u64::try_from(self.counts(*source).0.max(1)).unwrap_or(1))
            };
            sources.iter().filter_map(of).max().unwrap_or(0)
        };
        let comes = |m: &&Move| {
            let keeps = layout.pgs[usize::from(m.pg.0)].contains(&place);
            m.to.contains(&place) && !keeps
        };
        let all: u64 = layout.moves.iter().filter(comes).map(size).sum();
        let done = said.layout.as_ref().map_or(0, |seen| seen.done_permille);
        let left = if self.begun { 1000 - u64::from(done.min(1000)) } else { 1000 };
        all / 1000 * left
    }

    /// What prevents the moves from finishing.
    fn waits(&self, shortfall: &ReplicaShortfall) -> Vec<String> {
        let layout = &self.storage.layout;
        let suspension = space::suspension(self.storage, self.statuses);
        let mut waits = Vec::from_iter(suspension.map(|alarm| alarm.to_string()));
        if !shortfall.lacking.is_empty() {
            let names: Vec<&str> = shortfall.lacking.iter().map(String::as_str).collect();
            waits.push(format!(
                "recovery points need records that {} cannot get: start the storage nodes that are down",
                names.join(", ")
            ));
        }
        if self.awaits_raise() {
            let down = layout.nodes.iter().filter(|name| !self.statuses.contains_key(*name));
            let now = layout.min_durable;
            waits.extend(down.map(|name| format!("min_durable stays {now} until {name} is back")));
        }
        if layout.moves.is_empty() {
            return waits;
        }
        for (name, status) in layout.nodes.iter().map(|name| (name, self.statuses.get(name))) {
            let takes = layout
                .place(name)
                .is_some_and(|place| layout.moves.iter().any(|m| m.to.contains(&place)));
            match status {
                None if takes && self.storage.awaits_disk(name) => waits.push(found_empty(name)),
                None if takes => waits.push(format!("storage node {name} is not connected: start it")),
                Some(Some(status)) if takes && status.state == "full" => waits.push(format!(
                    "storage node {name} is full: give its data folder more space, or set its capacity lower with `outrider storage set-capacity`"
                )),
                _ => {}
            }
        }
        let (groups, missing) = blocked(self.storage, self.statuses);
        if groups > 0 {
            waits.push(format!(
                "{groups} placement groups cannot be copied before {} is back: start it",
                missing.join(" or ")
            ));
        }
        waits
    }
}

fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}
