//! The rules of scans. Each set is kept once, by its digest, while a name or an open scan needs it.

use std::collections::BTreeSet;
use std::sync::Arc;

use outrider_proto::scan::RuleCounts;
use serde::{Deserialize, Serialize};

use super::{ScanRefusal, Scans};
use crate::findings::RuleSetRef;
use crate::groups::Group;
use crate::{Outcome, Refusal, State};

pub const MAX_STORED_RULE_SETS: usize = 100;
/// Of all sets together, compressed. Each snapshot and each state backup holds them.
pub const MAX_PACKED_BYTES: usize = 32 << 20;

/// The files of a set of rules. The state does not look into them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PackedRules {
    /// Of the files, hexadecimal.
    pub digest: String,
    /// Their JSON, compressed with zstd, in base64.
    pub content: Arc<str>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredRules {
    pub digest: String,
    pub files: u64,
    /// Of their text.
    pub size_bytes: u64,
    pub counts: RuleCounts,
    pub by: String,
    pub stored_ms: u64,
}

impl PackedRules {
    fn compressed_bytes(&self) -> usize {
        self.content.len() / 4 * 3
    }
}

/// Names several sets as one. The digest does not depend on their order.
pub fn combined(sets: &[RuleSetRef]) -> RuleSetRef {
    let name = Vec::from_iter(sets.iter().map(|set| set.name.as_str())).join(", ");
    let digests = BTreeSet::from_iter(sets.iter().map(|set| set.digest.as_str()));

    let digest = match Vec::from_iter(digests).as_slice() {
        [only] => (*only).to_owned(),
        several => blake3::hash(several.join(" ").as_bytes()).to_string(),
    };
    RuleSetRef { digest, name }
}

impl Scans {
    pub fn stored_rules(&self) -> impl ExactSizeIterator<Item = (&String, &StoredRules)> {
        self.stored_rules.iter()
    }

    pub fn rules_named(&self, name: &str) -> Option<&StoredRules> {
        self.stored_rules.get(name)
    }

    pub fn packed_rules(&self, digest: &str) -> Option<&PackedRules> {
        self.packed_rules.get(digest)
    }

    /// The stored rules of these names.
    ///
    /// # Errors
    /// The first name that has none.
    pub fn rule_sets(&self, names: &[String]) -> Result<Vec<RuleSetRef>, ScanRefusal> {
        let rule_set = |name: &String| {
            let stored =
                self.rules_named(name).ok_or_else(|| ScanRefusal::UnknownRules(name.clone()))?;
            Ok(RuleSetRef { digest: stored.digest.clone(), name: name.clone() })
        };

        names.iter().map(rule_set).collect()
    }

    /// Keeps the set, if there is room for it.
    pub(super) fn add_packed(&mut self, rules: PackedRules) -> Result<(), ScanRefusal> {
        let others = self.packed_rules.values().filter(|other| other.digest != rules.digest);
        let total_bytes: usize = others.chain([&rules]).map(PackedRules::compressed_bytes).sum();
        if total_bytes > MAX_PACKED_BYTES {
            return Err(ScanRefusal::RulesFull);
        }

        self.packed_rules.insert(rules.digest.clone(), rules);
        Ok(())
    }

    pub(super) fn drop_unused_rules(&mut self) {
        let of_scans = self.open.values().flat_map(|scan| &scan.rule_sets).map(|set| &set.digest);
        let of_names = self.stored_rules.values().map(|stored| &stored.digest);
        let used = BTreeSet::from_iter(of_scans.chain(of_names));

        let unused = self.packed_rules.keys().filter(|digest| !used.contains(digest));
        for digest in Vec::from_iter(unused.cloned()) {
            self.packed_rules.remove(&digest);
        }
    }

    pub(super) fn store_rules(
        &mut self,
        name: String,
        stored: StoredRules,
        packed: PackedRules,
    ) -> Result<(), ScanRefusal> {
        // The rules that are replaced make room, but stay if the new ones are refused.
        let mut after = self.clone();
        after.stored_rules.insert(name, stored);
        if after.stored_rules.len() > MAX_STORED_RULE_SETS {
            return Err(ScanRefusal::TooManyRuleSets);
        }
        after.drop_unused_rules();
        after.add_packed(packed)?;

        *self = after;
        Ok(())
    }
}

impl State {
    /// The groups that scan each new point with the stored rules of this name.
    pub fn groups_scanning_with<'s>(&'s self, name: &'s str) -> impl Iterator<Item = &'s Group> {
        self.groups.values().filter(move |group| group.scan_rules.iter().any(|own| own == name))
    }

    pub(super) fn remove_rules(&mut self, name: &str) -> Outcome {
        if let Some(group) = self.groups_scanning_with(name).next() {
            let in_use = ScanRefusal::InUse { rules: name.to_owned(), group: group.name.clone() };
            return Refusal::Scan(in_use).into();
        }
        if self.scans.stored_rules.remove(name).is_none() {
            return Refusal::Scan(ScanRefusal::UnknownRules(name.to_owned())).into();
        }

        self.scans.drop_unused_rules();
        Outcome::Done
    }
}
