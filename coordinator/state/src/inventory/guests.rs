//! Guests: hosts that are trusted only with their own backups (docs/operations/guests.md).

use outrider_proto::ids::{DomainId, PointId, VmKey};
use outrider_proto::source::is_guest;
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
}

/// A whole disk, as a guest sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BlockDevice {
    pub name: String,
    pub size_bytes: u64,
    /// Whether the guest's point holds all of its volumes.
    pub is_backed_up: bool,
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
        match (change, self.guests.get_mut(&name)) {
            (GuestChange::Add(..), Some(_)) => {}
            (GuestChange::Add(domain, keys), None) => {
                self.add_domain(GroupKeys::Own(
                    domain,
                    Box::new(DedupDomain { guest: name.clone(), ..*keys }),
                ));
                self.guests
                    .insert(name, Guest { domain, quota: DEFAULT_QUOTA, vm: None, devices: None });
            }
            (GuestChange::SetQuota(quota), Some(guest)) => guest.quota = quota,
            (GuestChange::Link(vm), Some(guest)) => guest.vm = vm,
            (_, None) => return Refusal::UnknownHost(name).into(),
        }
        Outcome::Done
    }

    /// Whether a host may learn the keys of a domain. `None`: the fabric's first one.
    pub fn may_have_keys(&self, host: &str, domain: Option<DomainId>) -> bool {
        let keys = || self.keys.as_ref()?.domains.get(&domain?);
        !is_guest(host) || keys().is_some_and(|keys| keys.guest == host)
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
