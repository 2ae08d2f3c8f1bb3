//! Decides whether VMs of other hosts use the disk files that a host is about to change, move or
//! delete. Pure.
//!
//! A host sees only its own VMs, and a VM that is off holds no lock on its disks. So each other host
//! of the cluster is asked. The inventory cannot stand in for an answer: a linked clone may be in any
//! folder, and may be newer than the inventory.

use std::collections::BTreeMap;

use outrider_proto::rpc;
use outrider_proto::windows_names::WindowsPath;
use outrider_state::State;
use outrider_state::inventory::vms::Vm;

/// The files that must stay as they are.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UsedFiles {
    /// The reason for each path.
    pub reasons: BTreeMap<String, String>,
    /// Those that are listed only because a host has not answered.
    pub unchecked: Vec<String>,
}

/// What a job would do to the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileChange {
    /// Harms each VM that has the file.
    Replace,
    /// Keeps the content, and so harms only the disks that build on the file.
    Merge,
}

/// The question for each other host in the cluster of `host`.
pub fn questions(
    state: &State,
    host: &str,
    files: &[String],
    change: FileChange,
) -> BTreeMap<String, rpc::RoomQuestion> {
    let question = rpc::RoomQuestion {
        files: files.to_vec(),
        parents_only: change == FileChange::Merge,
        ..rpc::RoomQuestion::default()
    };

    asked_hosts(state, host).into_iter().map(|name| (name.to_owned(), question.clone())).collect()
}

/// Those of `files` that must stay, given the answers to the [`questions`].
pub fn find(
    state: &State,
    host: &str,
    files: &[String],
    answers: &BTreeMap<String, rpc::RoomAnswer>,
) -> UsedFiles {
    let hosts = asked_hosts(state, host);
    let unasked_vms = unasked_vms(state, host, &hosts);
    let mut used_files = UsedFiles::default();

    for file in files {
        let answer = |host: &str| answers.get(host)?.is_file_used.get(file).copied();

        let reason = if let Some(user) = hosts.iter().find(|host| answer(host) == Some(true)) {
            format!("a VM on host {user} uses it, or builds on it")
        } else if let Some(doubt) = doubt_about(file, &hosts, &unasked_vms, answer) {
            used_files.unchecked.push(file.clone());
            doubt
        } else {
            continue;
        };
        used_files.reasons.insert(file.clone(), reason);
    }
    used_files
}

fn doubt_about(
    file: &str,
    hosts: &[&str],
    unasked_vms: &[&Vm],
    answer: impl Fn(&str) -> Option<bool>,
) -> Option<String> {
    if let Some(host) = hosts.iter().find(|host| answer(host).is_none()) {
        return Some(format!("host {host} has not said whether one of its VMs builds on it"));
    }

    let parent = file.rsplit_once(['/', '\\']).map_or("", |(parent, _)| parent);
    let is_parent = |folder: &String| WindowsPath::new(folder.as_str()) == WindowsPath::new(parent);
    let vm = unasked_vms.iter().find(|vm| vm.traits.folders.iter().any(is_parent))?;

    let host =
        vm.host.as_ref().map_or_else(|| "another host".to_owned(), |host| format!("host {host}"));
    Some(format!(
        "a VM on {host} has a disk in its folder, and that host could not check which one"
    ))
}

/// A host of plain QEMU is not asked, because it does not know the VMs that are off. Nor is a node
/// without VMs that its cluster reports as down: it can have gained none since.
fn asked_hosts<'s>(state: &'s State, host: &str) -> Vec<&'s str> {
    let realm = state.hosts.get(host).map(|host| &host.realm);
    let has_vms = |host: &str| {
        state.vms.values().any(|vm| vm.gone_since_ms.is_none() && vm.host.as_deref() == Some(host))
    };

    let other_hosts = state.hosts.iter().filter(|(name, other)| {
        let is_peer = *name != host && Some(&other.realm) == realm;
        let is_down = other.cluster_node.is_some() && !other.up;
        is_peer && other.capabilities().lists_stopped_vms && (!is_down || has_vms(name))
    });
    other_hosts.map(|(name, _)| name.as_str()).collect()
}

/// The VMs of the cluster for which no host answers.
fn unasked_vms<'s>(state: &'s State, host: &str, asked_hosts: &[&str]) -> Vec<&'s Vm> {
    let realm = state.hosts.get(host).map(|host| &host.realm);
    let is_checked = |vm_host: &str| vm_host == host || asked_hosts.contains(&vm_host);

    let vms = state.vms.iter().filter(|(key, vm)| {
        let exists = vm.gone_since_ms.is_none() || state.is_off(vm);
        exists && Some(&key.realm) == realm && !vm.host.as_deref().is_some_and(is_checked)
    });
    vms.map(|(_, vm)| vm).collect()
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::World;

    use super::*;

    const PARENT: &str = "/csv/template/os.vhdx";

    #[test]
    fn a_file_is_free_only_if_each_other_host_of_its_cluster_says_so() {
        let mut world = World::new();
        for host in ["n1", "n2", "n3"] {
            world.attach(host, "north");
        }
        world.attach("s1", "south");

        let files = [PARENT.to_owned()];
        let asked = questions(&world.state, "n1", &files, FileChange::Replace);
        assert_eq!(Vec::from_iter(asked.keys()), ["n2", "n3"]);

        // Whether the file must stay, and whether that is for want of an answer.
        let verdict = |answers: &[(&str, Option<bool>)]| {
            let answers = answers.iter().map(|(host, is_used)| {
                let is_file_used = is_used.iter().map(|it| (PARENT.to_owned(), *it)).collect();
                (host.to_string(), rpc::RoomAnswer { is_file_used, ..Default::default() })
            });
            let used = find(&world.state, "n1", &files, &answers.collect());
            (used.reasons.contains_key(PARENT), used.unchecked == files)
        };
        assert_eq!(verdict(&[("n2", Some(false)), ("n3", Some(false))]), (false, false));
        assert_eq!(verdict(&[("n2", Some(false))]), (true, true));
        assert_eq!(verdict(&[("n2", Some(false)), ("n3", None)]), (true, true));
        assert_eq!(verdict(&[("n3", Some(true))]), (true, false));
    }

    #[test]
    fn a_node_that_is_down_has_to_answer_only_if_it_has_a_vm() {
        let mut world = World::new();
        world.vm(1, "hv1");
        let realm = world.state.hosts["hv1"].realm.clone();
        for host in ["drained", "working"] {
            world.attach(host, &realm);
        }

        for name in ["hv1", "drained"] {
            let host = world.state.hosts.get_mut(name).expect("attached");
            host.cluster_node = Some(name.into());
            host.up = false;
        }
        let asked = asked_hosts(&world.state, "working");
        assert!(asked.contains(&"hv1") && !asked.contains(&"drained"), "{asked:?}");
    }
}
