//! Compares VMs with the patterns of groups. Case is ignored everywhere.

use std::cell::OnceCell;

use outrider_proto::ids::VmKey;

use super::Group;
use crate::inventory::vms::{Vm, VmTraits};

impl Group {
    /// Whether the group has patterns that can match a VM.
    pub fn chooses(&self) -> bool {
        !self.rule().is_empty()
    }

    /// Prepares the patterns of this group for comparison with many VMs.
    pub(super) fn rule(&self) -> MemberMatcher {
        let prepare = |patterns: &[String]| patterns.iter().map(|text| letters(text)).collect();
        MemberMatcher {
            names: prepare(&self.patterns),
            hosts: prepare(&self.only.hosts),
            realms: prepare(&self.only.realms),
            labels: prepare(&self.only.labels),
            folders: self.only.folders.iter().map(|text| folder_pattern(text)).collect(),
            cluster_groups: prepare(&self.only.cluster_groups),
            except: prepare(&self.only.except),
            except_labels: prepare(&self.only.except_labels),
        }
    }
}

/// Prepared patterns. A VM must match one of each kind that is set.
#[derive(Debug)]
pub(super) struct MemberMatcher {
    names: Vec<Vec<char>>,
    hosts: Vec<Vec<char>>,
    realms: Vec<Vec<char>>,
    labels: Vec<Vec<char>>,
    folders: Vec<Vec<char>>,
    cluster_groups: Vec<Vec<char>>,
    except: Vec<Vec<char>>,
    except_labels: Vec<Vec<char>>,
}

impl MemberMatcher {
    pub(super) fn is_empty(&self) -> bool {
        [&self.names, &self.hosts, &self.realms, &self.labels, &self.folders, &self.cluster_groups]
            .iter()
            .all(|patterns| patterns.is_empty())
    }

    /// Texts of which one begins the name of each VM that the rule takes.
    pub(super) fn name_starts(&self) -> Vec<&[char]> {
        if self.names.is_empty() {
            return vec![&[]];
        }
        self.names.iter().filter_map(|name| name.split(|c| matches!(c, '*' | '?')).next()).collect()
    }

    pub(super) fn takes(&self, vm: &VmProperties) -> bool {
        let any = |patterns: &[Vec<char>], text: &[char]| {
            patterns.iter().any(|pattern| fits(pattern, text))
        };
        let labelled = |patterns: &[Vec<char>]| vm.labels().iter().any(|text| any(patterns, text));
        !self.is_empty()
            && (self.names.is_empty() || any(&self.names, &vm.name))
            && (self.realms.is_empty() || any(&self.realms, vm.realm.letters()))
            && (self.hosts.is_empty() || any(&self.hosts, vm.host.letters()))
            && (self.labels.is_empty() || labelled(&self.labels))
            && (self.folders.is_empty() || vm.folders().iter().any(|text| any(&self.folders, text)))
            && (self.cluster_groups.is_empty()
                || vm.cluster_group().is_some_and(|name| any(&self.cluster_groups, &name)))
            && !any(&self.except, &vm.name)
            && (self.except_labels.is_empty() || !labelled(&self.except_labels))
    }
}

/// The properties of a VM that patterns are compared with.
pub(super) struct VmProperties<'v> {
    pub(super) name: Vec<char>,
    traits: &'v VmTraits,
    // Most groups have no patterns for these.
    host: LazyText<'v>,
    realm: LazyText<'v>,
    labels: OnceCell<Vec<Vec<char>>>,
    folders: OnceCell<Vec<Vec<char>>>,
}

/// A text that is prepared when it is first compared.
struct LazyText<'v>(&'v str, OnceCell<Vec<char>>);

impl LazyText<'_> {
    fn letters(&self) -> &[char] {
        self.1.get_or_init(|| letters(self.0))
    }
}

impl<'v> VmProperties<'v> {
    pub(super) fn of(key: &'v VmKey, vm: &'v Vm) -> Self {
        Self::new(key, &vm.name, vm.host.as_deref().unwrap_or_default(), &vm.traits)
    }

    pub(super) fn new(key: &'v VmKey, name: &str, host: &'v str, traits: &'v VmTraits) -> Self {
        Self {
            name: letters(name),
            host: LazyText(host, OnceCell::new()),
            realm: LazyText(&key.realm, OnceCell::new()),
            traits,
            labels: OnceCell::new(),
            folders: OnceCell::new(),
        }
    }

    /// The words of the VM's notes, and the notes as a whole.
    fn labels(&self) -> &[Vec<char>] {
        self.labels.get_or_init(|| {
            let notes = self.traits.notes.as_str();
            let words = notes.split(|c: char| c.is_whitespace() || c == ',' || c == ';');
            let texts = words.chain([notes]).filter(|text| !text.is_empty());
            texts.map(letters).collect()
        })
    }

    fn cluster_group(&self) -> Option<Vec<char>> {
        let name = &self.traits.cluster_group;
        (!name.is_empty()).then(|| letters(name))
    }

    fn folders(&self) -> &[Vec<char>] {
        self.folders.get_or_init(|| {
            let folders = self.traits.folders.iter();
            folders.map(|folder| letters(&format!("/{}/", with_slashes(folder)))).collect()
        })
    }
}

/// The folder and all folders in it, in the form of [`VmProperties::folders`]. A name alone stands for any
/// folder of that name.
fn folder_pattern(text: &str) -> Vec<char> {
    let path = with_slashes(text);
    letters(&match path.contains('/') {
        true => format!("/{path}/*"),
        false => format!("*/{path}/*"),
    })
}

fn with_slashes(path: &str) -> String {
    path.replace('\\', "/").trim_matches('/').to_owned()
}

/// Prepares a pattern or name for [`fits`].
fn letters(text: &str) -> Vec<char> {
    if text.is_ascii() {
        return text.bytes().map(|byte| char::from(byte.to_ascii_lowercase())).collect();
    }
    text.chars().flat_map(char::to_lowercase).collect()
}

/// Whether a pattern matches: `*` stands for any text, `?` for one character. Case is ignored.
fn fits(pattern: &[char], name: &[char]) -> bool {
    let (mut p, mut n) = (0, 0);
    // Position of the last star, and how much of the name it has matched.
    let mut star: Option<(usize, usize)> = None;
    while n < name.len() {
        if pattern.get(p) == Some(&'*') {
            star = Some((p, n));
            p += 1;
        } else if pattern.get(p).is_some_and(|c| *c == '?' || *c == name[n]) {
            p += 1;
            n += 1;
        } else if let Some((at, taken)) = star {
            star = Some((at, taken + 1));
            p = at + 1;
            n = taken + 1;
        } else {
            return false;
        }
    }
    pattern[p..].iter().all(|c| *c == '*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_patterns_match_as_users_expect() {
        let table = [
            ("*", "", true),
            ("*", "anything", true),
            ("web*", "web-01", true),
            ("WEB*", "web-01", true),
            ("web-??", "web-01", true),
            ("web-?", "web-01", false),
            ("*sql*", "my sql server", true),
            ("*a*b*c", "xxaxxbxxc", true),
            ("*a*b*c", "xxaxxcxxb", false),
            ("서울-*", "서울-1", true),
            ("", "x", false),
            ("a", "a", true),
        ];
        for (pattern, name, expected) in table {
            assert_eq!(
                fits(&letters(pattern), &letters(name)),
                expected,
                "{pattern:?} on {name:?}"
            );
        }
    }

    #[test]
    fn a_folder_stands_for_all_in_it_and_a_name_alone_for_any_folder_of_that_name() {
        let web = r"C:\ClusterStorage\Volume1\web";
        let table = [
            (r"C:\ClusterStorage\Volume1", web, true),
            (r"c:\clusterstorage\volume1\", web, true),
            ("C:/ClusterStorage/Volume1/web", web, true),
            (r"C:\ClusterStorage\Volume*", web, true),
            (r"C:\ClusterStorage\Volume", web, false),
            ("Volume1", web, true),
            ("web", web, true),
            ("We*", web, true),
            ("Volume", web, false),
            ("C:", web, true),
            ("D:", web, false),
            (r"\\files\vms", r"\\files\vms\web", true),
            ("/srv/vms", "/srv/vms", true),
            ("/srv/vms", "/srv/vms2", false),
        ];
        for (pattern, folder, expected) in table {
            let folder = letters(&format!("/{}/", with_slashes(folder)));
            assert_eq!(fits(&folder_pattern(pattern), &folder), expected, "{pattern:?}");
        }
    }
}
