//! The calls about protection groups that many commands make.

use outrider_api as api;
use outrider_settings::group::GroupSettings;
use outrider_settings::policy::PolicyChanges;
use tonic::Status;

use crate::Operator;

impl Operator {
    /// All protection groups.
    pub async fn groups(&self) -> Result<Vec<api::Group>, Status> {
        let list = self.call(api::group_calls::list(), &()).await?;

        Ok(list.groups.into_iter().map(|listed| listed.group).collect())
    }

    /// Creates a group of these VMs that runs only on request.
    pub async fn create_group(
        &self,
        name: &str,
        vms: Vec<String>,
        policy: PolicyChanges,
    ) -> Result<(), Status> {
        let name = Some(name.to_owned());
        let settings = GroupSettings { name, add_vms: vms, policy, ..GroupSettings::default() };

        self.call(api::group_calls::create(), &settings).await.map(drop)
    }

    /// The retention policy of each group.
    pub async fn retention_rules(&self) -> Result<Vec<api::GroupRetention>, Status> {
        Ok(self.call(api::retention_calls::list(), &()).await?.groups)
    }
}
