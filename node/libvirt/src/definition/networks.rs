//! The virtual networks that a domain can start with.
//!
//! libvirt lists a network as active even if the host's bridge or interface behind it is missing.

use std::path::Path;

use roxmltree::Document;

use crate::error::LibvirtError;
use crate::xml::{child, child_attribute, children};
use crate::{Host, blocking};

impl Host {
    pub(super) async fn usable_networks(&self) -> Result<Vec<String>, LibvirtError> {
        let active = match self.client.networks().await {
            // A host may lack libvirt's network driver.
            Err(error) if error.code().is_some() => Vec::new(),
            networks => networks?,
        };

        let mut usable = Vec::new();
        for name in active {
            // A network that cannot be read is not known to lack anything.
            let xml = self.client.network_xml(&name).await.unwrap_or_default();
            let devices = host_devices(&xml).unwrap_or_default();
            let exists = |device: &String| Path::new("/sys/class/net").join(device).exists();
            if blocking(move || devices.is_empty() || devices.iter().any(exists)).await {
                usable.push(name);
            }
        }
        Ok(usable)
    }
}

/// The devices of which the host must provide one. `None` if libvirt creates what the network needs.
fn host_devices(xml: &str) -> Option<Vec<String>> {
    let document = Document::parse(xml).ok()?;
    let network = document.root_element();
    let forward = child(network, "forward")?;
    if !matches!(forward.attribute("mode")?, "bridge" | "private" | "vepa" | "passthrough") {
        return None;
    }

    let interfaces = children(forward, "interface").filter_map(|node| node.attribute("dev"));
    let bridge = child_attribute(network, "bridge", "name");
    Some(interfaces.chain(bridge).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_network_that_libvirt_does_not_build_needs_a_device_of_the_host() {
        let devices = |parts: &str| host_devices(&format!("<network>{parts}</network>"));
        let pool = "<forward mode='vepa'><interface dev='eth1'/><interface dev='eth2'/></forward>";

        assert_eq!(devices("<forward mode='bridge'/><bridge name='br0'/>").unwrap(), ["br0"]);
        assert_eq!(devices(pool).unwrap(), ["eth1", "eth2"]);
        assert_eq!(devices("<forward mode='nat'/><bridge name='virbr0'/>"), None);
        assert_eq!(devices("<bridge name='virbr1'/>"), None);
    }
}
