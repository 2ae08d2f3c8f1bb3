//! `outrider node doctor`: the checks of the hypervisor. Read-only.

#[cfg(unix)]
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_hyperv::HyperV;
use outrider_hyperv::contract::{CLASSES, Class, Need, ValueKind};
use outrider_hypervisor::facts::HyperVRelease;
use outrider_hypervisor::{BackupSource, HostInventory, VmState};
#[cfg(unix)]
use outrider_node::agent::status::Status;
use outrider_node::backup::consistency;
use outrider_node::backup::consistency::Wanted;
use outrider_node::backup::precheck;
use outrider_node::backup::precheck::Situation;
use outrider_node::backup::precheck::Space;
use outrider_node::config::{Config, HypervisorKind};
use outrider_process::doctor::{Finding, Verdict};
use outrider_proto::rpc::Consistency;
use outrider_wmi::files::HostFiles;
use outrider_wmi::lab::{LabFiles, LabWmi};
use outrider_wmi::{NS_CIM, NS_VIRTUALIZATION, Object, Value, Wmi, WmiError};

/// Number of VMs whose facts are shown even if nothing is wrong with them.
const SAMPLES: usize = 3;
/// Timeout of one query to the provider.
const ANSWER: Duration = Duration::from_secs(60);

/// Checks the configured hypervisor.
pub(crate) async fn examine(config: &Config) -> Vec<Finding> {
    let mut out = Vec::new();
    match transport(config).await {
        Ok(None) => hypervisor(config, &mut out).await,
        Ok(Some((wmi, files))) => {
            let hyperv = HyperV::new(wmi.clone(), files, config.jobs.clone());
            let clustered = classes(&*wmi, &mut out).await;
            services(&*wmi, clustered, &mut out).await;
            host(&hyperv, &mut out).await;
            vms(&hyperv, &mut out).await;
        }
        Err(found) => out.push(found),
    }
    out
}

/// Checks a hypervisor without WMI.
#[cfg(unix)]
async fn hypervisor(config: &Config, out: &mut Vec<Finding>) {
    if config.hypervisor == HypervisorKind::Libvirt {
        return out.extend(outrider_libvirt::examine(&config.qemu).await);
    }
    let status = config.status_file.as_deref().and_then(Status::read).filter(|s| !s.ended);
    // A killed agent could not record its end in the file, so check its process.
    let agent = status.map(|s| s.pid).filter(|pid| Path::new(&format!("/proc/{pid}")).exists());
    out.extend(outrider_qemu::doctor::examine(&config.qemu, &config.scratch_dir, agent).await);
}

#[cfg(not(unix))]
async fn hypervisor(_config: &Config, _out: &mut Vec<Finding>) {}

type Transport = (Arc<dyn Wmi>, Arc<dyn HostFiles>);

/// The WMI transport to the hypervisor; `None` for a hypervisor without WMI.
async fn transport(config: &Config) -> Result<Option<Transport>, Finding> {
    let stops = |detail: String| Finding::new("provider", "WMI", Verdict::Stops, detail);
    match config.hypervisor {
        HypervisorKind::Lab => {
            let lab = config.lab.as_ref().ok_or_else(|| {
                stops("hypervisor = \"lab\" needs the section [lab] with an address".into())
            })?;
            let wmi = LabWmi::connect_with(&lab.address, &config.name, ANSWER)
                .await
                .map_err(|e| stops(e.to_string()))?;
            let files = LabFiles::new(&lab.address, config.name.clone());
            Ok(Some((Arc::new(wmi), Arc::new(files))))
        }
        #[cfg(windows)]
        HypervisorKind::Hyperv => {
            let wmi =
                outrider_wmi::com::ComWmi::start_with(ANSWER).map_err(|e| stops(e.to_string()))?;
            Ok(Some((Arc::new(wmi), Arc::new(outrider_wmi::files::WindowsFiles::new()))))
        }
        #[cfg(not(windows))]
        HypervisorKind::Hyperv => Err(stops(outrider_node::NodeError::NoHyperV.to_string())),
        HypervisorKind::Qemu | HypervisorKind::Libvirt => Ok(None),
    }
}

/// Checks every class and property of the contract; returns whether there is a cluster.
async fn classes(wmi: &dyn Wmi, out: &mut Vec<Finding>) -> bool {
    let mut clustered = true;
    for class in CLASSES {
        if class.need == Need::Clustered && !clustered {
            continue;
        }
        match wmi.query(class.namespace, &format!("SELECT * FROM {}", class.name)).await {
            Ok(found) => out.push(compared(class, &found)),
            Err(WmiError::NoNamespace { .. }) if class.namespace == outrider_wmi::NS_CLUSTER => {
                if clustered {
                    out.push(Finding::new(
                        "classes",
                        class.namespace,
                        Verdict::Good,
                        "no failover cluster here",
                    ));
                }
                clustered = false;
            }
            Err(e) => {
                let verdict = match class.need {
                    Need::Always | Need::Clustered => Verdict::Stops,
                    Need::Optional => Verdict::Differs,
                };
                out.push(Finding::new("classes", class.name, verdict, e.to_string()));
            }
        }
    }
    clustered
}

/// Compares instances with the properties that the agent reads of them. A property that is null in
/// all instances counts as unknown, which is not a difference; a property of another type is one.
fn compared(class: &Class, found: &[Object]) -> Finding {
    if class.name == "Msvm_ComputerSystem" && found.is_empty() {
        return Finding::new(
            "rights",
            class.name,
            Verdict::Stops,
            "not even the host itself is shown: the token has no administrator rights; run as LocalSystem, or elevated",
        );
    }
    let mut odd = Vec::new();
    for (name, kind) in class.properties {
        let values = found.iter().map(|o| o.get(name)).filter(|v| **v != Value::Null);
        if let Some(other) = values.into_iter().find(|v| !is_of(*kind, v)) {
            odd.push(format!("{name} should be {kind:?} and is {other:?}"));
        }
    }
    let counted = format!("{} instances", found.len());
    if odd.is_empty() {
        Finding::new("classes", class.name, Verdict::Good, counted)
    } else {
        let detail = format!("{counted}; {}", odd.join("; "));
        Finding::new("classes", class.name, Verdict::Differs, detail)
    }
}

fn is_of(kind: ValueKind, value: &Value) -> bool {
    match kind {
        // 64-bit numbers and references are transferred as text.
        ValueKind::Text => matches!(value, Value::Str(_) | Value::Ref(_)),
        ValueKind::Number => value.as_u64().is_some() || matches!(value, Value::Int(_)),
        ValueKind::Boolean => matches!(value, Value::Bool(_)),
        ValueKind::List => matches!(value, Value::Array(_)),
        ValueKind::Embedded => matches!(value, Value::Object(_)),
    }
}

async fn services(wmi: &dyn Wmi, clustered: bool, out: &mut Vec<Finding>) {
    let wanted = [("vmms", true), ("ClusSvc", clustered)];
    let found = match wmi.query(NS_CIM, "SELECT * FROM Win32_Service").await {
        Ok(found) => found,
        Err(e) => {
            out.push(Finding::new("services", "Win32_Service", Verdict::Differs, e.to_string()));
            return;
        }
    };
    for (name, _) in wanted.iter().filter(|(_, needed)| *needed) {
        let service =
            found.iter().find(|s| s.str("Name").is_some_and(|n| n.eq_ignore_ascii_case(name)));
        let state = service.and_then(|s| s.str("State")).unwrap_or("not installed");
        out.push(if state.eq_ignore_ascii_case("running") {
            Finding::new("services", *name, Verdict::Good, state)
        } else {
            Finding::new("services", *name, Verdict::Stops, format!("{state}; start it"))
        });
    }
    // This query finds a namespace that cannot be read at all. Missing rights on the service's
    // objects show in the objects that are returned.
    if let Err(e @ WmiError::AccessDenied { .. }) =
        wmi.query(NS_VIRTUALIZATION, "SELECT Name FROM Msvm_VirtualSystemManagementService").await
    {
        out.push(Finding::new("rights", NS_VIRTUALIZATION, Verdict::Stops, e.to_string()));
    }
}

async fn host(hyperv: &HyperV, out: &mut Vec<Finding>) {
    let host = match hyperv.host_state().await {
        Ok(host) => host,
        Err(e) => {
            out.push(Finding::new("host", "release", Verdict::Stops, e.to_string()));
            return;
        }
    };
    let verdict = if host.release() < HyperVRelease::Server2016 {
        Verdict::Stops
    } else if host.build.is_none() {
        Verdict::Differs
    } else {
        Verdict::Good
    };
    out.push(Finding::new("host", "release", verdict, host.release_name()));
    let node = host.node;
    let bad = [
        (node.quarantined, "in quarantine"),
        (node.isolated, "isolated"),
        (node.draining, "being drained"),
        (node.paused, "paused"),
    ];
    let said: Vec<&str> = bad.iter().filter(|(is, _)| *is).map(|(_, said)| *said).collect();
    if let Some(level) = host.functional_level {
        let verdict = if level < 9 { Verdict::Differs } else { Verdict::Good };
        let detail = format!("{level}; change tracking needs 9");
        out.push(Finding::new("cluster", "functional level", verdict, detail));
        let verdict = if said.is_empty() { Verdict::Good } else { Verdict::Differs };
        let detail = if said.is_empty() { "takes part".into() } else { said.join(", ") };
        out.push(Finding::new("cluster", "this node", verdict, detail));
    }
}

/// Shows how a few VMs would be backed up now, under the default policy.
async fn vms(hyperv: &HyperV, out: &mut Vec<Finding>) {
    let inventory = match hyperv.inventory().await {
        Ok(inventory) => inventory,
        Err(e) => {
            out.push(Finding::new("VMs", "inventory", Verdict::Stops, e.to_string()));
            return;
        }
    };
    let realized: Vec<_> = inventory.vms.iter().filter(|vm| vm.realized).collect();
    out.push(Finding::new(
        "VMs",
        "inventory",
        Verdict::Good,
        format!("{} VMs on this host", realized.len()),
    ));
    for (place, vm) in realized.iter().enumerate() {
        let what = format!("{} ({})", vm.name, vm.guid);
        let reported = async {
            let state = hyperv.vm(vm.guid).await?;
            let foreign = hyperv.checkpoints(vm.guid).await?;
            Ok::<_, outrider_hypervisor::HypervisorError>((state, foreign))
        };
        let found = match reported.await {
            Ok((state, checkpoints)) => sample(what, &state, &checkpoints),
            Err(e) => Finding::new("VMs", what, Verdict::Differs, e.to_string()),
        };
        if place < SAMPLES || found.verdict != Verdict::Good {
            out.push(found);
        }
    }
}

fn sample(
    what: String,
    state: &VmState,
    checkpoints: &[outrider_hypervisor::Checkpoint],
) -> Finding {
    let foreign: Vec<_> =
        checkpoints.iter().filter(|c| !c.name.starts_with("Outrider ")).cloned().collect();
    let situation = Situation {
        foreign: &foreign,
        require_all_disks: false,
        redirected_waited: false,
        space: Space::Unknown,
    };
    let (obstacle, warnings) = precheck::check(state, situation);
    if let Some(obstacle) = obstacle {
        let verdict = if obstacle.passes { Verdict::Differs } else { Verdict::Stops };
        return Finding::new("VMs", what, verdict, obstacle.sentence);
    }
    let wanted = Wanted {
        wanted: Consistency::Application,
        minimum: Consistency::Crash,
        quiesce: true,
        offline: false,
    };
    let mut reported = match consistency::plan(state, wanted) {
        Ok(plan) => plan.ways.first().map_or_else(String::new, |way| {
            format!("would be {}: {}", consistency::text(way.gives), way.reason)
        }),
        Err(e) => return Finding::new("VMs", what, Verdict::Stops, e.to_string()),
    };
    let remarks: Vec<String> = warnings.into_iter().chain(precheck::untracked(state)).collect();
    let verdict = if remarks.is_empty() { Verdict::Good } else { Verdict::Differs };
    for remark in remarks {
        reported = format!("{reported}; {remark}");
    }
    Finding::new("VMs", what, verdict, reported)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(name: &str) -> &'static Class {
        CLASSES.iter().find(|c| c.name == name).expect("in the contract")
    }

    #[test]
    fn a_property_of_another_kind_differs_and_one_that_is_not_reported_does_not() {
        let node = |bits: Value| {
            Object::new("MSCluster_Node", "p").with("Name", "HV1").with("StatusInformation", bits)
        };
        let class = class("MSCluster_Node");
        assert_eq!(compared(class, &[node(Value::UInt(4))]).verdict, Verdict::Good);
        assert_eq!(compared(class, &[node(Value::Null)]).verdict, Verdict::Good);
        let odd = compared(class, &[node(Value::UInt(4)), node(Value::Bool(true))]);
        assert_eq!(odd.verdict, Verdict::Differs);
        assert!(odd.detail.contains("StatusInformation"), "{}", odd.detail);
    }

    #[test]
    fn a_host_that_shows_nothing_at_all_is_a_matter_of_rights() {
        let found = compared(class("Msvm_ComputerSystem"), &[]);
        assert_eq!((found.area, found.verdict), ("rights", Verdict::Stops));
    }
}
