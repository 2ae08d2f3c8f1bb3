//! Spreads restores over hosts and their volumes. Pure.

use std::collections::BTreeMap;

use outrider_proto::rpc;
use outrider_proto::windows_names::WindowsPath;
use outrider_state::State;
use outrider_state::jobs::Work;

/// Answers of the agents, by host. Hosts that did not answer are missing.
pub(super) type Rooms = BTreeMap<String, rpc::RoomAnswer>;

/// A volume, with the restores that are planned for it.
#[derive(Debug)]
struct Volume {
    /// The host that it belongs to, or the cluster whose hosts share it.
    owner: String,
    path: WindowsPath,
    free: u64,
    needed: u64,
    vms: u32,
}

/// Hosts and volumes, with what is planned for them.
#[derive(Debug, Default)]
pub(super) struct TargetInventory<'a> {
    rooms: Option<&'a Rooms>,
    volumes: Vec<Volume>,
    /// Restores that run on each host or are planned for it.
    restores: BTreeMap<String, u64>,
}

/// What a restore needs.
#[derive(Debug)]
pub(super) struct SpaceNeed<'a> {
    pub(super) hosts: &'a [String],
    /// Empty: the host makes a folder on one of its volumes.
    pub(super) folder: &'a str,
    pub(super) bytes: u64,
}

/// The place of a restore.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RestoreTarget {
    pub(super) host: String,
    /// `None`: the host did not answer, or has none.
    volume: Option<usize>,
    pub(super) room: SpaceVerdict,
}

/// Whether a place has the space that a restore needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SpaceVerdict {
    /// The host has no volume on which it makes folders by itself.
    NoVolume,
    Lacks {
        free: u64,
    },
    /// The host did not answer.
    Unknown,
    Fits,
}

impl<'a> TargetInventory<'a> {
    pub(super) fn new(state: &State, rooms: &'a Rooms) -> Self {
        let mut places = Self { rooms: Some(rooms), ..Self::default() };
        for job in state.jobs.restores() {
            if let Work::Restore(restore) = &job.work {
                *places.restores.entry(restore.host.clone()).or_default() += 1;
            }
        }
        for (host, answer) in rooms {
            // Shared volumes count once for their realm, however many hosts list them.
            let known = state.hosts.get(host).filter(|known| known.capabilities().shared_storage);
            let owner = known.map_or(host, |known| &known.realm);
            for room in answer.volumes.iter().chain(&answer.folders) {
                places.add(owner, host, room);
            }
        }
        places
    }

    fn add(&mut self, cluster: &str, host: &str, room: &rpc::Room) {
        if !room.error.is_empty() {
            return;
        }
        // A folder outside of the volumes that the host lists is on a disk of its own.
        let (owner, path) = if room.volume.is_empty() {
            (cluster, &room.path)
        } else {
            let shared = self.volumes.iter().any(|v| v.owner == cluster && v.path.is(&room.volume));
            (if shared { cluster } else { host }, &room.volume)
        };
        match self.volumes.iter_mut().find(|v| v.owner == owner && v.path.is(path)) {
            Some(volume) => volume.free = volume.free.min(room.free_bytes),
            None => self.volumes.push(Volume {
                owner: owner.to_owned(),
                path: WindowsPath::new(path),
                free: room.free_bytes,
                needed: 0,
                vms: 0,
            }),
        }
    }

    /// Chooses a host and a volume. Among the hosts where the restore fits, the one with the most
    /// free space for each of its restores is chosen. `None` without hosts.
    pub(super) fn choose(&self, state: &State, need: &SpaceNeed<'_>) -> Option<RestoreTarget> {
        let ranked = need.hosts.iter().enumerate().map(|(position, host)| {
            let found = self.volume_for(state, host, need);
            let restores = self.restores.get(host).copied().unwrap_or_default();
            let free = found.1.map_or(0, |volume| self.volumes[volume].left());
            let fits = found.0 >= SpaceVerdict::Unknown;
            let rank = (fits, free / (restores + 1), std::cmp::Reverse((restores, position)));
            (rank, host, found)
        });
        let (_, host, (room, volume)) = ranked.max_by_key(|(rank, ..)| *rank)?;
        Some(RestoreTarget { host: host.clone(), volume, room })
    }

    /// The path of the volume. Empty: the host chooses one.
    pub(super) fn volume(&self, place: &RestoreTarget) -> String {
        let volume = place.volume.and_then(|volume| self.volumes.get(volume));
        volume.map(|volume| volume.path.to_string()).unwrap_or_default()
    }

    /// Plans a restore at a place, so that later ones see what it leaves.
    pub(super) fn take(&mut self, place: &RestoreTarget, bytes: u64) {
        if let Some(volume) = place.volume.and_then(|volume| self.volumes.get_mut(volume)) {
            volume.needed = volume.needed.saturating_add(bytes);
            volume.vms += 1;
        }
        *self.restores.entry(place.host.clone()).or_default() += 1;
    }

    /// The volume of the folder, or the one with the most space that is free and not planned for.
    fn volume_for(
        &self,
        state: &State,
        host: &str,
        need: &SpaceNeed<'_>,
    ) -> (SpaceVerdict, Option<usize>) {
        let Some(answer) = self.rooms.and_then(|rooms| rooms.get(host)) else {
            return (SpaceVerdict::Unknown, None);
        };
        let realm = state.hosts.get(host).map(|host| host.realm.as_str()).unwrap_or_default();
        let find = |path: &str| {
            let is_it = |v: &Volume| v.path.is(path) && (v.owner == host || v.owner == realm);
            self.volumes.iter().position(is_it)
        };
        let found = if need.folder.is_empty() {
            let volumes = answer.volumes.iter().filter_map(|room| find(&room.path));
            match volumes.max_by_key(|volume| self.volumes[*volume].left()) {
                Some(volume) => volume,
                None => return (SpaceVerdict::NoVolume, None),
            }
        } else {
            let folder = answer.folders.iter().find(|room| room.path == need.folder);
            match folder.and_then(|room| find(&room.volume)) {
                Some(volume) => volume,
                None => return (SpaceVerdict::Unknown, None),
            }
        };
        let free = self.volumes[found].left();
        let room =
            if free >= need.bytes { SpaceVerdict::Fits } else { SpaceVerdict::Lacks { free } };
        (room, Some(found))
    }

    /// The volumes that get VMs.
    pub(super) fn planned(self) -> Vec<rpc::PlannedVolume> {
        let used = self.volumes.into_iter().filter(|volume| volume.vms > 0);
        used.map(|volume| rpc::PlannedVolume {
            host: volume.owner,
            path: volume.path.to_string(),
            free_bytes: volume.free,
            needed_bytes: volume.needed,
            vms: volume.vms,
        })
        .collect()
    }
}

impl Volume {
    /// Free space that no planned restore needs.
    fn left(&self) -> u64 {
        self.free.saturating_sub(self.needed)
    }
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::World;

    use super::*;

    const GIB: u64 = 1 << 30;

    fn volume(path: &str, free_gib: u64) -> rpc::Room {
        rpc::Room { path: path.into(), free_bytes: free_gib * GIB, ..rpc::Room::default() }
    }

    fn answer(volumes: &[(&str, u64)]) -> rpc::RoomAnswer {
        let volumes = volumes.iter().map(|(path, free)| volume(path, *free)).collect();
        rpc::RoomAnswer { volumes, ..rpc::RoomAnswer::default() }
    }

    fn hosts(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn vms_are_spread_by_free_space_and_by_the_restores_of_each_host() {
        let mut w = World::new();
        for host in ["big", "small", "mute"] {
            w.attach(host, host);
        }
        let rooms = BTreeMap::from([
            ("big".to_owned(), answer(&[("D", 60), ("E", 300)])),
            ("small".to_owned(), answer(&[("D", 100)])),
        ]);
        let mut places = TargetInventory::new(&w.state, &rooms);
        let all = hosts(&["mute", "small", "big"]);
        let mut choose = |gib: u64| {
            let need = SpaceNeed { hosts: &all, folder: "", bytes: gib * GIB };
            let place = places.choose(&w.state, &need).expect("there are hosts");
            places.take(&place, need.bytes);
            (place.host.clone(), places.volume(&place), place.room)
        };
        let on =
            |host: &str, volume: &str| (host.to_owned(), volume.to_owned(), SpaceVerdict::Fits);
        assert_eq!(choose(100), on("big", "E"), "300 GiB for one restore");
        assert_eq!(choose(90), on("small", "D"), "100 for each restore, and the first one there");
        assert_eq!(choose(80), on("big", "E"));
        assert_eq!(choose(70), on("big", "E"), "it does not fit elsewhere");
        let unknown = ("mute".to_owned(), String::new(), SpaceVerdict::Unknown);
        assert_eq!(choose(500), unknown, "a host of which nothing is known may have room");
        let shown = places.planned();
        let shown: Vec<_> =
            shown.iter().map(|v| (v.host.as_str(), v.needed_bytes / GIB, v.vms)).collect();
        assert_eq!(shown, [("big", 250, 3), ("small", 90, 1)]);
    }

    #[test]
    fn hosts_of_a_cluster_share_their_volumes_and_a_lack_of_space_is_seen() {
        let w = World::new();
        let both = ["hv1", "hv2"].map(|host| (host.to_owned(), answer(&[("V1", 100)])));
        let rooms = BTreeMap::from(both);
        let mut places = TargetInventory::new(&w.state, &rooms);
        let all = hosts(&["hv1", "hv2"]);
        let need = |gib| SpaceNeed { hosts: &all, folder: "", bytes: gib * GIB };
        let first = places.choose(&w.state, &need(60)).expect("a place");
        assert_eq!((first.host.as_str(), first.room), ("hv1", SpaceVerdict::Fits));
        places.take(&first, 60 * GIB);
        let second = places.choose(&w.state, &need(60)).expect("a place");
        assert_eq!(
            (second.host.as_str(), second.room),
            ("hv2", SpaceVerdict::Lacks { free: 40 * GIB })
        );
        let bare = BTreeMap::from([("hv1".to_owned(), answer(&[]))]);
        let places = TargetInventory::new(&w.state, &bare);
        let only = hosts(&["hv1"]);
        let need = SpaceNeed { hosts: &only, folder: "", bytes: 1 };
        assert_eq!(places.choose(&w.state, &need).expect("a host").room, SpaceVerdict::NoVolume);
    }
}
