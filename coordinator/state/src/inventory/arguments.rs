//! How a command that is advised to an operator names a VM.

use std::cell::OnceCell;
use std::collections::HashSet;

use outrider_proto::ids::VmKey;
use outrider_proto::shell::quote;

use super::vms::is_primary;
use crate::State;

/// The first look-up searches all VMs, so one value should serve many.
pub struct VmArguments<'s> {
    state: &'s State,
    ambiguous_names: OnceCell<HashSet<String>>,
}

impl<'s> VmArguments<'s> {
    pub fn of(state: &'s State) -> Self {
        Self { state, ambiguous_names: OnceCell::new() }
    }

    /// The name of a VM if it can mean no other one, and else its id. It is quoted for a shell.
    pub fn get(&self, key: &VmKey) -> String {
        self.name(key).filter(|_| self.is_by_name(key)).map_or_else(|| quote(key), quote)
    }

    pub fn name(&self, key: &VmKey) -> Option<&'s str> {
        self.state.vms.get(key).map(|vm| vm.name.as_str())
    }

    /// Whether the name of a VM can be taken for no other VM, no id and no option.
    pub fn is_by_name(&self, key: &VmKey) -> bool {
        let ambiguous_names = self.ambiguous_names.get_or_init(|| ambiguous_names(self.state));
        let is_clear = |name: &str| {
            !ambiguous_names.contains(name)
                && !name.starts_with("--")
                && name != "-h"
                && name.parse::<VmKey>().is_err()
        };

        is_primary(key) && self.name(key).is_some_and(is_clear)
    }
}

/// VMs of which only recovery points are left count, too. A name alone never means a replica.
fn ambiguous_names(state: &State) -> HashSet<String> {
    let listed = state.vms.iter().filter(|(key, _)| is_primary(key)).map(|(_, vm)| &vm.name);
    let unlisted = state.points.vms().filter(|key| !state.vms.contains_key(*key));
    let unlisted = unlisted.filter_map(|key| Some(&state.history(key).pop()?.vm_name));

    let mut names = HashSet::new();
    listed.chain(unlisted).filter(|name| !names.insert(*name)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Change;
    use crate::testing::{World, backed_up, sighting};

    #[test]
    fn a_vm_is_named_by_its_id_while_another_one_or_its_points_have_its_name() {
        let mut world = World::new();
        let vm = world.vm(1, "hv1");
        let argument = |world: &World| VmArguments::of(&world.state).get(&vm);
        let (namesake, _) = backed_up(&mut world, 2, "hv1");
        assert_eq!(argument(&world), "vm1");

        world.apply(Change::VmSeen(sighting(&vm, "vm2").into()));
        assert_eq!(argument(&world), quote(&vm));

        world.apply(Change::VmGone { vm: namesake.clone() });
        world.apply(Change::ForgetVm { vm: namesake });
        assert_eq!((world.state.vms.len(), argument(&world)), (1, quote(&vm)));
    }

    #[test]
    fn a_vm_whose_name_looks_like_an_option_or_an_id_is_named_by_its_id() {
        let mut world = World::new();
        let (vm, other) = (world.vm(1, "hv1"), world.vm(2, "hv1"));

        for name in ["--wait", "-h", &other.to_string()] {
            world.apply(Change::VmSeen(sighting(&vm, name).into()));
            assert_eq!(VmArguments::of(&world.state).get(&vm), quote(&vm), "{name}");
        }
    }
}
