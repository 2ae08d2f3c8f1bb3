//! Connects the iSCSI initiator of Windows to the target of a job.

use std::time::Duration;

use outrider_export::iscsi;
use outrider_hypervisor::HypervisorError;
use outrider_hypervisor::lease::Lease;
use outrider_wmi::{NS_CIM, NS_STORAGE, Object};
use tokio::time::Instant;

use super::{address, export_error};
use crate::error::unless_lease_lost;
use crate::provider::{Call, Provider};
use crate::wql::literal;

const PORTAL: &str = "MSFT_iSCSITargetPortal";
const TARGET: &str = "MSFT_iSCSITarget";
/// How long Windows may take to start its initiator, and to show the disks.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The initiator, as the job of one lease uses it.
pub(super) struct Initiator<'a> {
    pub(super) provider: &'a Provider,
    pub(super) lease: &'a Lease,
}

impl Initiator<'_> {
    /// Logs in, unless that was done. Returns the object path of each disk's drive.
    pub(super) async fn connect(
        &self,
        secret: &str,
        disks: usize,
    ) -> Result<Vec<String>, HypervisorError> {
        let until = Instant::now() + CONNECT_TIMEOUT.min(self.provider.times.busy_patience);
        loop {
            match unless_lease_lost(self.try_to_connect(secret, disks).await)? {
                Err(_) if Instant::now() < until => tokio::time::sleep(RETRY_INTERVAL).await,
                Err(HypervisorError::Refused { doing, code, .. }) => {
                    return Err(export_error(format!(
                        "could not {doing} (code {code:#x}); check that the service MSiSCSI is not disabled"
                    )));
                }
                drives => return drives,
            }
        }
    }

    async fn try_to_connect(
        &self,
        secret: &str,
        disks: usize,
    ) -> Result<Vec<String>, HypervisorError> {
        let job = self.lease.job().0;
        let service = self.service().await?;
        if !is_running(&service) {
            let call = Call::on("start the iSCSI initiator", NS_CIM, &service.path, "StartService");
            self.change(call, "it is not running", || async {
                Ok(is_running(&self.service().await?))
            })
            .await?;
        }
        if self.portal().await?.is_none() {
            let call = self.at_portal(Call::on("add an iSCSI portal", NS_STORAGE, PORTAL, "New"));
            self.change(call, "it is not listed", || async { Ok(self.portal().await?.is_some()) })
                .await?;
        }
        if self.connected_target().await?.is_none() {
            let call = self
                .at_portal(Call::on("log in to the iSCSI target", NS_STORAGE, TARGET, "Connect"))
                .arg("NodeAddress", iscsi::name(job))
                .arg("AuthenticationType", "ONEWAYCHAP")
                .arg("ChapUsername", iscsi::CHAP_USER)
                .arg("ChapSecret", secret)
                .arg("IsPersistent", false);
            self.change(call, "it is not connected", || async {
                Ok(self.connected_target().await?.is_some())
            })
            .await?;
        }
        let mut drives = Vec::new();
        for lun in 0..disks {
            drives.push(self.drive(&iscsi::serial(job, lun)).await?);
        }
        Ok(drives)
    }

    /// Makes a disk writable and takes it offline, because Hyper-V passes only such disks through. The
    /// default SAN policy of a server leaves a new iSCSI disk read-only.
    async fn drive(&self, serial: &str) -> Result<String, HypervisorError> {
        let unseen = || {
            export_error(format!(
                "Windows does not offer the iSCSI disk {serial} to Hyper-V; see Get-Disk"
            ))
        };
        let read =
            || async { self.find("MSFT_Disk", "SerialNumber", serial).await?.ok_or_else(unseen) };
        let disk = read().await?;
        if disk.bool("IsReadOnly") == Some(true) {
            let call =
                Call::on("make an iSCSI disk writable", NS_STORAGE, &disk.path, "SetAttributes")
                    .arg("IsReadOnly", false);
            self.change(call, "it is read-only", || async {
                Ok(read().await?.bool("IsReadOnly") == Some(false))
            })
            .await?;
        }
        if disk.bool("IsOffline") != Some(true) {
            let call = Call::on("take an iSCSI disk offline", NS_STORAGE, &disk.path, "Offline");
            self.change(call, "it is online", || async {
                Ok(read().await?.bool("IsOffline") == Some(true))
            })
            .await?;
        }
        let wql = format!(
            "SELECT * FROM Msvm_DiskDrive WHERE DriveNumber={}",
            disk.u64("Number").ok_or_else(unseen)?
        );
        let drive = self.provider.query("look for a disk of the host", &wql).await?.pop();
        drive.map(|drive| drive.path).ok_or_else(unseen)
    }

    /// Logs out, and removes the portal.
    pub(super) async fn disconnect(&self) -> Result<(), HypervisorError> {
        // A service that is stopped has no sessions, and answers no queries.
        if !is_running(&self.service().await?) {
            return Ok(());
        }
        if let Some(target) = self.connected_target().await? {
            let call =
                Call::on("log out of the iSCSI target", NS_STORAGE, &target.path, "Disconnect");
            self.change(call, "it is still connected", || async {
                Ok(self.connected_target().await?.is_none())
            })
            .await?;
        }
        let Some(portal) = self.portal().await? else { return Ok(()) };
        let call =
            self.at_portal(Call::on("remove an iSCSI portal", NS_STORAGE, &portal.path, "Remove"));
        self.change(call, "it is still listed", || async { Ok(self.portal().await?.is_none()) })
            .await
    }

    async fn change<Fut>(
        &self,
        call: Call,
        otherwise: &str,
        holds: impl Fn() -> Fut,
    ) -> Result<(), HypervisorError>
    where
        Fut: Future<Output = Result<bool, HypervisorError>>,
    {
        self.provider.change_once(self.lease, &call).await?.confirm(otherwise, holds).await
    }

    fn at_portal(&self, call: Call) -> Call {
        let address = address(self.lease.job());
        call.arg("TargetPortalAddress", address.ip().to_string())
            .arg("TargetPortalPortNumber", address.port())
    }

    async fn service(&self) -> Result<Object, HypervisorError> {
        let found = self.provider.query_in(
            NS_CIM,
            "look for the iSCSI initiator",
            "SELECT * FROM Win32_Service WHERE Name='MSiSCSI'",
        );
        found
            .await?
            .pop()
            .ok_or_else(|| export_error("this host has no iSCSI initiator (service MSiSCSI)"))
    }

    async fn portal(&self) -> Result<Option<Object>, HypervisorError> {
        self.find(PORTAL, "TargetPortalAddress", &address(self.lease.job()).ip().to_string()).await
    }

    async fn connected_target(&self) -> Result<Option<Object>, HypervisorError> {
        let target = self.find(TARGET, "NodeAddress", &iscsi::name(self.lease.job().0)).await?;
        Ok(target.filter(|target| target.bool("IsConnected") == Some(true)))
    }

    async fn find(
        &self,
        class: &str,
        key: &str,
        value: &str,
    ) -> Result<Option<Object>, HypervisorError> {
        let wql = format!("SELECT * FROM {class} WHERE {key}={}", literal(value));
        Ok(self.provider.query_in(NS_STORAGE, "query the iSCSI initiator", &wql).await?.pop())
    }
}

fn is_running(service: &Object) -> bool {
    service.str("State") == Some("Running")
}
