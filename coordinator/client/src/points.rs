//! The calls about recovery points that many commands make.

use outrider_api as api;
use outrider_proto::rpc;
use tonic::Status;

use crate::Operator;

impl Operator {
    /// The backups of one VM, or of all if `vm` is empty, oldest first. Ways back are left out.
    pub async fn points(&self, vm: &str) -> Result<Vec<api::RecoveryPoint>, Status> {
        let mut points = Vec::new();
        self.point_pages(vm, false, |page| points.extend(page)).await?;

        Ok(points)
    }

    /// Passes the points of one VM, or of all if `vm` is empty, to `each`: a page at a time, and
    /// oldest first.
    pub async fn point_pages(
        &self,
        vm: &str,
        with_ways_back: bool,
        mut each: impl FnMut(Vec<api::RecoveryPoint>),
    ) -> Result<(), Status> {
        let mut query =
            api::PointQuery { vm: vm.to_owned(), limit: api::MAX_PAGE_SIZE, ..Default::default() };

        // Most lists fit into the answer to the plain query, which also works during an upgrade.
        let mut newest = self.call(api::point_calls::list(), &query).await?;
        let lacks_ways_back = with_ways_back && newest.omitted_ways_back > 0;
        if newest.points.len() == newest.total && !lacks_ways_back {
            newest.points.reverse();
            each(newest.points);
            return Ok(());
        }

        query.with_ways_back = with_ways_back;
        query.oldest_first = true;
        loop {
            let page = self.call(api::point_calls::list(), &query).await?;
            each(page.points);

            let Some(next) = page.next else { return Ok(()) };
            query.after = next;
        }
    }

    /// The backup of a VM that was committed last, whatever its flaws are.
    pub async fn last_point(&self, vm: &str) -> Result<Option<api::RecoveryPoint>, Status> {
        let query = api::PointQuery { vm: vm.to_owned(), limit: 1, ..api::PointQuery::default() };

        Ok(self.call(api::point_calls::list(), &query).await?.points.pop())
    }

    /// A recovery point or a way back, by at least the first 8 characters of its id.
    pub async fn point(&self, id: &str) -> Result<api::RecoveryPoint, Status> {
        Ok(self.call(api::point_calls::show().of(id), &()).await?.point)
    }

    /// The ticket, keys and layout for reading a recovery point.
    pub async fn read_access(&self, point_id: &str) -> Result<rpc::ReadAccessReply, Status> {
        let point_id = point_id.to_owned();

        self.grant_access(rpc::ReadAccessRequest { point_id, ..Default::default() }).await
    }

    /// The same for the point that a request selects, or the answer about a database's log.
    pub async fn grant_access(
        &self,
        request: rpc::ReadAccessRequest,
    ) -> Result<rpc::ReadAccessReply, Status> {
        Ok(self.call(api::point_calls::read_access(), &request.into()).await?.access.0)
    }
}
