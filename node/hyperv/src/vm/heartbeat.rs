//! Detects whether a VM boots, by its heartbeat integration service (`Msvm_HeartbeatComponent`).

use std::time::Duration;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{BootCheck, BootEvidence, BootReport, HypervisorError};
use outrider_proto::ids::VmGuid;
use outrider_wmi::{Object, Value};
use tokio::time::Instant;

use crate::wql::literal;
use crate::{HyperV, wql};

/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// In contact.
const OK: u64 = 2;
const DISABLED: u64 = 3;

/// Hyper-V provides a heartbeat, and no other sign that Outrider could check.
pub(crate) fn obstacle(check: &BootCheck) -> Option<&'static str> {
    if check.text.is_some() {
        return Some(
            "Outrider does not read serial consoles of Hyper-V: leave --boot-text out, and the heartbeat service is looked at",
        );
    }
    if check.port.is_some() {
        return Some(
            "Outrider cannot reach a disconnected VM of Hyper-V: leave --boot-port out, and the heartbeat service is looked at",
        );
    }
    check.screen.then_some(
        "Outrider does not look at screens of Hyper-V: leave --boot-screen out, and the heartbeat service is looked at",
    )
}

impl HyperV {
    /// Watches a VM that was started.
    pub(crate) async fn wait_for_heartbeat(
        &self,
        lease: &Lease,
        vm: VmGuid,
        check: &BootCheck,
    ) -> Result<BootReport, HypervisorError> {
        let began = Instant::now();
        let doing = "look at a VM's heartbeat";
        let guid = literal(&wql::guid(vm.0));
        let wanted = format!("SELECT * FROM Msvm_HeartbeatComponent WHERE SystemName={guid}");
        loop {
            lease.check()?;
            let found = self.provider.query(doing, &wanted).await?.into_iter().next();
            let watched = began.elapsed();
            if found.as_ref().is_some_and(is_in_contact) {
                return Ok(BootReport {
                    evidence: Some(BootEvidence::Heartbeat),
                    elapsed: watched,
                    ..BootReport::default()
                });
            }
            if watched >= check.timeout {
                return Ok(BootReport {
                    elapsed: watched,
                    missing_evidence: vec![why(found.as_ref())],
                    ..BootReport::default()
                });
            }
            tokio::time::sleep(POLL_INTERVAL.min(check.timeout - watched)).await;
        }
    }
}

fn status(component: &Object) -> Option<u64> {
    component.array("OperationalStatus").first().and_then(Value::as_u64)
}

fn is_in_contact(component: &Object) -> bool {
    component.u64("EnabledState") != Some(DISABLED) && status(component) == Some(OK)
}

/// Whether an integration service is known to be off or without contact.
pub(crate) fn is_unreachable(component: &Object) -> bool {
    component.u64("EnabledState") == Some(DISABLED) || matches!(status(component), Some(12 | 13))
}

fn why(component: Option<&Object>) -> String {
    let Some(component) = component else {
        return "it has no heartbeat integration service".into();
    };
    if component.u64("EnabledState") == Some(DISABLED) {
        return "its heartbeat integration service is switched off: switch it on with Enable-VMIntegrationService".into();
    }
    match status(component) {
        Some(12) => "its heartbeat service was never in contact".into(),
        Some(13) => "its heartbeat service lost contact".into(),
        Some(other) => format!("its heartbeat service is in status {other}"),
        None => "its heartbeat service reports no status".into(),
    }
}
