//! Builds a domain for a recovery point of Hyper-V or of a machine. Its devices are those for which Windows and
//! common Linux kernels have drivers of their own. Pure.

use std::path::Path;

use outrider_hypervisor::NewVm;
use outrider_hypervisor::layout::LAYOUT_FILE;
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::Nic;
use outrider_proto::rpc::DiskConversion;

use super::{DomainPlan, PAUSE_ON_ERROR, TargetHost, chosen_network, image_format, interface};
use crate::error::LibvirtError;
use crate::xml::escape;

/// For points that do not record them.
const DEFAULT_MEMORY_BYTES: u64 = 4 << 30;
const DEFAULT_PROCESSORS: u32 = 2;
/// Begins the slots of disks on the IDE controllers of generation 1.
const IDE_CONTROLLER: &str = "83F8638B-8DCA-4152-9EDA-2CA8B33039B4";
const MAX_IDE_DISKS: usize = 4;

pub(crate) fn convert(
    new: &NewVm,
    vm: VmGuid,
    host: &TargetHost,
) -> Result<DomainPlan, LibvirtError> {
    let (machine, hardware) = (&new.machine, &new.machine.hardware);
    let security = machine.security.clone().unwrap_or_default();
    if security.shielded {
        return Err(LibvirtError::NotConvertible {
            reason: "it is shielded, so only a guarded host can decrypt its disks",
        });
    }
    let (os, adapter_model) = match machine.generation {
        1 => ("<os><type arch='x86_64' machine='pc'>hvm</type></os>", "e1000"),
        2 => (
            "<os firmware='efi'><type arch='x86_64' machine='q35'>hvm</type>\
             <firmware><feature enabled='no' name='secure-boot'/></firmware></os>",
            "e1000e",
        ),
        _ => {
            return Err(LibvirtError::NotConvertible {
                reason: "its recovery point does not record its generation",
            });
        }
    };
    let mut notes = Vec::new();
    let (mut memory, mut processors) = (hardware.memory_bytes, hardware.processors);
    if memory == 0 || processors == 0 {
        (memory, processors) = (DEFAULT_MEMORY_BYTES, DEFAULT_PROCESSORS);
        notes.push(format!(
            "the recovery point does not record memory and processors: the VM has {} GiB and {processors}; change them with `virsh edit`",
            memory >> 30
        ));
    }
    if hardware.secure_boot {
        notes.push("Secure Boot is off".into());
    }
    if security.tpm {
        notes.push("its virtual TPM is lost: BitLocker asks for the recovery key".into());
    }
    notes.extend(
        machine
            .images
            .iter()
            .map(|image| format!("its DVD drive with {} was left out", image.path)),
    );
    let mut devices = disks(new, &mut notes);
    for nic in &machine.nics {
        devices += &adapter(nic, adapter_model, new, host, &mut notes);
    }
    let (kind, cpu_mode) = if host.has_kvm { ("kvm", "host-model") } else { ("qemu", "maximum") };
    // The clocks of Hyper-V and Windows show local time.
    let is_linux = new.disks.iter().any(|(slot, _)| slot.starts_with("/dev/"));
    let clock = if is_linux { "utc" } else { "localtime" };
    // One socket, because Windows limits their number.
    let xml = format!(
        "<domain type='{kind}'><name>{name}</name><uuid>{vm}</uuid><genid/>\
         <memory unit='b'>{memory}</memory><vcpu>{processors}</vcpu>{os}\
         <features><acpi/><apic/></features>\
         <cpu mode='{cpu_mode}'><topology sockets='1' cores='{processors}' threads='1'/></cpu>\
         <clock offset='{clock}'/>\
         <devices>{devices}<serial type='pty'/>\
         <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>\
         <input type='tablet' bus='usb'/><graphics type='vnc' autoport='yes'/><video><model type='vga'/></video>\
         </devices></domain>",
        name = escape(&new.name),
    );
    let mut plan = DomainPlan { xml, notes, ..DomainPlan::default() };
    let kind = if new.definition.ends_with(LAYOUT_FILE) {
        "disk of a machine"
    } else {
        "virtual hard disk of Hyper-V"
    };
    plan.effects.conversions.extend(new.disks.iter().map(|(slot, file)| DiskConversion {
        disk: slot.clone(),
        from: kind.into(),
        to: format!("{} file", image_format(file)),
    }));
    Ok(plan)
}

/// Generation 1 boots from IDE, so the disks of its IDE controllers come first, and the first four are on IDE.
fn disks(new: &NewVm, notes: &mut Vec<String>) -> String {
    let is_ide = |slot: &str| {
        new.machine.generation == 1 && slot.to_ascii_uppercase().starts_with(IDE_CONTROLLER)
    };
    let mut ordered: Vec<&(String, _)> = new.disks.iter().collect();
    ordered.sort_by_key(|(slot, _)| !is_ide(slot));
    let mut xml = String::new();
    for (index, (slot, file)) in ordered.into_iter().enumerate() {
        let (bus, prefix, sectors) = if new.disks_with_4k_sectors.contains(slot) {
            notes.push(format!(
                "{} has 4,096-byte sectors, so it is a virtio disk: the guest needs that driver",
                file.display()
            ));
            ("virtio", "vd", "<blockio logical_block_size='4096' physical_block_size='4096'/>")
        } else if new.disks[0].0.starts_with("/dev/vd") {
            ("virtio", "vd", "")
        } else if new.machine.generation == 1 && index < MAX_IDE_DISKS {
            ("ide", "hd", "")
        } else {
            ("sata", "sd", "")
        };
        xml += &format!(
            "<disk type='file' device='disk'>{}<source file='{}'/><target dev='{prefix}{}' bus='{bus}'/>{sectors}<boot order='{}'/></disk>",
            driver(file, new.exported),
            escape(file.display()),
            letters(index),
            index + 1
        );
    }
    xml
}

pub(crate) fn driver(file: &Path, pause_on_error: bool) -> String {
    let policies = PAUSE_ON_ERROR.iter().filter(|_| pause_on_error);
    let policies: String = policies.map(|(name, value)| format!(" {name}='{value}'")).collect();
    format!("<driver name='qemu' type='{}'{policies}/>", image_format(file))
}

/// a to z, then aa.
pub(crate) fn letters(index: usize) -> String {
    let last = char::from(b'a' + (index % 26) as u8);
    if index < 26 { last.into() } else { format!("{}{last}", letters(index / 26 - 1)) }
}

fn adapter(
    nic: &Nic,
    model: &str,
    new: &NewVm,
    host: &TargetHost,
    notes: &mut Vec<String>,
) -> String {
    let switch = nic.switch.as_ref().filter(|_| !new.networks.disconnect);
    let attachment = switch.and_then(|switch| {
        let choice = chosen_network(&new.networks, &[&switch.name, &switch.id]);
        let attachment = host.attachment(choice.unwrap_or(&switch.name));
        if attachment.is_none() {
            notes.push(format!(
                "adapter {:?} is disconnected: this host has no active network or bridge {:?}; choose one with --switch",
                nic.name, switch.name
            ));
        }
        attachment
    });
    let mut parts = format!("<model type='{model}'/>");
    // A dynamic address is all zeros until the VM's first start.
    if let Ok(mac @ 1..) = u64::from_str_radix(&nic.mac, 16)
        && new.is_same_vm()
    {
        let octets: Vec<String> =
            mac.to_be_bytes()[2..].iter().map(|octet| format!("{octet:02x}")).collect();
        parts += &format!("<mac address='{}'/>", octets.join(":"));
    }
    interface(attachment, &parts)
}

#[cfg(test)]
mod tests {
    use outrider_proto::manifest::{Hardware, Machine, Security, Switch};

    use super::*;
    use crate::definition::tests::host;
    use crate::domain::Domain;

    fn restore(generation: u32) -> NewVm {
        let nic = |switch: &str| Nic {
            mac: "00155D0A0B0C".into(),
            switch: Some(Switch { id: "A1".into(), name: switch.into() }),
            ..Nic::default()
        };
        let machine = Machine {
            generation,
            nics: vec![nic("default"), nic("Storage")],
            hardware: Hardware { memory_bytes: 1 << 30, processors: 3, secure_boot: false },
            ..Machine::default()
        };
        let disks = vec![
            (r"SCSI\0\0\D".into(), "/new/data.qcow2".into()),
            (format!(r"{IDE_CONTROLLER}\0\0\D"), "/new/os.qcow2".into()),
        ];
        NewVm { name: "R&D".into(), machine, disks, ..NewVm::default() }
    }

    fn converted(new: &NewVm) -> DomainPlan {
        convert(new, VmGuid::random(), &host()).expect("converted")
    }

    fn targets(plan: &DomainPlan) -> Vec<String> {
        let domain = Domain::parse(&plan.xml).expect("a domain");
        domain.disks.iter().map(|disk| format!("{} {}", disk.target, disk.top.path)).collect()
    }

    #[test]
    fn the_generation_decides_firmware_and_bus() {
        let first = converted(&restore(1));
        assert_eq!(targets(&first), ["hda /new/os.qcow2", "hdb /new/data.qcow2"]);
        assert!(!first.xml.contains("efi") && first.xml.contains(">1073741824</memory><vcpu>3<"));
        let mut new = restore(2);
        new.disks_with_4k_sectors = vec![new.disks[1].0.clone()];
        let second = converted(&new);
        assert_eq!(targets(&second), ["sda /new/data.qcow2", "vdb /new/os.qcow2"]);
        assert!(
            second.xml.contains("firmware='efi'")
                && second.xml.contains("logical_block_size='4096'")
        );
        assert_eq!([25, 26, 255].map(letters), ["z", "aa", "iv"]);
    }

    #[test]
    fn adapters_follow_names_and_choices_and_keep_addresses_only_with_the_guid() {
        let mut new = restore(2);
        let plan = converted(&new);
        assert!(
            plan.xml.contains("network='default'")
                && plan.xml.contains("state='down'")
                && !plan.xml.contains("<mac")
        );
        assert!(
            matches!(plan.notes.as_slice(), [note] if note.contains("\"Storage\"")),
            "{:?}",
            plan.notes
        );
        new.keep_guid = true;
        new.networks.choices = vec![("Storage".into(), "br0".into())];
        let xml = converted(&new).xml;
        assert!(xml.contains("bridge='br0'") && xml.contains("00:15:5d:0a:0b:0c"), "{xml}");
    }

    #[test]
    fn losses_are_listed_and_refusals_name_their_reason() {
        let mut new = restore(2);
        new.machine.hardware = Hardware { secure_boot: true, ..Hardware::default() };
        new.machine.security = Some(Security { tpm: true, ..Security::default() });
        let notes = converted(&new).notes.join("; ");
        assert!(["4 GiB", "Secure Boot", "TPM"].iter().all(|lost| notes.contains(lost)), "{notes}");
        new.machine.security = Some(Security { shielded: true, ..Security::default() });
        for (new, reason) in [(new, "shielded"), (restore(0), "generation")] {
            let refused =
                convert(&new, VmGuid::random(), &host()).expect_err("refused").to_string();
            assert!(refused.contains(reason), "{refused}");
        }
    }
}
