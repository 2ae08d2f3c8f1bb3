//! An operator's commands, run from an asynchronous test.

use std::path::Path;

use serde_json::Value;

use crate::Fabric;
use crate::operator::Outcome;

/// Runs a command, whatever its result.
#[must_use]
pub fn cli(fabric: &Fabric, args: &[&str]) -> Outcome {
    tokio::task::block_in_place(|| fabric.operator.cli(args))
}

/// Runs a command with `--json`. It must succeed.
pub fn done(fabric: &Fabric, args: &[&str]) -> Value {
    let outcome = cli(fabric, &[args, &["--json"]].concat());
    assert_eq!(outcome.code, Some(0), "{args:?}: {outcome:?}");
    outcome.json()
}

/// Runs a command that must fail, with `message` in its error.
pub fn refused(fabric: &Fabric, args: &[&str], message: &str) {
    let outcome = cli(fabric, args);
    assert!(outcome.code != Some(0) && outcome.stderr.contains(message), "{args:?}: {outcome:?}");
}

/// A path as an argument.
#[must_use]
pub fn text(path: &Path) -> &str {
    path.to_str().expect("temporary folders have Unicode names")
}
