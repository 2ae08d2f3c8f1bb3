//! Guests: hosts that are trusted only with their own backups (docs/operations/guests.md).

use std::collections::BTreeMap;

use outrider_proto::ids::{DomainId, PointId, VmKey};
use outrider_proto::source::{guest_realm, is_guest, is_shared_disk};
use serde::{Deserialize, Serialize};

use crate::access::keys::{DedupDomain, GroupKeys};
use crate::points::Point;
use crate::{Outcome, Refusal, State};

/// Bytes a day, until an operator sets another quota.
const DEFAULT_QUOTA: u64 = 1 << 40;

/// What the state knows of a guest. It outlasts the host, so a reinstalled one reads its old points.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Guest {
    /// Of its new backups.
    pub domain: DomainId,
    /// Bytes that each storage node accepts from it in a day; 0: no limit.
    pub quota: u64,
    /// The VM that it runs in, according to an operator.
    pub vm: Option<VmKey>,
    /// The last point of its volumes, and the disks that it had then.
    pub devices: Option<(PointId, Vec<BlockDevice>)>,
    /// For the realm of a guest cluster: the same for each shared disk, by its name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shared: BTreeMap<String, (PointId, Vec<BlockDevice>)>,
}

/// A whole disk, as a guest sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BlockDevice {
    pub name: String,
    pub size_bytes: u64,
    /// Whether the guest's point holds all of its volumes.
    pub is_backed_up: bool,
    /// The same on all machines that share it; empty if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GuestChange {
    /// Records a guest with these keys, unless it is known.
    Add(DomainId, Box<DedupDomain>),
    SetQuota(u64),
    Link(Option<VmKey>),
}

impl State {
    pub(crate) fn change_guest(&mut self, name: String, change: GuestChange) -> Outcome {
        let realm = guest_realm(&name);
        match (change, self.guests.get_mut(&name)) {
            (GuestChange::Add(..), Some(_)) => {}
            (GuestChange::Add(domain, keys), None) => {
                let new = |domain, quota| Guest {
                    domain,
                    quota,
                    vm: None,
                    devices: None,
                    shared: BTreeMap::new(),
                };
                if !self.guests.contains_key(&realm) {
                    self.add_domain(GroupKeys::Own(
                        domain,
                        Box::new(DedupDomain { guest: realm.clone(), ..*keys }),
                    ));
                }
                let of_realm =
                    self.guests.entry(realm).or_insert_with(|| new(domain, DEFAULT_QUOTA));
                let guest = new(of_realm.domain, of_realm.quota);
                self.guests.insert(name, guest);
            }
            (GuestChange::SetQuota(quota), Some(_)) => {
                let nodes = self.guests.iter_mut().filter(|(name, _)| guest_realm(name) == realm);
                nodes.for_each(|(_, guest)| guest.quota = quota);
            }
            (GuestChange::Link(vm), Some(guest)) => guest.vm = vm,
            (_, None) => return Refusal::UnknownHost(name).into(),
        }
        Outcome::Done
    }

    /// Whether a host may learn the keys of a domain. `None`: the fabric's first one.
    pub fn may_have_keys(&self, host: &str, domain: Option<DomainId>) -> bool {
        let keys = || self.keys.as_ref()?.domains.get(&domain?);
        !is_guest(host) || keys().is_some_and(|keys| keys.guest == guest_realm(host))
    }

    /// The guests that are linked to a VM.
    pub fn guests_in<'s>(&'s self, vm: &'s VmKey) -> impl Iterator<Item = &'s str> {
        let linked = self.guests.iter().filter(move |(_, guest)| guest.vm.as_ref() == Some(vm));
        linked.map(|(name, _)| name.as_str())
    }

    /// The guest whose agent can restore files of this VM now.
    pub fn restoring_guest<'s>(&'s self, vm: &'s VmKey) -> Option<&'s str> {
        self.guests_in(vm)
            .find(|name| !is_guest(&vm.realm) && self.hosts.get(*name).is_some_and(|host| host.up))
    }

    /// Records the disks that a guest saw when it made a point of volumes.
    pub(crate) fn note_devices(&mut self, point: &Point, devices: Vec<BlockDevice>) {
        let (realm, name) = (&point.vm.realm, &point.vm_name);
        if is_shared_disk(realm, name) {
            if let Some(cluster) = self.guests.get_mut(realm) {
                cluster.shared.insert(name.clone(), (point.id, devices));
            }
        } else if let Some(guest) =
            self.guests.get_mut(name).filter(|_| guest_realm(name) == *realm)
        {
            guest.devices = Some((point.id, devices));
        }
    }
}

/// The disks that may be neither in a guest's point nor in that of its VM. The two sides agree only on
/// sizes, so the VM's point stands for a disk only if it has as many of that size as the guest sees.
pub fn uncovered_disks(devices: &[BlockDevice], of_vm: &Point) -> Vec<String> {
    let mut on_host: Vec<u64> =
        of_vm.disks.iter().chain(&of_vm.excluded_disks).map(|disk| disk.size_bytes).collect();
    let mut surplus: Vec<u64> = devices.iter().map(|device| device.size_bytes).collect();
    surplus.retain(|size| {
        on_host.iter().position(|it| it == size).map(|at| on_host.swap_remove(at)).is_none()
    });
    let omitted = of_vm.missing_disks();
    if surplus.len() < omitted.len() {
        return omitted.into_iter().map(|disk| disk.path).collect();
    }
    let uncovered =
        devices.iter().filter(|it| !it.is_backed_up && surplus.contains(&it.size_bytes));
    uncovered.map(|device| device.name.clone()).collect()
}
