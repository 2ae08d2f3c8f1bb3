//! The WMI providers of a host: queries, and methods with their jobs and retries.

mod call;
mod confirm;
mod failure;
mod job;
mod plan;
mod settings;

use std::sync::Arc;

use outrider_hypervisor::HypervisorError;
use outrider_hypervisor::config::JobTimes;
use outrider_wmi::{NS_VIRTUALIZATION, Object, Wmi, WmiError};

pub(crate) use call::{Call, JOB_STARTED};
pub(crate) use confirm::{Unconfirmed, poll};
pub(crate) use failure::OUTAGE_TIMEOUT;
pub(crate) use plan::PlanWmi;
pub(crate) use settings::{differences, is_same_path};

use crate::error::wmi_error;

/// In each method, `doing` describes the action for error messages: "list the VMs of this host".
#[derive(Clone)]
pub(crate) struct Provider {
    pub(crate) wmi: Arc<dyn Wmi>,
    pub(crate) times: JobTimes,
}

impl Provider {
    /// Queries Hyper-V.
    pub(crate) async fn query(
        &self,
        doing: &str,
        wql: &str,
    ) -> Result<Vec<Object>, HypervisorError> {
        self.query_in(NS_VIRTUALIZATION, doing, wql).await
    }

    pub(crate) async fn query_in(
        &self,
        namespace: &str,
        doing: &str,
        wql: &str,
    ) -> Result<Vec<Object>, HypervisorError> {
        let found = self.repeat_read(namespace, || self.wmi.query(namespace, wql));
        found.await.map_err(wmi_error(doing))
    }

    /// Queries a class or namespace that some hosts lack. Any other failure is an error.
    pub(crate) async fn query_optional(
        &self,
        namespace: &str,
        doing: &str,
        wql: &str,
    ) -> Result<Vec<Object>, HypervisorError> {
        match self.repeat_read(namespace, || self.wmi.query(namespace, wql)).await {
            Err(WmiError::NoNamespace { .. } | WmiError::NotFound { .. }) => Ok(Vec::new()),
            answer => answer.map_err(wmi_error(doing)),
        }
    }

    /// An object of Hyper-V; `None` if it does not exist.
    pub(crate) async fn get(
        &self,
        doing: &str,
        path: &str,
    ) -> Result<Option<Object>, HypervisorError> {
        match self.repeat_read(NS_VIRTUALIZATION, || self.wmi.get(NS_VIRTUALIZATION, path)).await {
            Err(WmiError::NotFound { .. }) => Ok(None),
            answer => answer.map(Some).map_err(wmi_error(doing)),
        }
    }

    pub(crate) async fn associated(
        &self,
        doing: &str,
        path: &str,
        association: &str,
        result: &str,
    ) -> Result<Vec<Object>, HypervisorError> {
        let read = || self.wmi.associators(NS_VIRTUALIZATION, path, association, result);
        self.repeat_read(NS_VIRTUALIZATION, read).await.map_err(wmi_error(doing))
    }

    /// The devices in the settings of a VM or checkpoint.
    pub(crate) async fn components(
        &self,
        doing: &str,
        settings: &str,
    ) -> Result<Vec<Object>, HypervisorError> {
        self.associated(doing, settings, "Msvm_VirtualSystemSettingDataComponent", "").await
    }
}
