//! Opens the recovery points of a VM one after another.

use outrider_api as api;
use outrider_client::Operator;
use outrider_repository::OpenPoint;
use outrider_terminal::CommandError;

use crate::connect::Connection;
use crate::without_coordinators::{Fabric, OfflineAccess};

pub(super) enum PointSource {
    Coordinators(Box<Operator>),
    Offline(Box<Fabric>),
}

impl PointSource {
    pub(super) async fn connect(
        offline: &OfflineAccess,
        connection: &Connection,
    ) -> Result<Self, CommandError> {
        Ok(match offline.open().await? {
            Some(fabric) => Self::Offline(Box::new(fabric)),
            None => Self::Coordinators(Box::new(connection.open()?)),
        })
    }

    /// The points of a VM, oldest first.
    pub(super) async fn points(&self, vm: &str) -> Result<Vec<api::RecoveryPoint>, CommandError> {
        match self {
            Self::Coordinators(operator) => Ok(operator.points(vm).await?),
            Self::Offline(fabric) => fabric.points(vm, false).await,
        }
    }

    pub(super) async fn open(&self, point: &str) -> Result<OpenPoint, CommandError> {
        match self {
            Self::Coordinators(operator) => {
                let access = operator.read_access(point).await?;
                Ok(OpenPoint::in_cluster(&access, operator.identity())?)
            }
            Self::Offline(fabric) => fabric.read(point, "").await,
        }
    }
}
