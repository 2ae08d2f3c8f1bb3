//! Gives up recovery points that the catalogue has lost, and whose data is incomplete or whose root
//! record cannot be read, and backups that were never committed.
//!
//! Such a point does not return from its root record, and garbage collection keeps all that may belong to
//! it. There is nothing to undelete, so its removal begins at once.

use outrider_control::admission::deletion_obstacle;
use outrider_control::gc::{UNREADABLE_ROOT, unreadable_root_remedy};
use outrider_proto::error_code::BUSY;
use outrider_proto::ids::PointId;
use outrider_proto::root::Root;
use outrider_proto::rpc;
use outrider_proto::status::status;
use outrider_state::Change;
use outrider_state::retention::RetentionChange;
use tonic::Status;

use crate::api::operator::OperatorService;
use crate::points::replica_count::count_on_layout;
use crate::state_backups::nodes::StorageConnections;

impl OperatorService {
    /// The root record of a lost point, if a request names only that, by its whole id.
    pub(in crate::api::operator) fn lost_point(&self, ids: &[String]) -> Option<Root> {
        let [id] = ids else { return None };
        let id = id.parse().ok().filter(|id| self.read(|state| !state.points.contains_key(id)))?;
        self.leader.ask(|controllers, _| controllers.unlisted_root(&id))
    }

    pub(in crate::api::operator) async fn remove_lost_point(
        &self,
        root: &Root,
    ) -> Result<(), Status> {
        let point = root.point;
        let change = self.read(|state| RetentionChange::remove_lost(root, state));
        self.check(&change)?;
        let is_uncommitted = self.read(|state| state.is_uncommitted(root));
        let kind = if is_uncommitted { "uncommitted backup" } else { "lost recovery point" };
        if let Some(why) = self.reason_to_wait(root).await? {
            return Err(status(&BUSY, format!("the {kind} {point} stays: {why}")));
        }
        self.give_up(point, change, kind).await
    }

    /// The points whose root record cannot be read, as a verification shows them.
    pub(in crate::api::operator) fn unreadable_points(&self) -> Vec<rpc::Point> {
        let show = |id: PointId| rpc::Point {
            point_id: id.to_string(),
            damage: UNREADABLE_ROOT.to_owned(),
            damage_unconfirmed: true,
            remedy: unreadable_root_remedy(id),
            ..rpc::Point::default()
        };
        let points = self.leader.ask(|controllers, _| controllers.unreadable_roots());
        points.into_iter().map(show).collect()
    }

    /// One of these points, if a request names only that, by its whole id.
    pub(in crate::api::operator) fn unreadable_point(&self, ids: &[String]) -> Option<PointId> {
        let [id] = ids else { return None };
        let points = self.leader.ask(|controllers, _| controllers.unreadable_roots());
        id.parse().ok().filter(|id| points.contains(id))
    }

    pub(in crate::api::operator) async fn remove_unreadable_point(
        &self,
        point: PointId,
    ) -> Result<(), Status> {
        let change = RetentionChange::remove_unreadable(point);
        self.check(&change)?;
        if let Some(why) = Box::pin(self.reason_to_spare(point)).await {
            return Err(status(
                &BUSY,
                format!("the unreadable recovery point {point} stays: {why}"),
            ));
        }
        self.give_up(point, change, "unreadable recovery point").await
    }

    /// `None` if all storage nodes have just answered, and none has delivered the root record.
    async fn reason_to_spare(&self, point: PointId) -> Option<String> {
        if let Some(obstacle) = self.leader.ask(|_, cx| deletion_obstacle(cx)) {
            return Some(obstacle);
        }

        let layout = self.leader.layout();
        let mut nodes = StorageConnections::connect(&*self.leader.transport, &layout.nodes).await;
        let roots = nodes.unknown_roots(|id| *id != point).await;
        nodes.close();

        let silent = layout.nodes.iter().find(|node| !nodes.listed_roots.contains(&node.name));
        if let Some(node) = silent {
            return Some(format!("storage node {} may have its root record: start it", node.name));
        }
        let is_read = roots.is_ok_and(|roots| roots.unknown.contains_key(&point));
        is_read.then(|| "it can be read again: wait until `outrider point list` shows it".into())
    }

    async fn give_up(
        &self,
        point: PointId,
        change: RetentionChange,
        kind: &str,
    ) -> Result<(), Status> {
        let change = Change::Retention(Box::new(change));
        self.propose_approved(change, &format!("delete {point}")).await?;
        tracing::warn!(operator = self.caller.name, point_id = %point, "the {kind} was given up");
        Ok(())
    }

    /// `None` if all storage nodes have answered, and it is uncommitted or they lack one of its records.
    async fn reason_to_wait(&self, root: &Root) -> Result<Option<String>, Status> {
        if let Some(obstacle) = self.leader.ask(|_, cx| deletion_obstacle(cx)) {
            return Ok(Some(obstacle));
        }
        let count = Box::pin(count_on_layout(&self.leader, root.manifest, None)).await?;
        let offline = self.leader.layout().nodes.into_iter().filter(|node| !node.online);
        let mut silent = count.unreachable;
        silent.extend(offline.map(|node| node.name));
        let may_return = count.missing.is_none() && !self.read(|state| state.is_uncommitted(root));
        Ok(match silent.first() {
            Some(node) => Some(format!("storage node {node} may have its data: start it")),
            None => may_return
                .then(|| "it is complete: wait until `outrider point list` shows it".into()),
        })
    }
}
