//! Settings that tie a domain to its host's processors and memory. libvirt accepts them on any host,
//! and fails only when the domain starts.

use std::path::Path;

use roxmltree::Node;

use crate::xml::{child, child_attribute, child_text};

/// A part of a host that a domain is tuned for. The domain also runs without that setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Tuning {
    /// A list such as `0-3,^2,8`.
    Processors(String),
    NumaNodes(String),
    /// Both sizes are in KiB. Without a page size, libvirt takes the host's default.
    HugePages {
        page_kib: Option<u64>,
        memory_kib: u64,
    },
}

impl Tuning {
    /// The tunings of a domain, each with the element that asks for it.
    pub(crate) fn all_of<'a, 'i>(root: Node<'a, 'i>) -> Vec<(Node<'a, 'i>, Self)> {
        let parts_of = |name| child(root, name).into_iter().flat_map(|parent| parent.children());

        let pins = child(root, "vcpu").into_iter().chain(parts_of("cputune"));
        let processors =
            pins.filter_map(|pin| Some((pin, Self::Processors(pin.attribute("cpuset")?.into()))));

        let nodes = parts_of("numatune")
            .filter_map(|rule| Some((rule, Self::NumaNodes(rule.attribute("nodeset")?.into()))));

        // libvirt reports each size in KiB.
        let number = |text: Option<&str>| text?.trim().parse::<u64>().ok();
        let backing = parts_of("memoryBacking").filter(|part| part.has_tag_name("hugepages"));
        let huge_pages = backing.map(|pages| {
            let page_kib = number(child_attribute(pages, "page", "size"));
            let memory_kib = number(child_text(root, "memory")).unwrap_or(0);
            (pages, Self::HugePages { page_kib, memory_kib })
        });

        processors.chain(nodes).chain(huge_pages).collect()
    }

    /// Its kind and name, for the operator.
    pub(crate) fn label(&self) -> (&'static str, String) {
        match self {
            Self::Processors(list) => ("processors", list.clone()),
            Self::NumaNodes(list) => ("NUMA nodes", list.clone()),
            Self::HugePages { memory_kib, .. } => {
                ("huge pages", format!("for {} MiB", memory_kib.div_ceil(1024)))
            }
        }
    }

    /// Whether the host with this `/sys` has it. Blocks.
    pub(crate) fn is_available(&self, sysfs: &Path) -> bool {
        let has_all = |kind: &str, list: &str| {
            let folder = sysfs.join("devices/system").join(kind);
            range_ends(list).all(|number| folder.join(format!("{kind}{number}")).exists())
        };

        match self {
            Self::Processors(list) => has_all("cpu", list),
            Self::NumaNodes(list) => has_all("node", list),
            Self::HugePages { page_kib, memory_kib } => huge_page_pools(sysfs)
                .filter(|(own_page_kib, _)| page_kib.is_none_or(|kib| kib == *own_page_kib))
                .any(|(own_page_kib, pages)| own_page_kib.saturating_mul(pages) >= *memory_kib),
        }
    }
}

/// The numbers that a list names, except those that it excludes. Hosts number without gaps.
fn range_ends(list: &str) -> impl Iterator<Item = u32> {
    list.split([',', '-']).filter_map(|number| number.trim().parse().ok())
}

/// Each page size in KiB, with the number of pages that the host may hand out. Blocks.
fn huge_page_pools(sysfs: &Path) -> impl Iterator<Item = (u64, u64)> {
    let pools = std::fs::read_dir(sysfs.join("kernel/mm/hugepages")).into_iter().flatten();
    pools.flatten().filter_map(|pool| {
        let name = pool.file_name();
        let page_kib = name.to_str()?.strip_prefix("hugepages-")?.strip_suffix("kB")?;

        let count =
            |file| std::fs::read_to_string(pool.path().join(file)).ok()?.trim().parse().ok();
        let counts = ["nr_hugepages", "nr_overcommit_hugepages"].into_iter().filter_map(count);
        Some((page_kib.parse().ok()?, counts.fold(0, u64::saturating_add)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_needs_each_named_processor_and_node_and_enough_pages_of_the_size() {
        let sysfs = tempfile::tempdir().expect("a folder");
        let pool = "kernel/mm/hugepages/hugepages-2048kB";
        for folder in ["cpu/cpu0", "cpu/cpu1", "node/node0"] {
            let path = sysfs.path().join("devices/system").join(folder);
            std::fs::create_dir_all(path).expect("created");
        }
        std::fs::create_dir_all(sysfs.path().join(pool)).expect("created");
        std::fs::write(sysfs.path().join(pool).join("nr_hugepages"), "512\n").expect("written");

        let pages = |page_kib, memory_kib| Tuning::HugePages { page_kib, memory_kib };
        for (tuning, is_available) in [
            (Tuning::Processors("0-1,^7".into()), true),
            (Tuning::Processors("0,1-2".into()), false),
            (Tuning::NumaNodes("0".into()), true),
            (Tuning::NumaNodes("1".into()), false),
            (pages(None, 1 << 20), true),
            (pages(Some(2048), 2 << 20), false),
            (pages(Some(1 << 20), 1 << 20), false),
        ] {
            assert_eq!(tuning.is_available(sysfs.path()), is_available, "{tuning:?}");
        }
    }
}
