//! How the agent reaches its hypervisor. `outrider-backends` supplies the implementation.

use async_trait::async_trait;
use outrider_hypervisor::Backend;
use outrider_process::doctor::Finding;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::FabricId;

use crate::{Config, NodeError};

/// The hypervisor backends of a build. `config.hypervisor` selects one.
#[async_trait]
pub trait Backends: Send + Sync {
    /// Connects to the hypervisor. Its background tasks belong to `tasks`.
    async fn connect(
        &self,
        config: &Config,
        fabric: FabricId,
        tasks: &TaskGroup,
    ) -> Result<Backend, NodeError>;

    /// Checks the hypervisor for `outrider node doctor`. Read-only.
    async fn examine(&self, config: &Config) -> Vec<Finding>;
}
