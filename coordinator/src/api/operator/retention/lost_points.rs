//! Gives up recovery points that the catalogue has lost, and whose data is incomplete, and backups that
//! were never committed.
//!
//! Such a point does not return from its root record, and garbage collection keeps all that may belong to
//! it. There is nothing to undelete, so its removal begins at once.

use outrider_control::admission::deletion_obstacle;
use outrider_proto::error_code::BUSY;
use outrider_proto::root::Root;
use outrider_proto::status::status;
use outrider_state::retention::RetentionChange;
use tonic::Status;

use crate::api::operator::OperatorService;
use crate::points::replica_count::count_on_layout;

impl OperatorService {
    /// The root record of a lost point, if a request names only that, by its whole id.
    pub(super) fn lost_point(&self, ids: &[String]) -> Option<Root> {
        let [id] = ids else { return None };
        let id = id.parse().ok().filter(|id| self.read(|state| !state.points.contains_key(id)))?;
        self.leader.ask(|controllers, _| controllers.unlisted_root(&id))
    }

    pub(super) async fn remove_lost_point(&self, root: &Root) -> Result<(), Status> {
        let point = root.point;
        let change = self.read(|state| RetentionChange::remove_lost(root, state));
        self.check(&change)?;
        let is_uncommitted = self.read(|state| state.is_uncommitted(root));
        let kind = if is_uncommitted { "uncommitted backup" } else { "lost recovery point" };
        if let Some(why) = self.reason_to_wait(root).await? {
            return Err(status(&BUSY, format!("the {kind} {point} stays: {why}")));
        }
        let what = format!("delete {point}");
        self.approved(&what).await?;
        self.keep(change).await?;
        self.settled(&what).await?;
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
