//! Deliberate faults in the product, which the simulator has to find.
//!
//! Each is a list of edits in `tests/sim/mutants`. They are applied to a copy of the tree, all at once:
//! the word `MUTANT` in the new text becomes a check of an environment variable. So one build serves
//! for all, and the product contains no switch.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};

use serde::Deserialize;

/// Names the mutant that is active in a mutated build.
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
#[derive(Debug, Default)]
pub struct Mutants {
    /// The invariant that each has to violate, by name. Empty if any will do.
    pub invariants: BTreeMap<String, String>,
    /// The mutated text of each file that they edit.
    pub files: BTreeMap<PathBuf, String>,
}

impl Mutants {
    /// Changes nothing.
    ///
    /// # Errors
    /// A file cannot be read, a mutant has no description, or the old text of an edit is not in its
    /// file exactly once.
    pub fn read(tree: &Path) -> Result<Self, Box<dyn Error>> {
        let mut mutants = Self::default();
        for list in ["coordinator.toml", "storage.toml"] {
            let text = std::fs::read_to_string(tree.join("tests/sim/mutants").join(list))?;
            for Edit { name, what, violates, file, old, new } in
                toml::from_str::<MutantFile>(&text)?.mutant
            {
                let path = tree.join(&file);
                let source = mutants
                    .files
                    .remove(&path)
                    .map_or_else(|| std::fs::read_to_string(&path), Ok)?;
                if source.matches(&old).count() != 1 {
                    let file = file.display();
                    return Err(format!(
                        "{file} must contain {old:?} once: adapt {name} in tests/sim/mutants/{list}"
                    )
                    .into());
                }
                let is_active =
                    format!("std::env::var_os({VARIABLE:?}).is_some_and(|name| name == {name:?})");
                mutants
                    .files
                    .insert(path, source.replace(&old, &new.replace("MUTANT", &is_active)));
                if what.is_empty() && !mutants.invariants.contains_key(&name) {
                    return Err(format!("say what {name} does, in tests/sim/mutants/{list}").into());
                }
                mutants.invariants.entry(name).or_insert(violates);
            }
        }
        Ok(mutants)
    }
}
