//! Records the domains of all libvirt hosts, and their volumes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use outrider_footprint::{Disk, Properties, Tree, Vm, World};
use outrider_tests::footprint::Hypervisors;
use outrider_tests::operator::Operator;
use roxmltree::{Document, Node};
use serde_json::Value;

use crate::libvirt::daemon::{Daemon, IMAGES};
use crate::libvirt::fixture::{HOSTS, LibvirtFabric};

/// Where a test may mount a second volume on the first host.
pub(super) const DATA_VOLUME: &str = "/var/lib/libvirt/data";

impl Hypervisors for LibvirtFabric {
    fn operator(&self) -> &Operator {
        &self.fabric.operator
    }

    async fn record(&self) -> World {
        let mut vms = Vec::new();
        for (daemon, host) in self.hosts.iter().zip(HOSTS) {
            let running_names = daemon.virsh("list --name");
            let autostart_names = daemon.virsh("list --all --autostart --name");

            for name in daemon.virsh("list --all --name").lines() {
                let mut vm = record_domain(daemon, name);
                let is_autostarted = autostart_names.lines().any(|line| line == name);
                vm.host = host.to_owned();
                vm.is_running = running_names.lines().any(|line| line == name);
                vm.relations.insert("autostart".into(), is_autostarted.to_string());
                vms.push(vm);
            }
        }
        World { vms, files: record_volumes(&self.hosts[0]), ..World::default() }
    }

    async fn try_start(&self, vm: &Vm) -> Result<(), String> {
        let host = HOSTS.iter().position(|host| *host == vm.host).expect("a libvirt host");
        self.hosts[host].try_virsh(&format!("start {}", vm.guid))?;
        self.hosts[host].try_virsh(&format!("destroy {}", vm.guid)).map(drop)
    }
}

fn record_volumes(daemon: &Daemon) -> Tree {
    let root = daemon.root();
    let mut tree = Tree::default();
    for volume in [IMAGES, DATA_VOLUME] {
        let folder = root.join(volume.trim_start_matches('/'));
        if folder.exists() {
            tree.record(&folder).expect("the volume is readable");
        }
    }

    let on_host = |path: &Path| Path::new("/").join(path.strip_prefix(&root).expect("it is below"));
    Tree(tree.0.into_iter().map(|(path, entry)| (on_host(&path), entry)).collect())
}

fn record_domain(daemon: &Daemon, name: &str) -> Vm {
    let xml = daemon.virsh(&format!("dumpxml {name} --inactive --security-info"));
    let document = Document::parse(&xml).expect("libvirt writes XML");
    let domain = document.root_element();

    let mut vm = Vm { name: name.to_owned(), ..Vm::default() };
    vm.guid = child(domain, "uuid").and_then(|uuid| uuid.text()).expect("a UUID").to_owned();
    record_settings(domain, "domain", &mut vm.settings);

    let devices = child(domain, "devices").expect("devices");
    for disk in devices.children().filter(|node| is_disk(*node)) {
        let target = attribute(disk, "target", "dev").expect("a target");
        let recorded_disk = record_disk(daemon, disk);
        if recorded_disk.is_captured {
            record_settings(disk, &format!("disk {target}"), &mut vm.settings);
        }
        vm.disks.insert(target.to_owned(), recorded_disk);
    }

    // QEMU creates these anew at each start.
    for port in devices.children().filter(|node| node.has_tag_name("serial")) {
        let files = [attribute(port, "source", "path"), attribute(port, "log", "file")];
        vm.files.extend(files.into_iter().flatten().map(PathBuf::from));
    }
    vm
}

fn record_disk(daemon: &Daemon, disk: Node) -> Disk {
    let path = attribute(disk, "source", "file").expect("the tests use files");
    let info = daemon.try_run(&["qemu-img", "info", "-U", "--output=json", path]);
    let info: Value = info.map_or(Value::Null, |json| serde_json::from_str(&json).expect("JSON"));

    Disk {
        path: path.into(),
        kind: info["format"].as_str().unwrap_or("unreadable").to_owned(),
        block_bytes: info["cluster-size"].as_u64().unwrap_or(0),
        size_bytes: info["virtual-size"].as_u64().unwrap_or(0),
        is_captured: child(disk, "shareable").is_none() && child(disk, "readonly").is_none(),
    }
}

/// Adds each attribute and text below `element`, except what the VM and its disks have as fields.
fn record_settings(element: Node, place: &str, settings: &mut Properties) {
    let text = element.text().unwrap_or_default().trim();
    settings.insert(format!("XML element/{place}"), text.to_owned());

    for attribute in element.attributes() {
        let subject = match (element.tag_name().name(), attribute.name()) {
            // It is the disk's kind.
            ("driver", "type") if place.starts_with("disk ") => continue,
            ("mac", "address") => "MAC address",
            ("source", _) if place.contains("/interface") => "switch",
            ("driver", "error_policy" | "rerror_policy") => "error_policy",
            _ => "XML attribute",
        };
        let key = format!("{subject}/{place}@{}", attribute.name());
        settings.insert(key, attribute.value().to_owned());
    }

    let mut counts = BTreeMap::new();
    for node in element.children().filter(Node::is_element) {
        let tag = node.tag_name().name();
        let is_field = match element.tag_name().name() {
            "domain" => ["name", "uuid"].contains(&tag),
            "disk" => is_disk(element) && ["source", "backingStore"].contains(&tag),
            _ => is_disk(node),
        };
        if is_field {
            continue;
        }

        let count = counts.entry(tag).or_insert(0);
        *count += 1;
        record_settings(node, &format!("{place}/{tag}[{count}]"), settings);
    }
}

fn is_disk(node: Node) -> bool {
    node.has_tag_name("disk") && node.attribute("device") == Some("disk")
}

fn child<'a, 'input>(node: Node<'a, 'input>, tag: &str) -> Option<Node<'a, 'input>> {
    node.children().find(|child| child.has_tag_name(tag))
}

fn attribute<'a>(node: Node<'a, '_>, tag: &str, name: &str) -> Option<&'a str> {
    child(node, tag)?.attribute(name)
}
