//! Passes the disks that no recovery point holds from a replaced domain to the restored one. Pure.

use outrider_hypervisor::{NewVm, SharedDisk};
use roxmltree::{Document, Node};

use super::files::DOMAIN_XML;
use crate::domain::Disk;
use crate::error::LibvirtError;
use crate::xml::{XmlEdits, child, children};

/// The disks that the restored domain takes from the one with this XML. Their settings are their
/// elements.
pub(crate) fn of_domain(xml: &str, new: &NewVm) -> Result<Vec<SharedDisk>, LibvirtError> {
    let point_xml = String::from_utf8_lossy(new.config.content(DOMAIN_XML).unwrap_or_default());
    if point_xml.is_empty() {
        // The recovery point is of another hypervisor.
        return Ok(Vec::new());
    }
    let point_document = Document::parse(&point_xml)?;
    let point_disks = disks_of(&point_document);
    let is_restored = |disk: &Disk| new.disks.iter().any(|(slot, _)| *slot == disk.slot);

    let document = Document::parse(xml)?;
    let mut shared_disks = Vec::new();
    for (node, disk) in disks_of(&document) {
        let former = point_disks.iter().find(|(_, former)| former.target == disk.target);

        // A disk that the point defines and does not hold is excluded from backups.
        let is_outside_point = disk.uncapturable.is_some() || former.is_some();
        if !is_outside_point
            || is_restored(&disk)
            || former.is_some_and(|(_, former)| is_restored(former))
        {
            continue;
        }

        // In the definition of the point, another device may have its address.
        let mut edits = XmlEdits::default();
        let address_of = |node: Node<'_, '_>| child(node, "address").map(attributes);
        if former.and_then(|(former_node, _)| address_of(*former_node)) != address_of(node) {
            children(node, "address").for_each(|address| edits.remove(address));
        }

        // The edits leave the text before the element, and the length of that after it, as they are.
        let edited_xml = edits.apply(xml);
        let end = edited_xml.len() - (xml.len() - node.range().end);
        let settings = edited_xml[node.range().start..end].to_owned();
        shared_disks.push(SharedDisk { slot: disk.slot, path: disk.top.path, settings });
    }
    Ok(shared_disks)
}

fn disks_of<'a, 'i>(document: &'a Document<'i>) -> Vec<(Node<'a, 'i>, Disk)> {
    let devices = children(document.root_element(), "devices");
    let nodes = devices.flat_map(|devices| children(devices, "disk"));

    nodes.filter_map(|node| Some((node, Disk::parse(node)?))).collect()
}

fn attributes(node: Node<'_, '_>) -> Vec<(String, String)> {
    node.attributes().map(|attribute| (attribute.name().into(), attribute.value().into())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn domain(disks: &[(&str, &str, &str)]) -> String {
        let element = |(target, file, more): &(&str, &str, &str)| {
            format!(
                "<disk type='file' device='disk'><source file='{file}'/>\
                 <target dev='{target}'/>{more}</disk>"
            )
        };
        format!(
            "<domain><devices>{}</devices></domain>",
            String::from_iter(disks.iter().map(element))
        )
    }

    #[test]
    fn the_restored_domain_gets_the_present_files_of_shared_and_excluded_disks() {
        let address = "<address type='pci' slot='0x05'/>";
        let shareable = format!("<shareable/>{address}");
        let point =
            domain(&[("vda", "/os", ""), ("vdb", "/old", &shareable), ("vdc", "/excluded", "")]);
        let present = domain(&[
            ("vda", "/os", ""),
            ("vdb", "/new", &shareable),
            ("vdc", "/moved", ""),
            ("vdd", "/added", ""),
            ("vde", "/added and shared", &shareable),
        ]);

        let mut new =
            NewVm { disks: vec![("virtio-disk0".into(), "/restored".into())], ..NewVm::default() };
        new.config.0.insert(DOMAIN_XML.into(), Some(point.into_bytes()));
        let disks = of_domain(&present, &new).expect("valid XML");

        let found = disks.iter().map(|disk| (disk.path.as_str(), disk.settings.contains(address)));
        assert_eq!(
            Vec::from_iter(found),
            [("/new", true), ("/moved", false), ("/added and shared", false)]
        );
        assert!(disks[2].settings.ends_with("<shareable/></disk>"), "{}", disks[2].settings);
    }
}
