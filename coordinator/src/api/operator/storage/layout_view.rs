//! The layout as operators see it.

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_control::layout::guard::{ReplicaShortfall, check_copies, shortfall};
use outrider_control::layout::steps::blocked;
use outrider_control::layout::{space, spread};
use outrider_control::remedies::mount_disk;
use outrider_proto::layout::Move;
use outrider_proto::rpc;
use outrider_proto::shell::quote;
use outrider_state::storage::StorageState;
use outrider_state::storage::disks::found_empty;

use crate::api::operator::count;

pub(super) struct LayoutView<'a> {
    pub(super) storage: &'a StorageState,
    pub(super) statuses: &'a BTreeMap<String, Option<rpc::StorageStatus>>,
    /// Whether the moves are running. Otherwise they are only planned.
    pub(super) begun: bool,
}

/// The state that a node reports. One that keeps no replicas has nothing to catch up with.
pub(in crate::api::operator) fn reported_state(
    storage: &StorageState,
    name: &str,
    status: &rpc::StorageStatus,
) -> String {
    let is_idle = status.state == "catching up" && storage.groups_of(name) == 0;

    if is_idle { "ready".to_owned() } else { status.state.clone() }
}

impl LayoutView<'_> {
    pub(super) fn all(&self) -> api::StorageLayout {
        let layout = &self.storage.layout;
        let nodes: Vec<api::LayoutNode> =
            self.storage.nodes.keys().filter_map(|name| self.node(name)).collect();
        let names = |places: &[u16]| {
            places.iter().map(|place| layout.nodes[usize::from(*place)].clone()).collect()
        };
        let pgs = layout.pgs.iter().zip(0u32..).map(|(row, pg)| {
            let m = layout.moves.iter().find(|m| u32::from(m.pg.0) == pg);
            api::PlacementGroup {
                group: pg,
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
        api::StorageLayout {
            unplanned: layout.planned != self.storage.desired.revision
                || self.awaits_raise()
                || layout.is_suspended,
            warnings: Vec::new(),
            stranded_targets: Vec::new(),
            needs_approval: false,
            removed_nodes: removed.cloned().collect(),
            unconfirmed_groups: count(shortfall.unconfirmed),
            lost_groups: count(shortfall.lost),
            epoch: layout.epoch.0,
            copies: self.storage.replicas().0.into(),
            min_durable: self.storage.replicas().1.into(),
            groups: pgs.collect(),
            moving_groups: count(layout.moves.len()),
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

    fn node(&self, name: &str) -> Option<api::LayoutNode> {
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
        Some(api::LayoutNode {
            name: name.to_owned(),
            standing: standing.to_owned(),
            state: match session {
                None => storage.detached_state(name).to_owned(),
                Some(None) => "attached".to_owned(),
                Some(Some(status)) => reported_state(storage, name, status),
            },
            zone: facts.zone,
            capacity_bytes: facts.capacity_bytes,
            stored_bytes: said.stored_bytes,
            free_bytes: said.free_bytes,
            groups: count(now),
            groups_to_be: count(to_be),
            left_bytes: place.map_or(0, |place| self.left(place, &said)),
            in_layout: Some(place.is_some()),
            version: String::new(),
            next: if storage.awaits_disk(name) { mount_disk(name).text } else { next },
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
