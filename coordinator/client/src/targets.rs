//! The calls about off-site targets that many commands make.

use outrider_api as api;
use tonic::Status;

use crate::Operator;

impl Operator {
    /// The target of this name, or all if it is empty.
    pub async fn targets(&self, target: &str) -> Result<api::TargetList, Status> {
        if target.is_empty() {
            return self.call(api::target_calls::list(), &()).await;
        }

        let target = self.call(api::target_calls::show().of(target), &()).await?;
        Ok(api::TargetList { targets: vec![target] })
    }

    /// All recovery points on a target, oldest first. Only those of `vm`, unless it is empty.
    pub async fn copies(&self, target: &str, vm: &str) -> Result<api::OffsitePointList, Status> {
        let mut query = api::OffsitePointQuery {
            vm: vm.to_owned(),
            limit: Some(api::MAX_PAGE_SIZE),
            ..Default::default()
        };
        let mut points = Vec::new();

        loop {
            let page = self.call(api::target_calls::points().of(target), &query).await?;
            points.extend(page.points);
            query.after = page.next;
            if query.after.is_none() {
                return Ok(api::OffsitePointList::oldest_first(points));
            }
        }
    }
}
