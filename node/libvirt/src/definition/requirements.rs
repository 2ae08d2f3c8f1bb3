//! What a domain's XML needs of its host. Pure.

use std::net::IpAddr;
use std::path::PathBuf;

use outrider_hypervisor::requirements::BootFile;
use roxmltree::{Document, Node};
use uuid::Uuid;

use super::tuning::Tuning;
use crate::domain::Disk;
use crate::error::LibvirtError;
use crate::xml::{child, child_attribute, child_text, children};

/// Elements below `<os>` that name a boot file, with its role.
const BOOT_ELEMENTS: [(&str, &str); 6] = [
    ("kernel", "kernel"),
    ("initrd", "initrd"),
    ("dtb", "dtb"),
    ("shim", "shim"),
    ("table", "acpi-table"),
    ("loader", "firmware"),
];

/// Something outside the XML that a domain needs to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Requirement {
    Boot(BootFile),
    Path {
        kind: &'static str,
        path: PathBuf,
    },
    Volume {
        kind: &'static str,
        pool: String,
        volume: String,
    },
    /// An image on a server, which the agent does not contact.
    Remote(String),
    Network(String),
    Filter(String),
    /// An address of one host, on which the graphical console listens.
    ConsoleAddress(String),
    Tuning(Tuning),
    Secret(SecretId, SecretPurpose),
    /// Emulator, architecture, machine type and accelerator.
    Machine([Option<String>; 4]),
    /// A value that an `<enum>` in the domain capabilities of that machine must have.
    Capability {
        machine: [Option<String>; 4],
        kind: &'static str,
        list: &'static str,
        value: &'static str,
    },
}

/// How the XML refers to a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SecretId {
    Uuid(Uuid),
    /// A `virSecretUsageType` and a name.
    Usage(u32, String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SecretPurpose {
    Tpm,
    DiskEncryption,
    /// The host's login at a storage server, which opens the disks of other VMs, too.
    StorageLogin,
}

impl Requirement {
    /// Its kind and name, for the operator.
    pub(crate) fn label(&self) -> (&'static str, String) {
        match self {
            Self::Boot(BootFile { role: kind, path }) | Self::Path { kind, path } => {
                (kind, path.display().to_string())
            }
            Self::Volume { kind, pool, volume } => (kind, format!("{volume} of pool {pool}")),
            Self::Capability { kind, value, .. } => (kind, (*value).to_owned()),
            Self::Remote(address) => ("network disk", address.clone()),
            Self::Network(name) => ("network", name.clone()),
            Self::ConsoleAddress(address) => ("console address", address.clone()),
            Self::Tuning(tuning) => tuning.label(),
            Self::Filter(name) => ("network filter", name.clone()),
            Self::Secret(SecretId::Uuid(uuid), _) => ("secret", uuid.to_string()),
            Self::Secret(SecretId::Usage(_, name), _) => ("secret", name.clone()),
            Self::Machine([_, _, machine, _]) => {
                ("machine type", machine.clone().unwrap_or_default())
            }
        }
    }

    /// The address of a `<listen>`, unless every host has it.
    pub(crate) fn of_listener(listener: Node<'_, '_>) -> Option<Self> {
        let address = listener.attribute("address")?;
        let is_everywhere = address == "localhost"
            || address.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified());

        (listener.attribute("type") == Some("address") && !is_everywhere)
            .then(|| Self::ConsoleAddress(address.into()))
    }

    /// The file, device, volume or address of a `<disk>`.
    pub(crate) fn of_disk(disk: Node<'_, '_>) -> Option<Self> {
        let kind = if Disk::parse(disk).is_some() { "disk" } else { "medium" };
        let get = |name| child_attribute(disk, "source", name);
        if let Some((pool, volume)) = get("pool").zip(get("volume")) {
            return Some(Self::Volume { kind, pool: pool.into(), volume: volume.into() });
        }
        match get("protocol") {
            Some(protocol) => {
                Some(Self::Remote(format!("{protocol}:{}", get("name").unwrap_or_default())))
            }
            None => {
                Some(Self::Path { kind, path: get("file").or(get("dev")).or(get("dir"))?.into() })
            }
        }
    }
}

/// Everything but the images of the disks that `is_stored` accepts.
pub(crate) fn requirements(
    xml: &str,
    is_stored: impl Fn(&Disk) -> bool,
) -> Result<Vec<Requirement>, LibvirtError> {
    let document = Document::parse(xml)?;
    let root = document.root_element();
    let devices = child(root, "devices").ok_or(LibvirtError::NotADomain)?;
    let of_type = |name| child_attribute(child(root, "os")?, "type", name);
    let machine = [
        child_text(devices, "emulator"),
        of_type("arch"),
        of_type("machine"),
        root.attribute("type"),
    ];
    let machine = machine.map(|part| part.map(str::to_owned));
    let capability =
        |kind, list, value| Requirement::Capability { machine: machine.clone(), kind, list, value };
    let mut all = vec![Requirement::Machine(machine.clone())];
    if child_attribute(root, "os", "firmware") == Some("efi") {
        all.push(capability("firmware", "firmware", "efi"));
    }
    if children(devices, "tpm")
        .any(|tpm| child_attribute(tpm, "backend", "type") == Some("emulator"))
    {
        all.push(capability("TPM", "backendModel", "emulator"));
    }
    all.extend(boot_files(root).into_iter().map(|(_, file)| Requirement::Boot(file)));
    let others = children(devices, "disk")
        .filter(|disk| !Disk::parse(*disk).is_some_and(|disk| is_stored(&disk)));
    for found in others
        .filter_map(Requirement::of_disk)
        .chain(devices.descendants().filter_map(of_device_part))
        .chain(Tuning::all_of(root).into_iter().map(|(_, tuning)| Requirement::Tuning(tuning)))
    {
        if !all.contains(&found) {
            all.push(found);
        }
    }
    Ok(all)
}

/// The boot files, each with the text node that names it.
pub(crate) fn boot_files<'a, 'i>(root: Node<'a, 'i>) -> Vec<(Node<'a, 'i>, BootFile)> {
    let find = |(element, role): (&str, &'static str)| {
        let text = child(root, "os")?
            .descendants()
            .find(|node| node.has_tag_name(element))?
            .first_child()?;
        let path = PathBuf::from(text.text()?.trim());
        path.has_root().then_some((text, BootFile { role, path }))
    };
    BOOT_ELEMENTS.into_iter().filter_map(find).collect()
}

/// Whether domain capabilities rule a value out. An older libvirt has fewer lists, and rules out nothing.
pub(crate) fn lacks_capability(
    capabilities: &str,
    list: &str,
    value: &str,
) -> Result<bool, LibvirtError> {
    let document = Document::parse(capabilities)?;
    let parts =
        document.descendants().filter(|node| node.has_tag_name("os") || node.has_tag_name("tpm"));
    let found = parts
        .flat_map(|part| children(part, "enum"))
        .find(|node| node.attribute("name") == Some(list));
    Ok(found.is_some_and(|found| children(found, "value").all(|known| known.text() != Some(value))))
}

fn of_device_part(node: Node<'_, '_>) -> Option<Requirement> {
    let parent = node.parent()?;
    let get = |name| node.attribute(name);
    let path = |kind, path: &str| Some(Requirement::Path { kind, path: path.into() });
    match (
        parent.tag_name().name(),
        parent.attribute("type").unwrap_or_default(),
        node.tag_name().name(),
    ) {
        ("backend", _, "encryption") => Some(Requirement::Secret(
            SecretId::Uuid(get("secret")?.parse().ok()?),
            SecretPurpose::Tpm,
        )),
        ("encryption", _, "secret") => {
            Some(Requirement::Secret(secret_id(node)?, SecretPurpose::DiskEncryption))
        }
        ("auth", _, "secret") => {
            Some(Requirement::Secret(secret_id(node)?, SecretPurpose::StorageLogin))
        }
        ("backend", "passthrough", "device") => path("TPM device", get("path")?),
        ("backend", "emulator", "source") => path("TPM state", get("path")?),
        ("interface", "network" | "bridge", "source") => {
            Some(Requirement::Network(get("network").or(get("bridge"))?.into()))
        }
        ("interface", "direct", "source") => {
            path("network interface", &format!("/sys/class/net/{}", get("dev")?))
        }
        ("graphics", _, "listen") => Requirement::of_listener(node),
        ("interface", _, "filterref") => Some(Requirement::Filter(get("filter")?.into())),
        ("filesystem", _, "source") => path("shared folder", get("dir")?),
        (_, _, "rom") => path("option ROM", get("file").filter(|file| file.starts_with('/'))?),
        ("serial" | "parallel", "dev", "source") => path("device", get("path")?),
        ("rng", _, "backend") => {
            let source = node.text()?.trim();
            let is_everywhere = matches!(source, "/dev/random" | "/dev/urandom" | "");
            path("source of random numbers", source).filter(|_| !is_everywhere)
        }
        ("hostdev", "mdev", "source") => path(
            "device",
            &format!("/sys/bus/mdev/devices/{}", child_attribute(node, "address", "uuid")?),
        ),
        ("hostdev", "pci", "source") | ("interface", "hostdev", "source") => {
            let number = |name| {
                u32::from_str_radix(
                    child_attribute(node, "address", name).unwrap_or("0").trim_start_matches("0x"),
                    16,
                )
                .ok()
            };
            let [domain, bus, slot, function] = ["domain", "bus", "slot", "function"].map(number);
            path(
                "device",
                &format!(
                    "/sys/bus/pci/devices/{:04x}:{:02x}:{:02x}.{:x}",
                    domain?, bus?, slot?, function?
                ),
            )
        }
        _ => None,
    }
}

pub(crate) fn secret_id(secret: Node<'_, '_>) -> Option<SecretId> {
    if let Some(uuid) = secret.attribute("uuid") {
        return uuid.parse().ok().map(SecretId::Uuid);
    }
    let usage = match secret.attribute("type") {
        Some("ceph") => 2,
        Some("iscsi") => 3,
        _ => 1,
    };
    Some(SecretId::Usage(usage, secret.attribute("usage")?.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::tests::SAMPLE;

    #[test]
    fn everything_that_a_backup_does_not_read_is_required() {
        let found = requirements(SAMPLE, |disk| disk.uncapturable.is_none()).expect("a domain");
        let expected = [
            ("machine type", "pc-q35-7.2"),
            ("TPM", "emulator"),
            ("firmware", "/usr/share/OVMF/OVMF_CODE_4M.fd"),
            ("disk", "/dev/quorum"),
            ("medium", "/images/install.iso"),
            ("secret", "pool"),
            ("shared folder", "/srv/share"),
            ("network", "dmz"),
            ("device", "/sys/bus/pci/devices/0000:06:02.0"),
        ];
        let labels: Vec<_> = found.iter().map(Requirement::label).collect();
        assert_eq!(labels, expected.map(|(kind, name)| (kind, name.to_owned())));
    }
}
