//! Shows and changes the storage nodes and the layout, for operators.

use std::time::Duration;

use outrider_api as api;
use outrider_control::layout::guard::approval;
use outrider_control::layout::steps::{plan, suspend};
use outrider_control::layout::{space, spread};
use outrider_proto::error_code;
use outrider_proto::status::status;
use outrider_state::storage::desired_layout::LayoutChange;
use outrider_state::storage::disks::DiskEvent;
use outrider_state::{Change, Refusal};
use tonic::Status;

use super::layout_facts::{state_change, state_node, stranded_targets};
use super::layout_view::LayoutView;
use crate::api::facts;
use crate::api::operator::{OperatorService, confirmations};

/// How long an answer waits for the new plan, which the leader makes right after the request.
const PLANNING_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl OperatorService {
    /// The layout, for a form that edits the zone or the capacity of a node.
    pub fn show_layout(&self) -> Result<api::StorageLayout, Status> {
        let layout = self.storage_layout();

        facts::decide(|facts| {
            for node in &layout.nodes {
                state_node(facts, &node.name, &node.zone, node.capacity_bytes);
            }
        })?;
        Ok(layout)
    }

    pub fn storage_layout(&self) -> api::StorageLayout {
        let statuses = self.leader.storage_statuses();
        let storage = self.read(|state| state.storage.clone());
        let mut reply = LayoutView { storage: &storage, statuses: &statuses, begun: true }.all();
        let danger = spread::alarm(&storage, &self.leader.settings().storage);
        reply.warnings.extend(danger.map(|danger| danger.to_string()));
        reply.stranded_targets = self.read(|state| stranded_targets(state, &storage));
        let mut releases =
            self.leader.ask(|controllers, _| controllers.sessions.storage_releases());
        for node in &mut reply.nodes {
            node.version = releases.remove(&node.name).unwrap_or_default();
        }
        reply
    }

    pub async fn plan_layout(
        &self,
        request: api::ApplyLayoutRequest,
    ) -> Result<api::StorageLayout, Status> {
        self.preview_layout(&self.rebalancing(&request)).await
    }

    pub async fn apply_layout(
        &self,
        request: api::ApplyLayoutRequest,
    ) -> Result<api::StorageLayout, Status> {
        let change = self.rebalancing(&request);

        self.preview_layout(&change).await?;
        self.propose_layout(change, request.copies > 0).await
    }

    pub async fn drain_node(
        &self,
        node: &str,
        request: api::DrainRequest,
    ) -> Result<api::StorageLayout, Status> {
        let change = LayoutChange::Drain { node: node.to_owned(), leaving: !request.cancel };
        if request.dry_run {
            return self.preview_layout(&change).await;
        }

        self.change_node(change).await
    }

    pub async fn replace_node(
        &self,
        node: &str,
        request: api::ReplaceNodeRequest,
    ) -> Result<api::StorageLayout, Status> {
        let change = LayoutChange::Replace { node: node.to_owned(), by: request.new };
        if request.dry_run {
            return self.preview_layout(&change).await;
        }

        self.change_node(change).await
    }

    pub async fn set_node_capacity(
        &self,
        node: &str,
        request: api::NodeCapacityRequest,
    ) -> Result<api::StorageLayout, Status> {
        let bytes = request.capacity_bytes;
        if bytes == 0 {
            return Err(Status::invalid_argument("a capacity must be more than zero"));
        }

        self.decide_on_node(node)?;
        self.change_node(LayoutChange::SetCapacity { node: node.to_owned(), bytes }).await
    }

    pub async fn set_node_zone(
        &self,
        node: &str,
        request: api::NodeZoneRequest,
    ) -> Result<api::StorageLayout, Status> {
        if request.zone.trim().is_empty() {
            return Err(Status::invalid_argument("a zone must have a name"));
        }

        self.decide_on_node(node)?;
        self.change_node(LayoutChange::SetZone { node: node.to_owned(), zone: request.zone }).await
    }

    pub async fn remove_node(
        &self,
        node: &str,
        request: api::RemoveNodeRequest,
    ) -> Result<api::StorageLayout, Status> {
        let api::RemoveNodeRequest { force, lose_data, reduce_protection, dry_run } = request;
        if lose_data && !force {
            return Err(Status::invalid_argument("`lose_data` needs `force`"));
        }

        let change = LayoutChange::Remove { node: node.to_owned(), force, lose_data };
        let planned = self.preview_layout(&change).await?;
        if dry_run {
            return Ok(planned);
        }

        // The copies of a lost machine have stopped already, and its repair must not wait.
        let is_lost = force && !self.leader.storage_statuses().contains_key(node);
        let targets = planned.stranded_targets.iter().filter(|target| target.node == node);
        let losses = Vec::from_iter(targets.map(api::StrandedTarget::warning));
        api::check_losses(&losses, reduce_protection || is_lost)?;

        self.propose_layout(change, false).await
    }

    /// Makes the change that another operator has asked for, with the options that it needed.
    pub(in crate::api::operator) async fn repeat_layout_change(
        &self,
        change: LayoutChange,
    ) -> Result<api::StorageLayout, Status> {
        let names_replicas = matches!(change, LayoutChange::Apply { copies: Some(_) });

        self.preview_layout(&change).await?;
        self.propose_layout(change, names_replicas).await
    }

    pub async fn accept_empty_node(&self, node: &str) -> Result<api::StorageLayout, Status> {
        self.as_previewed(|state| confirmations::empty_node(state, node))?;

        let event = DiskEvent::AcceptedEmpty;
        self.propose(Change::StorageDisk { node: node.to_owned(), event }).await?;

        Ok(self.storage_layout())
    }

    fn decide_on_node(&self, name: &str) -> Result<(), Status> {
        // The change itself refuses an unknown node.
        let Some(node) = self.read(|state| state.storage.facts(name)) else { return Ok(()) };

        facts::decide(|facts| state_node(facts, name, &node.zone, node.capacity_bytes))
    }

    fn rebalancing(&self, request: &api::ApplyLayoutRequest) -> LayoutChange {
        let copies = match (request.copies, request.min_durable) {
            (0, 0) => None,
            (0, durable) => Some((self.read(|state| state.storage.replicas().0), durable)),
            (copies, 0) => Some((copies, copies / 2 + 1)),
            both => Some(both),
        };

        LayoutChange::Apply { copies }
    }

    async fn change_node(&self, change: LayoutChange) -> Result<api::StorageLayout, Status> {
        self.preview_layout(&change).await?;
        self.propose_layout(change, false).await
    }

    /// Makes a change that was previewed. `names_replicas`: the operator has chosen their number.
    async fn propose_layout(
        &self,
        change: LayoutChange,
        names_replicas: bool,
    ) -> Result<api::StorageLayout, Status> {
        let first_layout = &self.leader.settings().storage;
        self.read(|state| spread::check(&state.storage, &change, first_layout, names_replicas))?;

        tracing::info!(operator = self.caller.name, ?change, "the layout is to change");
        let approval = self.read(|state| approval(&state.storage, &change));
        let change = Change::Layout(Box::new(change));
        match approval {
            Some(identity) => self.propose_approved(change, &identity).await?,
            None => drop(self.propose(change).await?),
        }
        self.leader.signals.dispatch.notify_one();
        let until = tokio::time::Instant::now() + PLANNING_TIMEOUT;
        let planned =
            || self.read(|state| state.storage.layout.planned == state.storage.desired.revision);
        while !planned() && tokio::time::Instant::now() < until {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(self.storage_layout())
    }

    /// The layout that a change would lead to. Refuses one that moves more data than fits.
    async fn preview_layout(&self, change: &LayoutChange) -> Result<api::StorageLayout, Status> {
        self.check_layout_change(change).await?;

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

        let stranded_targets = self.read(|state| stranded_targets(state, &storage));
        let needs_approval = approval(&before, change).is_some()
            && self.leader.settings().retention.needs_approval();
        facts::decide(|facts| state_change(facts, change, &storage, &stranded_targets))?;

        storage.layout = planned;
        let shown = LayoutView { storage: &storage, statuses: &statuses, begun: false }.all();
        Ok(api::StorageLayout { warnings, stranded_targets, needs_approval, ..shown })
    }
}
