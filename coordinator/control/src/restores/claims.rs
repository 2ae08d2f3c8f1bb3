//! Compares the VMs of one request with each other.
//!
//! Restored one after the other, a VM would run into what an earlier one has got. So each VM claims
//! that, and a VM whose claim has another owner is blocked. The claims that hold on any host go to
//! the VM with the latest point. The others go to the VM that is planned first.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::VmGuid;
use outrider_state::State;
use outrider_state::jobs::{Restore, RestorePurpose};
use outrider_state::points::order;
use outrider_state::retention::moment;

use super::intent::RestoreIntent;

/// Something that only one VM of a request can have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// To be the VM that has had this GUID. A VM that moves to another cluster has two workloads
    /// until its history follows it.
    Identity(VmGuid),
    Name(Place, String),
    Guid(Place, VmGuid),
    Folder(Place, String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Realm(String),
    /// The hosts that the operator has offered.
    Choice(Vec<String>),
    Host(String),
}

/// The owner of each claim.
pub(super) struct Claims<'a> {
    state: &'a State,
    owners: BTreeMap<Claim, &'a RestoreIntent>,
}

impl<'a> Claims<'a> {
    /// Decides the claims that hold on any host. The `skipped` VMs of the request get no job.
    pub(super) fn new(
        state: &'a State,
        skipped: &[&'a RestoreIntent],
        to_restore: &[&'a RestoreIntent],
    ) -> Self {
        let mut claims = Self { state, owners: BTreeMap::new() };

        let existing = to_restore.iter().filter(|intent| intent.purpose != RestorePurpose::Recover);
        for intent in skipped.iter().chain(existing) {
            claims.assign(claims.identities(intent), intent);
        }

        for intent in latest_first(to_restore) {
            let wanted = claims.on_any_host(intent);
            if claims.rival(&wanted, intent).is_none() {
                claims.assign(wanted, intent);
            }
        }
        claims
    }

    /// Why this restore collides with that of another VM.
    pub(super) fn obstacle(&self, intent: &RestoreIntent, restore: &Restore) -> Option<String> {
        let wanted = [self.on_any_host(intent), self.on_host(intent, restore)].concat();
        let (claim, owner) = self.rival(&wanted, intent)?;

        Some(claim.describe(intent, owner))
    }

    /// Records a restore that gets a job.
    pub(super) fn take(&mut self, intent: &'a RestoreIntent, restore: &Restore) {
        self.assign(self.on_host(intent, restore), intent);
    }

    fn assign(&mut self, claims: Vec<Claim>, intent: &'a RestoreIntent) {
        for claim in claims {
            self.owners.entry(claim).or_insert(intent);
        }
    }

    fn rival<'c>(
        &self,
        wanted: &'c [Claim],
        intent: &RestoreIntent,
    ) -> Option<(&'c Claim, &'a RestoreIntent)> {
        let needed = wanted.iter().filter(|claim| claim.is_needed_for(&intent.purpose));
        let mut owned = needed.filter_map(|claim| Some((claim, *self.owners.get(claim)?)));

        owned.find(|(_, owner)| !std::ptr::eq(*owner, intent))
    }

    fn on_any_host(&self, intent: &RestoreIntent) -> Vec<Claim> {
        let place = if intent.spec.hosts.is_empty() {
            Place::Realm(intent.instance.realm.clone())
        } else {
            Place::Choice(intent.spec.hosts.clone())
        };

        let mut claims = self.identities(intent);
        if makes_new_vm(&intent.purpose) {
            claims.push(Claim::Name(place, intent.name.clone()));
        }
        claims
    }

    /// The present GUID of an existing VM is left out: the inventory tells more about that, such
    /// as whether the VM is only what a move has left behind.
    fn identities(&self, intent: &RestoreIntent) -> Vec<Claim> {
        let instances = self.state.workloads.instances(&intent.instance);
        let mut guids = BTreeSet::from_iter(instances.iter().map(|instance| instance.guid));
        if intent.purpose != RestorePurpose::Recover {
            guids.remove(&intent.instance.guid);
        }

        guids.into_iter().map(Claim::Identity).collect()
    }

    fn on_host(&self, intent: &RestoreIntent, restore: &Restore) -> Vec<Claim> {
        let place = Place::Host(restore.host.clone());
        let mut claims = vec![Claim::Name(place.clone(), restore.name.to_lowercase())];

        if let Some(host) = self.state.hosts.get(&restore.host)
            && restore.options.keep_guid
        {
            claims.push(Claim::Guid(Place::Realm(host.realm.clone()), intent.point.origin().guid));
        }
        if !restore.folder.is_empty() {
            claims.push(Claim::Folder(place, restore.folder.clone()));
        }
        claims
    }
}

impl Claim {
    fn is_needed_for(&self, purpose: &RestorePurpose) -> bool {
        match self {
            Self::Identity(_) => *purpose == RestorePurpose::Recover,
            Self::Name(..) | Self::Guid(..) => makes_new_vm(purpose),
            // Each test VM gets a folder of its own in the one that was named.
            Self::Folder(..) => *purpose != RestorePurpose::Test,
        }
    }

    fn describe(&self, intent: &RestoreIntent, owner: &RestoreIntent) -> String {
        let RestoreIntent { name, instance, point, .. } = intent;

        match self {
            Self::Identity(guid) => format!(
                "another VM of this request, {:?} ({}), has had the GUID {guid}, too, so one VM \
                 that has moved may exist twice: leave this one, {instance}, out; if it is \
                 another VM, restore it alone with `--point {}`",
                owner.name, owner.instance, point.id
            ),
            Self::Name(..) => format!(
                "another VM of this request is restored as {name:?}, too: {}, from its recovery \
                 point of {}; give this one, {instance}, another name in a map",
                owner.instance,
                moment(owner.point.taken_ms)
            ),
            Self::Guid(_, guid) => format!(
                "another VM of this request, {:?} ({}), gets the GUID {guid} there, too: restore \
                 this one, {instance}, with --new-guid",
                owner.name, owner.instance
            ),
            Self::Folder(_, folder) => format!(
                "another VM of this request goes to the folder {folder}, too: choose another one"
            ),
        }
    }
}

fn makes_new_vm(purpose: &RestorePurpose) -> bool {
    matches!(purpose, RestorePurpose::Recover | RestorePurpose::Copy)
}

fn latest_first<'a>(intents: &[&'a RestoreIntent]) -> Vec<&'a RestoreIntent> {
    let points = order::sorted(intents.iter().map(|intent| &intent.point));
    let ranks = BTreeMap::from_iter(points.into_iter().rev().map(|point| point.id).zip(0_usize..));

    let mut intents = intents.to_vec();
    intents.sort_by_key(|intent| ranks[&intent.point.id]);
    intents
}
