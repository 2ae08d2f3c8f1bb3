//! Reads the failover cluster's database: the owners of VMs, the hosts that are up, and free space.

pub(crate) mod cache;
pub(crate) mod group;
mod networks;
mod read;
mod role;
mod role_state;
pub(crate) mod volumes;

use self::cache::{Listing, ListingCache};
use crate::error::unexpected;
use crate::provider::Provider;
use outrider_wmi::NS_CIM;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::OnceCell;

use outrider_hypervisor::HypervisorError;
use outrider_proto::ids::VmGuid;
use outrider_proto::windows_names::{NodeName, WindowsPath};
use outrider_wmi::{Object, Value};

/// Resource type of VMs; type names are not localized.
pub(crate) const VM_RESOURCE: &str = "Virtual Machine";
/// Node states.
const UP: u64 = 0;
const DOWN: u64 = 1;
const PAUSED: u64 = 2;
/// StatusInformation of a node that lost contact with the cluster while its VMs keep running.
const ISOLATED: u64 = 1;

/// The VM and the owner in a cluster resource.
pub(crate) fn owner_of(resource: &Object) -> Option<(VmGuid, NodeName)> {
    if resource.str("Type") != Some(VM_RESOURCE) {
        return None;
    }
    let private = resource.object("PrivateProperties")?;
    let vm = private
        .str("VmID")
        .or_else(|| private.str("VmId"))?
        .trim_matches(['{', '}'])
        .parse()
        .ok()?;
    Some((vm, resource.str("OwnerNode")?.into()))
}

/// Whether a node works: up, or paused (drained, but running). An isolated node is neither up nor
/// down: its VMs keep running, and the cluster restarts them elsewhere only if it stays isolated.
fn node_state(node: &Object) -> Option<(NodeName, bool)> {
    let name = node.str("Name")?.into();
    if isolated(node) {
        return None;
    }
    match node.u64("State") {
        Some(UP | PAUSED) => Some((name, true)),
        Some(DOWN) => Some((name, false)),
        _ => None,
    }
}

/// The cluster's database as this host reads it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClusterView {
    /// Owner by VM.
    pub(crate) owners: HashMap<VmGuid, NodeName>,
    /// Name of the cluster group by VM.
    pub(crate) groups: HashMap<VmGuid, String>,
    /// Members, and whether each works; those that are neither up nor down are omitted.
    pub(crate) hosts: HashMap<NodeName, bool>,
    /// Name of this host in the cluster, or else in Windows.
    pub(crate) this: NodeName,
    /// Whether this host is currently part of the cluster. An isolated host may read outdated data
    /// and report running hosts as down. Only the cluster's own view counts.
    pub(crate) is_current: bool,
    /// All members, in any state.
    pub(crate) members: Vec<NodeName>,
    /// Number of clustered VMs whose resource does not name its VM.
    pub(crate) unidentified: usize,
}

impl ClusterView {
    /// Whether a VM has a cluster role, and its owner if this host's view of the cluster is valid.
    pub(crate) fn owner_of(&self, vm: VmGuid) -> (bool, Option<String>) {
        let owner = self.owners.get(&vm).map(NodeName::to_string);
        (owner.is_some(), owner.filter(|_| self.is_current))
    }
}

/// The node of the host with this computer name, which Windows may have shortened.
pub(crate) fn own_node<'a>(nodes: &'a [Object], this: &NodeName) -> Option<&'a Object> {
    let name = |node: &Object| NodeName::from(node.str("Name").unwrap_or_default());
    let same = nodes.iter().find(|node| name(node) == *this);
    same.or_else(|| nodes.iter().find(|node| name(node).shortens_to(this)))
}

/// Whether the cluster's database is valid on a host whose own node has this state.
fn is_current(own: Option<&Object>) -> bool {
    // A stand-alone host, or an unrecognized name. Neither invalidates the view.
    let Some(own) = own else { return true };
    let reported = !matches!(own.get("State"), Value::Null);
    (!reported || matches!(own.u64("State"), Some(UP | PAUSED))) && !isolated(own)
}

fn isolated(node: &Object) -> bool {
    node.u64("StatusInformation").unwrap_or(0) & ISOLATED != 0
}

/// The folder of a shared volume, found by its partition. A partition is named by a drive letter, a
/// folder or its volume (`\\\\?\\Volume{GUID}`). No documentation states which of them applies to
/// shared volumes. The volume itself has both names.
fn folder_of(partition: &Object, volumes: &[Object]) -> Option<PathBuf> {
    let plain = |name: &str| name.trim_end_matches('\\').to_ascii_lowercase();
    let volume_guid = |name: &str| {
        let (_, rest) = name.split_once('{')?;
        rest.split_once('}').map(|(guid, _)| guid.to_ascii_lowercase())
    };
    let mut names: Vec<&str> =
        ["Path", "VolumeGuid"].into_iter().filter_map(|name| partition.str(name)).collect();
    names.extend(partition.array("MountPoints").iter().filter_map(Value::as_str));
    names.retain(|name| !name.is_empty());
    let is = |volume: &&Object| {
        let own = |name| volume.str(name).unwrap_or_default();
        let guid = volume_guid(own("VolumeName"));
        names.iter().any(|name| {
            WindowsPath::new(name).is(own("Name"))
                || guid.is_some() && (volume_guid(name) == guid || Some(plain(name)) == guid)
        })
    };
    if let Some(volume) = volumes.iter().find(is) {
        return volume.str("Name").map(PathBuf::from);
    }
    // The class also lists the witness and the disks of other roles, which only their owner reaches.
    let is_shared = plain(partition.str("FileSystem")?).starts_with("csvfs");
    partition
        .str("Path")
        .filter(|path| is_shared && !path.is_empty() && volume_guid(path).is_none())
        .map(PathBuf::from)
}

/// The failover cluster of a host. A stand-alone host has one without members.
#[derive(Clone)]
pub(crate) struct Cluster {
    provider: Provider,
    pub(crate) usual: Arc<volumes::UsualAccess>,
    /// This host's name, after the first successful query.
    this_host: Arc<OnceCell<NodeName>>,
    cache: Arc<parking_lot::Mutex<ListingCache>>,
    /// Whether reads may be answered from the cache. All listings renew it.
    pub(crate) is_cached: bool,
}

impl Cluster {
    pub(crate) fn new(provider: Provider) -> Self {
        Self {
            provider,
            usual: Arc::default(),
            this_host: Arc::default(),
            cache: Arc::default(),
            is_cached: false,
        }
    }

    /// The same cluster for a plan. Its answers grow old, so they must not enter the host's cache.
    pub(crate) fn for_plan(&self, provider: Provider) -> Self {
        let cache = Arc::new(parking_lot::Mutex::new(self.cache.lock().clone()));

        Self { provider, cache, ..self.cached() }
    }

    /// The name of this host in Windows and its cluster.
    pub(crate) async fn this_host(&self) -> Result<NodeName, HypervisorError> {
        let doing = "read the name of this host";
        let read = || async {
            let found = self
                .provider
                .query_in(NS_CIM, doing, "SELECT CSName FROM Win32_OperatingSystem")
                .await?;
            found
                .first()
                .and_then(|o| o.str("CSName"))
                .map(NodeName::from)
                .ok_or_else(|| unexpected(doing, "Windows reports none"))
        };
        self.this_host.get_or_try_init(read).await.cloned()
    }

    /// The cluster's current state, as this host reads it.
    pub(crate) async fn view(&self) -> Result<ClusterView, HypervisorError> {
        let nodes = self.nodes().await?;
        self.view_of(&nodes, &self.list(Listing::Vms).await?).await
    }

    pub(crate) async fn nodes(&self) -> Result<Arc<[Object]>, HypervisorError> {
        self.list(Listing::Nodes).await
    }

    /// A view that knows only the VMs of these resources.
    pub(crate) async fn view_of(
        &self,
        nodes: &[Object],
        resources: &[Object],
    ) -> Result<ClusterView, HypervisorError> {
        let this = self.this_host().await?;
        let own = own_node(nodes, &this);
        let this = own.and_then(|node| node.str("Name")).map_or(this, NodeName::from);
        let owners: Vec<_> = resources.iter().filter_map(owner_of).collect();
        let group = |r: &Object| Some((owner_of(r)?.0, r.str("OwnerGroup")?.to_owned()));
        Ok(ClusterView {
            members: nodes.iter().filter_map(|n| n.str("Name")).map(NodeName::from).collect(),
            unidentified: resources.len().saturating_sub(owners.len()),
            owners: owners.into_iter().collect(),
            groups: resources.iter().filter_map(group).collect(),
            hosts: nodes.iter().filter_map(node_state).collect(),
            is_current: is_current(own),
            this,
        })
    }

    /// Cluster Shared Volumes, each with its free bytes.
    pub(crate) async fn shared_volumes(&self) -> Result<Vec<(PathBuf, u64)>, HypervisorError> {
        let (partitions, volumes) =
            tokio::join!(self.list(Listing::Partitions), self.list(Listing::Volumes));
        Ok(free_bytes(&partitions?, &volumes?))
    }
}

fn free_bytes(partitions: &[Object], volumes: &[Object]) -> Vec<(PathBuf, u64)> {
    // FreeSpace is in MiB.
    let volume = |p: &Object| Some((folder_of(p, volumes)?, p.u64("FreeSpace")? << 20));
    partitions.iter().filter_map(volume).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(state: i64, status: u32) -> Object {
        Object::new("MSCluster_Node", "p")
            .with("Name", "hv1")
            .with("State", Value::Int(state))
            .with("StatusInformation", status)
    }

    /// States of nodes, and their status bits.
    #[test]
    fn a_node_works_or_is_down_or_is_neither() {
        let table = [
            (0, 0, Some(true), true),
            (2, 0, Some(true), true),
            (2, 4, Some(true), true),
            (0, 32, Some(true), true),
            (1, 0, Some(false), false),
            (1, 2, Some(false), false),
            (1, 1, None, false),
            (0, 1, None, false),
            (3, 0, None, false),
            (-1, 0, None, false),
        ];
        for (state, status, works, current) in table {
            let node = node(state, status);
            assert_eq!(node_state(&node).map(|(_, up)| up), works, "{state} {status}");
            assert_eq!(is_current(Some(&node)), current, "{state} {status}");
        }
        assert!(is_current(None), "a stand-alone host");
    }

    #[test]
    fn a_shared_volume_follows_from_any_name_of_its_partition() {
        let guid = "4d2bb1b3-0000-11ee-8000-806e6f6e6963";
        let volumes = [
            Object::new("MSCluster_ClusterSharedVolume", "a")
                .with("Name", r"C:\ClusterStorage\Volume1")
                .with("VolumeName", format!(r"\\?\Volume{{{guid}}}\")),
            Object::new("MSCluster_ClusterSharedVolume", "b").with("Name", r"C:\ClusterStorage\b"),
        ];
        let partition = || Object::new("MSCluster_DiskPartition", "p");
        let reported = |p: Object| folder_of(&p, &volumes).map(|f| f.display().to_string());
        let shared = Some(r"C:\ClusterStorage\Volume1".to_owned());
        let upper = guid.to_uppercase();
        assert_eq!(reported(partition().with("Path", format!(r"\\?\Volume{{{upper}}}"))), shared);
        assert_eq!(reported(partition().with("Path", "").with("VolumeGuid", guid)), shared);
        assert_eq!(reported(partition().with("Path", r"c:\clusterstorage\volume1\")), shared);
        let mounted = partition().with("MountPoints", vec![r"C:\ClusterStorage\Volume1\"]);
        assert_eq!(reported(mounted), shared);
        let drive = || partition().with("Path", "Q:");
        assert_eq!(reported(drive()), None);
        for (system, shared) in
            [("NTFS", false), ("ReFS", false), ("CSVFS", true), ("CSVFS_ReFS", true)]
        {
            assert_eq!(reported(drive().with("FileSystem", system)).is_some(), shared, "{system}");
        }
        let other = r"\\?\Volume{00000000-0000-11ee-8000-806e6f6e6963}";
        assert_eq!(reported(partition().with("Path", other)), None);
    }

    #[test]
    fn a_host_that_does_not_speak_for_the_cluster_names_no_owners() {
        let vm = VmGuid(uuid::Uuid::from_u128(1));
        let mut view = ClusterView { is_current: true, ..ClusterView::default() };
        assert_eq!(view.owner_of(vm), (false, None));
        view.owners.insert(vm, "hv1".into());
        assert_eq!(view.owner_of(vm), (true, Some("hv1".into())));
        view.is_current = false;
        assert_eq!(view.owner_of(vm), (true, None));
    }
}
