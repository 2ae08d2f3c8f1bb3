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

    pub(super) fn is_offline(&self) -> bool {
        matches!(self, Self::Offline(_))
    }

    /// Lets the audit log have one entry for this many points of one VM.
    pub(super) fn expect_point_count(&self, point_count: usize) {
        if let Self::Coordinators(operator) = self {
            operator.expect_point_count(point_count);
        }
    }

    /// The point with this id, or else the VM's last one, however doubtful it is.
    pub(super) async fn find(
        &self,
        point: Option<&str>,
        vm: &str,
    ) -> Result<api::RecoveryPoint, CommandError> {
        let found = match (self, point) {
            (Self::Coordinators(operator), Some(point)) if vm.is_empty() => {
                Some(operator.point(point).await?)
            }
            (Self::Coordinators(operator), Some(point)) => {
                let point = operator.point(point).await?;
                let mut is_of_vm = false;
                let each = |page: Vec<api::RecoveryPoint>| {
                    is_of_vm |= page.iter().any(|other| other.point_id == point.point_id);
                };
                operator.point_pages(vm, true, each).await?;
                is_of_vm.then_some(point)
            }
            (Self::Coordinators(operator), None) => operator.last_point(vm).await?,
            (Self::Offline(fabric), Some(point)) => {
                let opened = fabric.read(point, vm).await?;
                let id = opened.id.to_string();
                opened.close().await;
                fabric.points(vm, true).await?.into_iter().find(|other| other.point_id == id)
            }
            (Self::Offline(_), None) => self.points(vm).await?.pop(),
        };

        found.ok_or_else(|| {
            let wanted = point.map(|point| format!(" {point}")).unwrap_or_default();
            CommandError::new(format!("VM {vm:?} has no recovery point{wanted}"))
                .hint("`outrider point list` shows the points of all VMs.")
        })
    }

    /// The point from which this one descends. Without coordinators, the one before it in time.
    pub(super) async fn previous(
        &self,
        point: &api::RecoveryPoint,
    ) -> Result<Option<api::RecoveryPoint>, CommandError> {
        match self {
            Self::Coordinators(operator) => {
                let call = api::point_calls::show_previous().of(&point.point_id);
                Ok(operator.call(call, &()).await?.point)
            }
            Self::Offline(_) => {
                let points = self.points(&point.vm).await?.into_iter();
                let earlier = points.filter(|other| other.taken_unix_ms < point.taken_unix_ms);
                Ok(earlier.max_by_key(|other| other.taken_unix_ms))
            }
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
