//! The facts in a domain's XML. Pure.

use std::path::PathBuf;

use outrider_proto::ids::VmGuid;
use roxmltree::{Document, Node};

use crate::STATE_DIR;
use crate::definition::requirements::{SecretId, secret_id};
use crate::error::LibvirtError;
use crate::xml::{child, child_attribute, child_text, children};

const GUEST_AGENT_CHANNEL: &str = "org.qemu.guest_agent.0";

/// A domain, from its live or its inactive XML.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Domain {
    pub(crate) vm: VmGuid,
    pub(crate) name: String,
    /// Differs for each start; `None` while the domain is off.
    pub(crate) run_id: Option<u32>,
    /// Title and description.
    pub(crate) notes: String,
    /// Its hard disks, without CD-ROMs and floppies.
    pub(crate) disks: Vec<Disk>,
    /// The file with the UEFI variables.
    pub(crate) nvram: Option<PathBuf>,
    /// The version of an emulated TPM.
    pub(crate) tpm_version: Option<String>,
    pub(crate) guest_agent_connected: bool,
    /// The file to which the first serial port is written, if any.
    pub(crate) console_file: Option<PathBuf>,
    /// The files and sockets of all character devices.
    pub(crate) character_files: Vec<PathBuf>,
    /// Whether a disk or its controller is served by an I/O thread.
    pub(crate) uses_iothreads: bool,
}

/// A hard disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Disk {
    /// The id of its device in QEMU, as on hosts without libvirt.
    pub(crate) slot: String,
    /// Its name in libvirt's calls, such as `vda`.
    pub(crate) target: String,
    /// The image that the guest writes to.
    pub(crate) top: Image,
    /// The images below it, as far as the XML lists them.
    pub(crate) backing: Vec<Image>,
    /// Whether the XML says that there are no further images.
    pub(crate) chain_complete: bool,
    /// Whether the disk is being copied, or committed into a backing file.
    pub(crate) mirrored: bool,
    /// Whether other VMs may use it, too: it is read-only or shareable.
    pub(crate) shared: bool,
    /// Whether any of the listed images is encrypted.
    pub(crate) is_encrypted: bool,
    pub(crate) uncapturable: Option<&'static str>,
}

/// An image of a backing chain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Image {
    /// A file, a device, or the address of a network disk. Empty for a volume, until it is looked up.
    pub(crate) path: String,
    /// Pool and name of a storage volume.
    pub(crate) volume: Option<(String, String)>,
    pub(crate) format: String,
    /// Names its block nodes while the domain runs.
    pub(crate) index: Option<u32>,
    /// Whether its path and format suffice to read it: no network, secret or offset is involved.
    pub(crate) is_plain: bool,
    /// The secret of a LUKS image that needs nothing else.
    pub(crate) secret: Option<SecretId>,
}

impl Domain {
    pub(crate) fn parse(xml: &str) -> Result<Self, LibvirtError> {
        let document = Document::parse(xml)?;
        let root = document.root_element();
        let vm = child_text(root, "uuid").and_then(|uuid| uuid.trim().parse().ok());
        let (Some(vm), Some(name), Some(devices)) =
            (vm, child_text(root, "name"), child(root, "devices"))
        else {
            return Err(LibvirtError::NotADomain);
        };
        let notes = ["title", "description"].into_iter().filter_map(|n| child_text(root, n));
        let mut tpms = children(devices, "tpm").filter_map(|tpm| child(tpm, "backend"));
        let tpm = tpms.find(|backend| backend.attribute("type") == Some("emulator"));
        let mut channels = children(devices, "channel").filter_map(|c| child(c, "target"));
        let agent = channels.find(|target| target.attribute("name") == Some(GUEST_AGENT_CHANNEL));
        let console_file = child(devices, "serial").and_then(|serial| {
            let is_file = serial.attribute("type") == Some("file");
            let file = child_attribute(serial, "source", "path").filter(|_| is_file);
            file.or(child_attribute(serial, "log", "file"))
        });
        let is_character_device = |n: &Node<'_, '_>| {
            matches!(n.tag_name().name(), "serial" | "console" | "parallel" | "channel")
        };
        let parts = devices.children().filter(is_character_device).flat_map(|n| n.children());
        let character_files =
            parts.filter_map(|part| part.attribute("path").or(part.attribute("file")));
        let is_threaded =
            |n: Node<'_, '_>| n.has_attribute("iothread") || n.has_tag_name("iothread");
        Ok(Self {
            vm,
            name: name.to_owned(),
            run_id: root.attribute("id").and_then(|id| id.parse().ok()),
            notes: notes.collect::<Vec<_>>().join("\n"),
            disks: children(devices, "disk").filter_map(Disk::parse).collect(),
            nvram: child(root, "os").and_then(|os| nvram_file(os, name)),
            tpm_version: tpm.map(|tpm| tpm.attribute("version").unwrap_or("2.0").to_owned()),
            guest_agent_connected: agent.and_then(|a| a.attribute("state")) == Some("connected"),
            console_file: console_file.map(PathBuf::from),
            character_files: character_files.map(PathBuf::from).collect(),
            uses_iothreads: devices.descendants().any(is_threaded),
        })
    }

    /// The disks that a backup reads.
    pub(crate) fn captured_disks(&self) -> impl Iterator<Item = &Disk> {
        self.disks.iter().filter(|disk| disk.uncapturable.is_none())
    }
}

impl Disk {
    /// `None` for removable media.
    pub(crate) fn parse(node: Node<'_, '_>) -> Option<Self> {
        if matches!(node.attribute("device"), Some("cdrom" | "floppy")) {
            return None;
        }
        let target = child_attribute(node, "target", "dev")?.to_owned();
        let top = Image::parse(node, child_attribute(node, "driver", "type"));
        let stores =
            std::iter::successors(child(node, "backingStore"), |s| child(*s, "backingStore"));
        let (listed, end): (Vec<_>, Vec<_>) = stores.partition(|s| s.has_attribute("type"));
        let backing =
            listed.into_iter().map(|s| Image::parse(s, child_attribute(s, "format", "type")));
        let has = |name| child(node, name).is_some();
        let uncapturable = if has("readonly") {
            Some("it is read-only and never changes; copy it once by hand")
        } else if has("shareable") {
            Some("it is shared with other VMs")
        } else if has("transient") {
            Some("it is transient: libvirt discards its changes; copy its image once by hand")
        } else if node.attribute("device") == Some("lun")
            || matches!(node.attribute("type"), Some("dir" | "vhostuser" | "vhostvdpa"))
        {
            Some("it is passed through to the guest")
        } else {
            None
        };
        Some(Self {
            slot: device_id(node, &target),
            target,
            top,
            backing: backing.collect(),
            chain_complete: !end.is_empty(),
            mirrored: has("mirror"),
            shared: has("readonly") || has("shareable") || has("transient"),
            is_encrypted: node.descendants().any(|part| part.has_tag_name("encryption")),
            uncapturable,
        })
    }

    /// Its images, top first.
    pub(crate) fn images(&self) -> impl Iterator<Item = &Image> {
        std::iter::once(&self.top).chain(&self.backing)
    }
}

impl Image {
    /// `node` is a `<disk>` or a `<backingStore>`.
    fn parse(node: Node<'_, '_>, format: Option<&str>) -> Self {
        let format = format.unwrap_or("raw").to_owned();
        let Some(source) = child(node, "source") else { return Self { format, ..Self::default() } };
        let get = |name| source.attribute(name);
        let volume = get("pool").zip(get("volume")).map(|(p, v)| (p.to_owned(), v.to_owned()));
        let local = get("file").or(get("dev"));
        let remote = get("protocol").map(|p| format!("{p}:{}", get("name").unwrap_or_default()));
        let part = |name| child(source, name).or(child(node, name));
        let is_local =
            (local.is_some() || volume.is_some()) && part("slices").or(part("dataStore")).is_none();
        let luks =
            part("encryption").filter(|it| is_local && it.attribute("format") == Some("luks"));
        Self {
            is_plain: is_local && part("encryption").is_none(),
            secret: luks.and_then(|it| secret_id(child(it, "secret")?)),
            path: local.map(str::to_owned).or(remote).unwrap_or_default(),
            volume,
            format,
            index: get("index").or(node.attribute("index")).and_then(|i| i.parse().ok()),
        }
    }
}

/// Whether a domain with this `<os>` has UEFI variables.
pub(crate) fn has_nvram(os: Node<'_, '_>) -> bool {
    let is_flash = child_attribute(os, "loader", "type") == Some("pflash");
    child(os, "nvram").is_some()
        || (is_flash || os.attribute("firmware") == Some("efi"))
            && child_attribute(os, "loader", "stateless") != Some("yes")
}

/// Where libvirt selects the firmware at each start, the inactive XML does not name the file.
fn nvram_file(os: Node<'_, '_>, name: &str) -> Option<PathBuf> {
    let named = child(os, "nvram").and_then(|n| child_attribute(n, "source", "file").or(n.text()));
    let named = named.map(str::trim).filter(|path| !path.is_empty()).map(PathBuf::from);
    named.or_else(|| has_nvram(os).then(|| format!("{STATE_DIR}/qemu/nvram/{name}_VARS.fd").into()))
}

/// The id that libvirt gives the device of a disk. The XML of a domain that is off has only those
/// that a user chose, so the others are derived as libvirt derives them.
fn device_id(disk: Node<'_, '_>, target: &str) -> String {
    if let Some(alias) = child_attribute(disk, "alias", "name").filter(|a| a.starts_with("ua-")) {
        return alias.to_owned();
    }
    let bus = child_attribute(disk, "target", "bus").unwrap_or("virtio");
    if let Some(address) = child(disk, "address").filter(|a| a.attribute("type") == Some("drive")) {
        let [controller, channel, id, unit] =
            ["controller", "bus", "target", "unit"].map(|n| address.attribute(n).unwrap_or("0"));
        return match bus {
            "scsi" => format!("scsi{controller}-{channel}-{id}-{unit}"),
            _ => format!("{bus}{controller}-{channel}-{unit}"),
        };
    }
    // vda is 0, vdz is 25, vdaa is 26.
    let letters = target.trim_start_matches('x').bytes().skip(2).take_while(u8::is_ascii_lowercase);
    let number =
        letters.fold(0_u64, |n, c| n.saturating_mul(26).saturating_add((c - b'a' + 1).into()));
    format!("{bus}-disk{}", number.saturating_sub(1))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A running domain with one of everything that needs care.
    pub(crate) const SAMPLE: &str = include_str!("domain/sample.xml");

    /// The sample as libvirt 9.0 stores it after `virt-install --boot uefi`.
    pub(crate) fn with_automatic_firmware() -> String {
        let lines =
            SAMPLE.lines().filter(|line| !line.contains("<loader") && !line.contains("<nvram"));
        lines.collect::<String>().replace("<os>", "<os firmware='efi'>")
    }

    #[test]
    fn disks_have_the_ids_of_their_devices_and_their_chains() {
        let domain = Domain::parse(SAMPLE).expect("a domain");
        let slots: Vec<_> =
            domain.disks.iter().map(|d| (d.slot.as_str(), d.uncapturable.is_none())).collect();
        let expected = [
            ("virtio-disk0", true),
            ("virtio-disk27", true),
            ("scsi0-0-0-2", true),
            ("ua-quorum", false),
        ];
        assert_eq!(slots, expected);
        let chain: Vec<_> = domain.disks[0].images().map(|i| (i.path.as_str(), i.index)).collect();
        assert_eq!(chain, [("/images/web.qcow2", Some(3)), ("/images/base.raw", Some(4))]);
        assert!(domain.disks[0].chain_complete && !domain.disks[1].chain_complete);
        assert_eq!(domain.disks[1].top.volume, Some(("lvm".into(), "data".into())));
        assert_eq!(domain.disks[2].top.path, "rbd:pool/logs");
        assert!(domain.disks[1].top.is_plain && !domain.disks[2].top.is_plain);
    }

    #[test]
    fn firmware_tpm_and_guest_agent_are_found() {
        let domain = Domain::parse(SAMPLE).expect("a domain");
        assert_eq!(domain.nvram, Some("/var/lib/libvirt/qemu/nvram/web_VARS.fd".into()));
        assert_eq!((domain.tpm_version.as_deref(), domain.run_id), (Some("2.0"), Some(7)));
        assert!(domain.guest_agent_connected);
        assert_eq!(
            Domain::parse(&with_automatic_firmware()).expect("a domain").nvram,
            domain.nvram
        );
        assert!(matches!(Domain::parse("<network/>"), Err(LibvirtError::NotADomain)));
    }
}
