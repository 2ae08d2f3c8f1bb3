//! Connects the iSCSI initiator of Windows to the target of a job.

use std::time::Duration;

use outrider_export::iscsi;
use outrider_hypervisor::HypervisorError;
use outrider_hypervisor::lease::Lease;
use outrider_wmi::{NS_CIM, NS_STORAGE, Object, Value};
use tokio::time::Instant;

use super::{address, export_error};
use crate::HyperV;
use crate::provider::{provider, return_value};
use crate::wql::literal;

const PORTAL: &str = "MSFT_iSCSITargetPortal";
const TARGET: &str = "MSFT_iSCSITarget";
/// How long Windows may take to start its initiator, and to show the disks.
const PATIENCE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl HyperV {
    /// Logs in, unless that was done. Returns the object path of each disk's drive.
    pub(super) async fn connect(
        &self,
        lease: &Lease,
        secret: &str,
        disks: usize,
    ) -> Result<Vec<String>, HypervisorError> {
        let until = Instant::now() + PATIENCE;
        loop {
            let why = match self.try_to_connect(lease, secret, disks).await {
                Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
                Err(error) => error,
                drives => return drives,
            };
            if Instant::now() >= until {
                return Err(why);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn try_to_connect(
        &self,
        lease: &Lease,
        secret: &str,
        disks: usize,
    ) -> Result<Vec<String>, HypervisorError> {
        let service = self.initiator_service().await?;
        if service.str("State") != Some("Running") {
            self.invoke(lease, NS_CIM, &service.path, "StartService", Vec::new()).await?;
        }
        if self.portal(lease).await?.is_none() {
            self.invoke(lease, NS_STORAGE, PORTAL, "New", portal_arguments(lease)).await?;
        }
        if self.connected(lease).await?.is_none() {
            let mut args = portal_arguments(lease);
            args.extend([
                ("NodeAddress", iscsi::name(lease.job().0).into()),
                ("AuthenticationType", "ONEWAYCHAP".into()),
                ("ChapUsername", iscsi::CHAP_USER.into()),
                ("ChapSecret", secret.into()),
                ("IsPersistent", false.into()),
            ]);
            self.invoke(lease, NS_STORAGE, TARGET, "Connect", args).await?;
        }
        let mut drives = Vec::new();
        for lun in 0..disks {
            drives.push(self.drive(lease, &iscsi::serial(lease.job().0, lun)).await?);
        }
        Ok(drives)
    }

    /// Takes a disk offline, because Hyper-V passes only such disks through.
    async fn drive(&self, lease: &Lease, serial: &str) -> Result<String, HypervisorError> {
        let unseen = || {
            export_error(format!(
                "Windows does not offer the iSCSI disk {serial} to Hyper-V; see Get-Disk"
            ))
        };
        let disk = self.storage("MSFT_Disk", "SerialNumber", serial).await?.ok_or_else(unseen)?;
        if disk.bool("IsOffline") != Some(true) {
            self.invoke(lease, NS_STORAGE, &disk.path, "Offline", Vec::new()).await?;
        }
        let number = disk.u64("Number").ok_or_else(unseen)?;
        let wql = format!("SELECT * FROM Msvm_DiskDrive WHERE DriveNumber={number}");
        let drive = self.query("look for a disk of the host", &wql).await?.into_iter().next();
        drive.map(|drive| drive.path).ok_or_else(unseen)
    }

    /// Logs out, and removes the portal.
    pub(super) async fn disconnect(&self, lease: &Lease) -> Result<(), HypervisorError> {
        // A service that is stopped has no sessions, and answers no queries.
        if self.initiator_service().await?.str("State") != Some("Running") {
            return Ok(());
        }
        if let Some(target) = self.connected(lease).await? {
            self.invoke(lease, NS_STORAGE, &target.path, "Disconnect", Vec::new()).await?;
        }
        match self.portal(lease).await? {
            Some(portal) => {
                self.invoke(lease, NS_STORAGE, &portal.path, "Remove", portal_arguments(lease))
                    .await
            }
            None => Ok(()),
        }
    }

    async fn initiator_service(&self) -> Result<Object, HypervisorError> {
        let found =
            self.wmi.query(NS_CIM, "SELECT * FROM Win32_Service WHERE Name='MSiSCSI'").await;
        let found = found.map_err(provider("look for the iSCSI initiator"))?.into_iter().next();
        found.ok_or_else(|| export_error("this host has no iSCSI initiator (service MSiSCSI)"))
    }

    async fn portal(&self, lease: &Lease) -> Result<Option<Object>, HypervisorError> {
        self.storage(PORTAL, "TargetPortalAddress", &address(lease.job()).ip().to_string()).await
    }

    async fn connected(&self, lease: &Lease) -> Result<Option<Object>, HypervisorError> {
        let target = self.storage(TARGET, "NodeAddress", &iscsi::name(lease.job().0)).await?;
        Ok(target.filter(|target| target.bool("IsConnected") == Some(true)))
    }

    async fn storage(
        &self,
        class: &str,
        key: &str,
        value: &str,
    ) -> Result<Option<Object>, HypervisorError> {
        let wql = format!("SELECT * FROM {class} WHERE {key}={}", literal(value));
        let found = self.wmi.query(NS_STORAGE, &wql).await;
        Ok(found.map_err(provider("query the iSCSI initiator"))?.into_iter().next())
    }

    /// Calls a method that starts no job.
    async fn invoke(
        &self,
        lease: &Lease,
        namespace: &str,
        path: &str,
        method: &str,
        args: Vec<(&str, Value)>,
    ) -> Result<(), HypervisorError> {
        lease.wait_to_mutate().await?;
        let args = args.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let doing = format!("call {method} of {path}");
        let out = self.wmi.exec_method(namespace, path, method, args).await;
        match return_value(&out.map_err(provider(&doing))?) {
            None | Some(0) => Ok(()),
            Some(code) => Err(export_error(format!(
                "{method} of {path} returned {code:#x}; check that the service MSiSCSI is not disabled"
            ))),
        }
    }
}

fn portal_arguments(lease: &Lease) -> Vec<(&'static str, Value)> {
    let address = address(lease.job());
    vec![
        ("TargetPortalAddress", address.ip().to_string().into()),
        ("TargetPortalPortNumber", address.port().into()),
    ]
}
