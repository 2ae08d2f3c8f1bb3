//! Finds the groups of many VMs at once, with patterns that are prepared once.

use std::collections::{BTreeMap, HashMap};

use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::source::WAL_SUFFIX;

use super::patterns::{MemberMatcher, VmProperties};
use super::{Group, State};
use crate::inventory::vms::{Vm, is_primary};

/// The groups at one moment, prepared for many look-ups. Gives the same results as
/// [`State::group_of`].
pub struct MembershipIndex<'s> {
    state: &'s State,
    named: BTreeMap<&'s VmKey, (GroupId, &'s Group)>,
    /// Groups with patterns, in the order in which they claim VMs.
    rules: Vec<(GroupId, &'s Group, MemberMatcher)>,
    /// Positions in `rules`, by the length and the text of what their names begin with.
    starts: BTreeMap<usize, HashMap<Vec<char>, Vec<usize>>>,
}

impl State {
    /// The current VMs of each group that has any, in one pass.
    pub fn members_by_group(&self) -> BTreeMap<GroupId, Vec<VmKey>> {
        let roster = MembershipIndex::of(self);
        let mut members: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (key, vm) in self.listed() {
            if let Some((group, _)) = roster.group_of(key, vm) {
                members.entry(group).or_default().push(key.clone());
            }
        }
        members
    }
}

impl<'s> MembershipIndex<'s> {
    pub fn of(state: &'s State) -> Self {
        let mut groups: Vec<_> = state.groups.iter().map(|(id, group)| (*id, group)).collect();
        groups.sort_by_key(|(id, group)| (group.rank, group.created_ms, *id));
        let mut named = BTreeMap::new();
        for (id, group) in &groups {
            for vm in &group.vms {
                named.entry(vm).or_insert((*id, *group));
            }
        }
        let rules = groups.into_iter().map(|(id, group)| (id, group, group.rule()));
        let rules: Vec<_> = rules.filter(|(_, _, rule)| !rule.is_empty()).collect();
        let mut starts: BTreeMap<_, HashMap<_, Vec<_>>> = BTreeMap::new();
        for (position, (_, _, rule)) in rules.iter().enumerate() {
            for start in rule.name_starts() {
                let of_length = starts.entry(start.len()).or_default();
                let groups = of_length.entry(start.to_vec()).or_default();
                // Once for each group: a look-up tries all patterns of a group that it finds here.
                if groups.last() != Some(&position) {
                    groups.push(position);
                }
            }
        }
        Self { state, named, rules, starts }
    }

    pub fn group_of(&self, key: &VmKey, vm: &Vm) -> Option<(GroupId, &'s Group)> {
        if let Some(stream) = key.base_backups() {
            return self.group_of(&stream, self.state.vms.get(&stream)?);
        }
        if vm.is_superseded() {
            return None;
        }
        if let Some(group) = self.named.get(key) {
            return Some(*group);
        }
        if let Some(group) = self.state.kept_group(vm) {
            return Some(group);
        }
        if !is_primary(key) {
            return None;
        }
        self.first_match(&VmProperties::of(key, vm))
    }

    /// The group whose patterns match a workload of which only recovery points are known.
    pub(crate) fn group_by_name(&self, key: &VmKey, name: &str) -> Option<GroupId> {
        let stream = key.base_backups().and(name.strip_suffix(WAL_SUFFIX));
        let traits = Default::default();
        let looks = VmProperties::new(key, stream.unwrap_or(name), "", &traits);
        self.first_match(&looks).map(|(id, _)| id)
    }

    fn first_match(&self, looks: &VmProperties<'_>) -> Option<(GroupId, &'s Group)> {
        let first = self.starts.iter().filter_map(|(length, starts)| {
            let candidates = starts.get(looks.name.get(..*length)?)?;
            candidates.iter().find(|position| self.rules[**position].2.takes(looks))
        });
        let (id, group, _) = self.rules[*first.min()?];
        Some((id, group))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Change;
    use crate::groups::{BackupPolicy, NewGroup};
    use crate::testing::{World, sighting};

    #[test]
    fn the_first_group_that_matches_wins_however_its_pattern_begins() {
        let mut w = World::new();
        for (created_ms, pattern) in (1..).zip(["web-1*", "*db", "W?b*", "web-22", "ÄR*"]) {
            w.apply(Change::CreateGroup(Box::new(NewGroup {
                id: GroupId::random(),
                name: pattern.into(),
                vms: [].into(),
                patterns: vec![pattern.into()],
                policy: BackupPolicy::default(),
                created_ms,
            })));
        }
        let key = w.vm(1, "hv1");
        let table = [
            ("WEB-1db", Some("web-1*")),
            ("web-db", Some("*db")),
            ("web-22", Some("W?b*")),
            ("är", Some("ÄR*")),
            ("w", None),
        ];
        for (name, expected) in table {
            w.apply(Change::VmSeen(sighting(&key, name).into()));
            let found = MembershipIndex::of(&w.state).group_of(&key, &w.state.vms[&key]);
            assert_eq!(found.map(|(_, group)| group.name.as_str()), expected, "{name}");
        }
    }

    #[test]
    fn a_group_is_tried_once_however_many_of_its_patterns_begin_alike() {
        let mut w = World::new();
        let id = GroupId::random();
        w.apply(Change::CreateGroup(Box::new(NewGroup {
            id,
            name: "many".into(),
            vms: [].into(),
            patterns: (1..1000).map(|n| format!("*m{n}")).collect(),
            policy: BackupPolicy::default(),
            created_ms: 1,
        })));
        let key = w.vm(1, "hv1");
        assert_eq!(MembershipIndex::of(&w.state).starts[&0][&Vec::new()], [0]);
        assert_eq!(w.state.members_by_group(), BTreeMap::from([(id, vec![key])]));
    }
}
