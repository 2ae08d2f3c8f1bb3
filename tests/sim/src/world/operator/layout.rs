//! An operator's commands for the storage nodes.

use outrider_api as api;
use outrider_proto::ids::PointId;
use tonic::Status;

use crate::world::World;

impl World {
    /// With `run`, a collection starts, and one that waits for its confirmation gets it.
    pub(in crate::world) async fn gc_status(
        &self,
        run: bool,
    ) -> Result<api::GarbageCollection, Status> {
        self.ask(async move |it| match run {
            true => {
                // It is refused unless a collection waits.
                let _ = it.confirm_gc().await;
                it.run_gc().await
            }
            false => Ok(it.gc_status()),
        })
        .await
    }

    pub(in crate::world) async fn verify_storage(
        &self,
        id: u64,
    ) -> Result<api::StorageVerification, Status> {
        let request = api::VerifyStorageRequest { id: id.to_string(), ..Default::default() };

        Ok(self.ask(async move |it| it.verify_storage(request).await).await?.verification)
    }

    pub(super) async fn apply_layout(&self, replicas: u8, min_durable: u8) -> Result<(), Status> {
        let before = self.ask(async move |it| Ok(it.storage_layout())).await?;
        let locked = self.claims.locked_points(true);
        let usable = before
            .nodes
            .iter()
            .filter(|node| node.is_needed() && self.storage.is_running(&node.name))
            .count();
        let request = api::ApplyLayoutRequest { copies: replicas, min_durable };
        self.order(async move |it| it.apply_layout(request).await).await?;
        let is_fewer = replicas > 0 && usize::from(replicas) < usable.min(before.copies as usize);
        if let Some(point) = locked.first().filter(|_| is_fewer && self.network.is_healthy()) {
            let text = format!(
                "{} is locked, and was reduced to {replicas} replicas",
                self.claims.label(*point)
            );
            self.recorder.fail("a locked point keeps its replicas", text);
        }
        Ok(())
    }

    /// The operator then takes the machine away.
    pub(super) async fn remove_node(
        &self,
        node: String,
        request: api::RemoveNodeRequest,
    ) -> Result<(), Status> {
        // Nobody may give up a locked point's last copy on a machine that works.
        let works = self.storage.is_running(&node) && self.network.is_healthy();
        let locked = self.claims.locked_points(true).into_iter().filter(|_| works);
        let locked: Vec<_> = locked.map(PointId::to_bytes).collect();
        let accepts_loss = request.lose_data;
        let name = node.clone();
        let result = self.order(async move |it| it.remove_node(&name, request).await).await;
        let has_left = |state: outrider_state::State| {
            state.storage.desired.removed.contains_key(&node)
                || state.storage.desired.of(&node).removing
        };
        // The answer may have been lost.
        let is_removed = result.is_ok() || self.coordinators.state().is_some_and(has_left);
        if is_removed && self.nodes.borrow_mut().remove(&node) {
            self.recorder.reach("a node was removed");
            self.removed.borrow_mut().insert(node.clone());
            self.claims.storage_lost();
            self.oracle.node_removed(&node, accepts_loss, &locked);
            self.storage.crash(&node).await;
        }
        result
    }
}
