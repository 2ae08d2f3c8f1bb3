//! Finds obstacles to a restore on this host and warnings for its operator, before anything is
//! written. Pure.

use outrider_hypervisor::HostFacts;
use outrider_hypervisor::facts::GuestKind;
use outrider_proto::manifest::{Machine, Manifest, Switch};

use crate::job::JobError;
use crate::restore::request::RestoreRequest;

/// Configuration versions from here on are previews, which are not part of a supported range.
const FIRST_PREVIEW_VERSION: u32 = 250;

/// Fails if this host cannot run the VM; returns warnings for the operator.
pub(crate) fn check(
    manifest: &Manifest,
    request: &RestoreRequest,
    facts: &HostFacts,
    host: &str,
) -> Result<Vec<String>, JobError> {
    let machine = &manifest.machine;
    check_version(manifest, facts, host)?;
    check_saved_state(manifest, request, host)?;

    let mut warnings = check_switches(machine, request, facts, host)?;
    warnings.extend(shielded_warning(machine, host));
    warnings.extend(outdated_guest_warning(machine, facts, host));

    if request.source.with_checkpoints && manifest.tree.checkpoints.is_empty() {
        warnings
            .push("the recovery point holds no checkpoints: the VM is restored without any".into());
    }
    if request.source.with_checkpoints {
        warnings.extend(saved_checkpoints_warning(manifest, host));
    }
    Ok(warnings)
}

/// A host cannot run a VM of a newer configuration version than it supports.
fn check_version(manifest: &Manifest, facts: &HostFacts, host: &str) -> Result<(), JobError> {
    let wanted = &manifest.machine.version;
    if wanted.is_empty() || facts.versions.is_empty() || facts.versions.contains(wanted) {
        return Ok(());
    }

    let mut released_versions: Vec<(u32, u32)> =
        facts.versions.iter().map(String::as_str).filter_map(parse_version).collect();
    released_versions.retain(|(major, _)| *major < FIRST_PREVIEW_VERSION);
    released_versions.sort_unstable();

    let range = match (released_versions.first(), released_versions.last()) {
        (Some(first), Some(last)) => format!("{}.{} to {}.{}", first.0, first.1, last.0, last.1),
        _ => facts.versions.join(", "),
    };

    Err(JobError::HostUnsuitable(format!(
        "VM {:?} has configuration version {wanted}, host {host} supports {range}: restore it on a host that supports \
         version {wanted}, or restore its disks alone",
        manifest.vm_name
    )))
}

fn parse_version(version: &str) -> Option<(u32, u32)> {
    let (major, minor) = version.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// A saved state can be resumed only on the same kind of processor.
fn check_saved_state(
    manifest: &Manifest,
    request: &RestoreRequest,
    host: &str,
) -> Result<(), JobError> {
    let machine = &manifest.machine;
    let is_same_host = machine.host.eq_ignore_ascii_case(host);
    if !machine.saved_state || is_same_host || request.discards_saved_state {
        return Ok(());
    }
    Err(JobError::HostUnsuitable(format!(
        "VM {:?} was saved on host {:?} when the recovery point was made; host {host} may not be able to resume that state: \
         restore on {:?}, or with --discard-saved-state (the VM then starts as after a power cut)",
        manifest.vm_name, machine.host, machine.host
    )))
}

/// Checkpoints may also contain a saved state of another host. It matters only when such a
/// checkpoint is applied.
fn saved_checkpoints_warning(manifest: &Manifest, host: &str) -> Option<String> {
    let checkpoints = manifest.tree.checkpoints.iter();
    let saved_checkpoints = checkpoints.filter(|checkpoint| checkpoint.facts.saved_state);
    let names: Vec<String> =
        saved_checkpoints.map(|checkpoint| format!("{:?}", checkpoint.name)).collect();
    let is_same_host = manifest.machine.host.eq_ignore_ascii_case(host);

    (!names.is_empty() && !is_same_host).then(|| {
        format!(
            "the checkpoints {} may carry a saved state of another host than {host}: if the VM does not resume after \
             one of them was applied, delete its saved state",
            names.join(", ")
        )
    })
}

/// Every chosen switch must exist on this host.
fn check_switches(
    machine: &Machine,
    request: &RestoreRequest,
    facts: &HostFacts,
    host: &str,
) -> Result<Vec<String>, JobError> {
    let is_called = |switch: &Switch, text: &str| {
        if facts.ignores_case {
            switch.is_called(text)
        } else {
            switch.name == text || switch.id.eq_ignore_ascii_case(text)
        }
    };

    let mut warnings = Vec::new();
    for (from, to) in &request.networks.choices {
        if !facts.switches.iter().any(|switch| is_called(switch, to)) {
            let names: Vec<&str> =
                facts.switches.iter().map(|switch| switch.name.as_str()).collect();
            return Err(JobError::HostUnsuitable(format!(
                "host {host} has no virtual switch {to:?}; it has: {}",
                if names.is_empty() { "none".to_owned() } else { names.join(", ") }
            )));
        }

        // A choice that applies to no adapter is probably misspelt.
        let mut former_switches = machine.nics.iter().filter_map(|nic| nic.switch.as_ref());
        let is_used = former_switches.any(|switch| from == "*" || is_called(switch, from));
        if !is_used && !machine.nics.is_empty() {
            warnings.push(format!(
                "no adapter of the recovery point was connected to the switch {from:?}"
            ));
        }
    }
    Ok(warnings)
}

/// Hyper-V 2016 to 2025 support Windows Server from 2008 SP2 and 2008 R2 SP1, and clients from
/// Windows 7 SP1 and 8.1. Other hypervisors have no configuration versions.
fn outdated_guest_warning(machine: &Machine, facts: &HostFacts, host: &str) -> Option<String> {
    let (name, version) = machine.guest_os.as_ref().filter(|_| !facts.versions.is_empty())?;
    let build: u32 = version.split('.').nth(2)?.parse().ok()?;
    let is_outdated = if name.contains("Server") {
        matches!(build, ..6002 | 7600)
    } else {
        matches!(build, ..7601 | 9200)
    };

    (is_outdated && GuestKind::of(name) == GuestKind::Windows).then(|| {
        format!(
            "the guest runs {name:?} (build {build}), which is older than Hyper-V on host {host} \
             supports: check that it boots and has a network, or restore its files instead"
        )
    })
}

fn shielded_warning(machine: &Machine, host: &str) -> Option<String> {
    machine.security.as_ref().filter(|security| security.shielded).map(|_| {
        format!(
            "the VM is shielded: it starts on {host} only if the host guardian service that protects it attests that host"
        )
    })
}

#[cfg(test)]
mod tests {
    use outrider_proto::manifest::{Nic, Switch};
    use outrider_proto::rpc::{RestoreWork, SwitchChoice};

    use super::*;
    use crate::restore::check::location::tests::manifest;
    use crate::restore::request::tests::request;

    fn host() -> HostFacts {
        HostFacts {
            host: String::new(),
            versions: ["8.0", "9.0", "10.0", "254.0"].map(str::to_owned).to_vec(),
            switches: vec![Switch { id: "A1".into(), name: "LAN".into() }],
            ignores_case: true,
            guardians: Some(vec![]),
        }
    }

    fn describe(
        manifest: &Manifest,
        work: &RestoreWork,
        facts: &HostFacts,
    ) -> Result<String, String> {
        check(manifest, &request(work), facts, "beta")
            .map(|w| w.join("; "))
            .map_err(|e| e.to_string())
    }

    #[test]
    fn only_a_windows_that_is_too_old_for_hyper_v_gives_a_warning() {
        for (name, version, warns) in [
            ("Microsoft Windows Server 2003", "5.2.3790", true),
            ("Windows Server (R) 2008 Standard", "6.0.6002", false),
            ("Windows Vista (TM) Business", "6.0.6002", true),
            ("Windows Server 2008 R2 Standard", "6.1.7600", true),
            ("Windows 7 Professional", "6.1.7601", false),
            ("Ubuntu", "5.4.0", false),
        ] {
            let guest_os = Some((name.into(), version.into()));
            let machine = Machine { guest_os, ..Machine::default() };
            assert_eq!(
                outdated_guest_warning(&machine, &host(), "beta").is_some(),
                warns,
                "{name}"
            );
            assert_eq!(outdated_guest_warning(&machine, &HostFacts::default(), "kvm"), None);
        }
    }

    #[test]
    fn a_version_that_the_host_does_not_support_is_refused_and_both_are_named() {
        let mut manifest = manifest();
        manifest.machine.version = "12.0".into();
        let refused = describe(&manifest, &RestoreWork::default(), &host()).expect_err("too new");
        assert!(refused.contains("12.0") && refused.contains("8.0 to 10.0"), "{refused}");
        manifest.machine.version = "10.0".into();
        describe(&manifest, &RestoreWork::default(), &host()).expect("supported");
        manifest.machine.version = "12.0".into();
        describe(&manifest, &RestoreWork::default(), &HostFacts::default()).expect("none");
    }

    #[test]
    fn a_saved_state_of_another_host_is_refused_unless_it_may_be_thrown_away() {
        let mut manifest = manifest();
        manifest.machine.saved_state = true;
        manifest.machine.host = "alpha".into();
        let mut work = RestoreWork::default();
        let refused = describe(&manifest, &work, &host()).expect_err("another processor");
        assert!(refused.contains("--discard-saved-state"), "{refused}");
        work.discard_saved_state = true;
        describe(&manifest, &work, &host()).expect("thrown away");
        work.discard_saved_state = false;
        manifest.machine.host = "BETA".into();
        describe(&manifest, &work, &host()).expect("the same host");
    }

    #[test]
    fn a_missing_switch_is_refused_and_an_unused_one_is_reported() {
        let mut manifest = manifest();
        let switch = Some(Switch { id: "X".into(), name: "DMZ".into() });
        manifest.machine.nics = vec![Nic { switch, ..Nic::default() }];
        let to = |from: &str, to: &str| RestoreWork {
            switches: vec![SwitchChoice { from: from.into(), to: to.into() }],
            ..RestoreWork::default()
        };
        assert_eq!(describe(&manifest, &to("DMZ", "LAN"), &host()), Ok(String::new()));
        let refused = describe(&manifest, &to("DMZ", "WAN"), &host()).expect_err("no such switch");
        assert!(refused.contains("it has: LAN"), "{refused}");
        let odd = describe(&manifest, &to("Lan", "a1"), &host()).expect("allowed");
        assert!(odd.contains("no adapter"), "{odd}");
    }
}
