//! The lists that an operator reads.

use outrider_api as api;
use outrider_proto::rpc;
use tonic::Status;

use crate::world::World;

impl World {
    pub(in crate::world) async fn listed_vms(&self) -> Result<Vec<api::Vm>, Status> {
        self.ask(async move |it| {
            let visible = it.visible_state();
            Ok(visible.show_vms(visible.vms().map(|(key, ..)| key)))
        })
        .await
    }

    /// Oldest first.
    pub(in crate::world) async fn listed_points(
        &self,
        with_ways_back: bool,
    ) -> Result<Vec<api::RecoveryPoint>, Status> {
        self.ask(async move |it| {
            let mut query =
                api::PointQuery { with_ways_back, oldest_first: true, ..Default::default() };
            let mut points = Vec::new();
            loop {
                let page = it.list_points(&query)?;
                points.extend(page.points);

                let Some(next) = page.next else { return Ok(points) };
                query.after = next;
            }
        })
        .await
    }

    pub(in crate::world) async fn listed_standbys(&self) -> Result<Vec<api::Standby>, Status> {
        self.ask(async move |it| Ok(it.list_standbys().standbys)).await
    }

    pub(in crate::world) async fn listed_targets(&self) -> Result<Vec<api::Target>, Status> {
        self.ask(async move |it| Ok(it.list_targets().targets)).await
    }

    pub(in crate::world) async fn read_access(
        &self,
        point_id: String,
    ) -> Result<rpc::ReadAccessReply, Status> {
        let request = rpc::ReadAccessRequest { point_id, ..Default::default() }.into();

        Ok(self.ask(async move |it| it.grant_access(request).await).await?.access.0)
    }
}
