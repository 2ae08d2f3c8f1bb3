//! The definition of a domain: its files in a recovery point, and the XML of a restored domain.

pub(crate) mod files;
mod host_check;
pub(crate) mod hyperv;
mod networks;
pub(crate) mod requirements;
pub(crate) mod rewrite;
pub(crate) mod secrets;
pub(crate) mod shared_disks;
mod tuning;

use std::path::Path;

use outrider_hypervisor::{DiskKey, NetworkMapping};
use outrider_proto::rpc::RestoreEffects;
use roxmltree::Document;

use crate::error::LibvirtError;
use crate::xml::{children, escape};
use crate::{Host, blocking};

/// The XML of a domain to be defined.
#[derive(Debug, Default)]
pub(crate) struct DomainPlan {
    pub(crate) xml: String,
    /// What differs from the original, one sentence each.
    pub(crate) notes: Vec<String>,
    /// Those of the notes that name a device which only the original may use.
    pub(crate) device_notes: Vec<String>,
    /// The disks that change their kind, and what the XML does without.
    pub(crate) effects: RestoreEffects,
}

/// What a restored domain has to fit.
#[derive(Debug, Default)]
pub(crate) struct TargetHost {
    /// Its active virtual networks, without those whose bridge or interface is missing.
    pub(crate) networks: Vec<String>,
    /// Its Linux and Open vSwitch bridges.
    pub(crate) bridges: Vec<String>,
    /// Whether it runs x86-64 guests with KVM.
    pub(crate) has_kvm: bool,
    /// User and group that QEMU runs as.
    pub(crate) qemu_owner: Option<(u32, u32)>,
}

/// What a network adapter is connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Attachment<'a> {
    Network(&'a str),
    Bridge(&'a str),
}

impl TargetHost {
    fn of_capabilities(xml: &str) -> Result<Self, LibvirtError> {
        let document = Document::parse(xml)?;
        let named = |name| document.descendants().filter(move |node| node.has_tag_name(name));
        let x86 = named("arch").filter(|arch| arch.attribute("name") == Some("x86_64"));
        // `+UID:+GID`; the labels of other security drivers look different.
        let qemu_owner = named("baselabel").find_map(|label| {
            let (user, group) = label.text()?.split_once(':')?;
            Some((user.parse().ok()?, group.parse().ok()?))
        });
        let has_kvm = x86
            .flat_map(|arch| children(arch, "domain"))
            .any(|d| d.attribute("type") == Some("kvm"));
        Ok(Self { has_kvm, qemu_owner, ..Self::default() })
    }

    fn attachment<'a>(&self, name: &'a str) -> Option<Attachment<'a>> {
        let has = |names: &[String]| names.iter().any(|known| known == name);
        match (has(&self.networks), has(&self.bridges)) {
            (true, _) => Some(Attachment::Network(name)),
            (false, true) => Some(Attachment::Bridge(name)),
            (false, false) => None,
        }
    }
}

impl Host {
    pub(crate) async fn target_host(&self) -> Result<TargetHost, LibvirtError> {
        let host = TargetHost::of_capabilities(&self.client.capabilities().await?)?;
        let networks = self.usable_networks().await?;
        let bridges = blocking(|| {
            let links = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
            let is_bridge = |link: &Path| {
                // A bridge of Open vSwitch is a virtual link that no bridge contains.
                let is_virtual = !link.join("device").exists()
                    && !link.join("master").exists()
                    && !link.ends_with("lo");
                link.join("bridge").exists()
                    || is_virtual && link.with_file_name("ovs-system").exists()
            };
            links
                .filter(|link| is_bridge(&link.path()))
                .filter_map(|link| link.file_name().into_string().ok())
                .collect()
        });
        Ok(TargetHost { networks, bridges: bridges.await, ..host })
    }
}

/// The network that the operator chose for the one with these names, or for any other (`*`).
fn chosen_network<'a>(mapping: &'a NetworkMapping, names: &[&str]) -> Option<&'a str> {
    let chosen =
        |name: &&str| mapping.choices.iter().find(|(from, _)| from.eq_ignore_ascii_case(name));
    names.iter().chain(&["*"]).find_map(chosen).map(|(_, to)| to.as_str())
}

/// A network adapter with these child elements. Without an attachment its link is down, and it
/// needs no network of the host.
fn interface(attachment: Option<Attachment<'_>>, parts: &str) -> String {
    let (kind, source) = match attachment {
        Some(Attachment::Network(name)) => {
            ("network", format!("<source network='{}'/>", escape(name)))
        }
        Some(Attachment::Bridge(name)) => {
            ("bridge", format!("<source bridge='{}'/>", escape(name)))
        }
        None => ("user", "<link state='down'/>".to_owned()),
    };
    format!("<interface type='{kind}'>{source}{parts}</interface>")
}

/// The format of an image that a restore wrote.
fn image_format(file: &Path) -> &'static str {
    if file.extension().is_some_and(|extension| extension == "raw") { "raw" } else { "qcow2" }
}

/// The `<source>` of an image that a restore has written.
pub(crate) fn image_source(file: &Path, key: Option<&DiskKey>) -> String {
    let file = escape(file.display());
    match key {
        Some(DiskKey { reference, .. }) => format!(
            "<source file='{file}'><encryption format='luks'>{reference}</encryption></source>"
        ),
        None => format!("<source file='{file}'/>"),
    }
}

/// Attributes of a disk's driver while it reads from a recovery point: a guest that is paused while
/// the agent restarts loses nothing, one that gets an I/O error may.
const PAUSE_ON_ERROR: [(&str, &str); 2] = [("error_policy", "stop"), ("rerror_policy", "stop")];

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn host() -> TargetHost {
        TargetHost {
            networks: vec!["default".into()],
            bridges: vec!["br0".into()],
            ..TargetHost::default()
        }
    }

    #[test]
    fn capabilities_name_kvm_and_the_user_of_qemu() {
        let xml = "<capabilities><host>
            <secmodel><baselabel>system_u:system_r:svirt_t:s0</baselabel></secmodel>
            <secmodel><baselabel type='kvm'>+107:+108</baselabel></secmodel></host>
            <guest><arch name='x86_64'><domain type='qemu'/><domain type='kvm'/></arch></guest></capabilities>";
        let host = TargetHost::of_capabilities(xml).expect("XML");
        assert_eq!((host.has_kvm, host.qemu_owner), (true, Some((107, 108))));
        assert!(
            !TargetHost::of_capabilities(&xml.replace("x86_64", "s390x")).expect("XML").has_kvm
        );
    }
}
