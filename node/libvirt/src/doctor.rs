//! Finds problems that would prevent backups of this host's domains. Read-only.

use outrider_hypervisor::config::QemuConfig;
use outrider_process::doctor::{Finding, Verdict, folder};

use crate::backup::contention::AdminClient;
use crate::backup::hook;
use crate::client::{Client, daemon_name};
use crate::domain::Domain;
use crate::error::LibvirtError;
use crate::restore_roots;

const AREA: &str = "libvirt";
/// The first version whose backup jobs need no opt-in.
const MIN_VERSION: u64 = 7_006_000;
const MIN_SCRATCH_BYTES: u64 = 1 << 30;

/// Runs all checks.
pub async fn examine(config: &QemuConfig) -> Vec<Finding> {
    let mut findings: Vec<Finding> =
        restore_roots(config).iter().map(|root| folder("[qemu] images", root, 0)).collect();
    findings.extend(
        config.scratch.iter().map(|scratch| folder("[qemu] scratch", scratch, MIN_SCRATCH_BYTES)),
    );
    findings.extend(outrider_qemu::doctor::tools(
        "VMs that are off cannot be backed up, and restores fail",
    ));
    let examined = match Client::connect().await {
        Ok(_) => examine_daemon(&mut findings).await.map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    findings
        .extend(examined.err().map(|detail| Finding::new(AREA, "daemon", Verdict::Stops, detail)));
    findings
}

async fn examine_daemon(findings: &mut Vec<Finding>) -> Result<(), LibvirtError> {
    let client = Client::default();
    let number = client.version().await?;
    let version = format!("{}.{}.{}", number / 1_000_000, number / 1000 % 1000, number % 1000);
    findings.push(match number >= MIN_VERSION {
        true => Finding::new(AREA, "version", Verdict::Good, version),
        false => Finding::new(
            AREA,
            "version",
            Verdict::Stops,
            format!("{version} has no backup jobs; update to 7.6 or later"),
        ),
    });
    let workers = async { AdminClient::connect().await?.busy_workers().await };
    findings.push(match workers.await {
        Ok(_) => Finding::new(AREA, "admin socket", Verdict::Good, "backups yield to migrations and snapshots"),
        Err(error) => {
            let detail = format!("migrations and snapshots fail during a backup; enable libvirtd-admin.socket or virtqemud-admin.socket ({error})");
            Finding::new(AREA, "admin socket", Verdict::Differs, detail)
        }
    });
    findings.push(match hook::is_installed() {
        true if hook::awaits_reload() => {
            let (daemon, marker) = (daemon_name(), hook::RELOAD_MARKER);
            let detail = format!("a revert right after an internal snapshot fails, because the agent could not reload {daemon}; run `systemctl reload {daemon} && rm {marker}`");
            Finding::new(AREA, "hook", Verdict::Differs, detail)
        }
        true => Finding::new(AREA, "hook", Verdict::Good, hook::PATH),
        false => {
            let detail = format!("a revert right after an internal snapshot fails; start the agent, which writes {} unless that file is empty", hook::PATH);
            Finding::new(AREA, "hook", Verdict::Differs, detail)
        }
    });
    let vms = client.domains().await?;
    findings.push(Finding::new(AREA, "domains", Verdict::Good, vms.len().to_string()));
    for vm in vms {
        let domain = Domain::parse(&client.xml(vm).await?)?;
        for disk in &domain.disks {
            findings.extend(disk.uncapturable.map(|reason| {
                Finding::new(
                    "VMs",
                    &domain.name,
                    Verdict::Differs,
                    format!("disk {} is not backed up: {reason}", disk.target),
                )
            }));
        }
    }
    Ok(())
}
