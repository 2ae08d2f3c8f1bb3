//! The one place that names the hypervisor backends: selects the configured one for the agent.

mod connect;
mod doctor;
pub mod qualify;
#[cfg(not(unix))]
mod without_qemu;

use std::sync::Arc;

use async_trait::async_trait;
use outrider_hypervisor::Hypervisor;
use outrider_node::backend::Backends;
use outrider_node::{Config, NodeError};
use outrider_process::doctor::Finding;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::FabricId;

#[cfg(unix)]
pub use outrider_qemu::{Gateway, image::writer::create as create_image};
#[cfg(not(unix))]
pub use without_qemu::{Gateway, create_image};

/// Whether this machine runs libvirt, so that a new agent should use it.
#[must_use]
pub fn has_libvirt() -> bool {
    #[cfg(unix)]
    return outrider_libvirt::is_available();
    #[cfg(not(unix))]
    false
}

/// All backends of this build.
pub struct BuiltIn;

#[async_trait]
impl Backends for BuiltIn {
    async fn connect(
        &self,
        config: &Config,
        fabric: FabricId,
        tasks: &TaskGroup,
    ) -> Result<Arc<dyn Hypervisor>, NodeError> {
        connect::connect(config, fabric, tasks).await
    }

    async fn examine(&self, config: &Config) -> Vec<Finding> {
        doctor::examine(config).await
    }
}
