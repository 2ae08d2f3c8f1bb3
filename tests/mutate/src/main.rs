//! Deliberate faults in the product, which the simulator has to find.
//!
//! Each is a list of edits in `tests/sim/mutants`. They are applied to a copy of the tree, all at once:
//! the word `MUTANT` in the new text becomes a check of an environment variable. So one build serves
//! for all, and the product contains no switch. This program does not depend on the product, so nothing
//! has to be built twice.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::{Path, PathBuf};

use serde::Deserialize;

/// Names the mutants that are active in a mutated build, separated by commas.
const VARIABLE: &str = "OUTRIDER_MUTANT";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MutantFile {
    mutant: Vec<Edit>,
}

/// Edits with the same name make one mutant.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Edit {
    name: String,
    #[serde(default)]
    what: String,
    #[serde(default)]
    violates: String,
    file: PathBuf,
    old: String,
    new: String,
}

/// The mutants of a source tree.
#[derive(Default)]
struct Mutants {
    /// The invariant that each has to violate, by name. Empty if any will do.
    invariants: BTreeMap<String, String>,
    /// The mutated text of each file that they edit.
    files: BTreeMap<PathBuf, String>,
}

/// Edits the tree, and lists its mutants with their invariants.
fn main() -> Result<(), Box<dyn Error>> {
    let tree = std::env::args_os().nth(1).ok_or("name a copy of the source tree")?;
    let Mutants { invariants, files } = Mutants::read(Path::new(&tree))?;
    files.into_iter().try_for_each(|(path, text)| std::fs::write(path, text))?;
    invariants.iter().for_each(|(name, invariant)| println!("{name} {invariant}"));
    Ok(())
}

impl Mutants {
    /// Changes nothing.
    fn read(tree: &Path) -> Result<Self, Box<dyn Error>> {
        let mut mutants = Self::default();
        let lists = std::fs::read_dir(tree.join("tests/sim/mutants"))?
            .map(|list| list.map(|list| list.path()));
        for list in lists.collect::<Result<BTreeSet<_>, _>>()? {
            for edit in toml::from_str::<MutantFile>(&std::fs::read_to_string(&list)?)?.mutant {
                let name = edit.name.clone();
                mutants
                    .add(tree, edit)
                    .map_err(|error| format!("{error}: adapt {name} in {}", list.display()))?;
            }
        }
        Ok(mutants)
    }

    fn add(&mut self, tree: &Path, edit: Edit) -> Result<(), Box<dyn Error>> {
        let Edit { name, what, violates, file, old, new } = edit;
        let path = tree.join(&file);
        let source = self.files.remove(&path).map_or_else(|| std::fs::read_to_string(&path), Ok)?;
        if source.matches(&old).count() != 1 {
            return Err(format!("{} must contain {old:?} once", file.display()).into());
        }
        if what.is_empty() && !self.invariants.contains_key(&name) {
            return Err("`what` is missing".into());
        }
        let is_active = format!(
            "std::env::var({VARIABLE:?}).is_ok_and(|all| all.split(',').any(|it| it == {name:?}))"
        );
        self.files.insert(path, source.replace(&old, &new.replace("MUTANT", &is_active)));
        self.invariants.entry(name).or_insert(violates);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutant_still_applies() {
        let tree = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mutants = Mutants::read(&tree).unwrap_or_else(|error| panic!("{error}"));
        assert!(mutants.invariants.contains_key("finding-1"));
    }
}
