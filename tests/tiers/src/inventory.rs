//! Asks each test program of a build for its tests.

use std::collections::BTreeSet;
use std::io::{self, BufRead};
use std::process::{Command, Stdio};

use cargo_metadata::{Artifact, Message, MetadataCommand};

/// One test function.
#[derive(Debug)]
pub struct Test {
    /// `unit/PACKAGE/NAME`, or `PACKAGE/TARGET/NAME` for an integration test.
    pub id: String,
    /// The path of the program that contains it.
    pub program: String,
    /// Whether it is marked `#[ignore]`.
    pub is_ignored: bool,
}

impl Test {
    /// The name by which test runners select it.
    #[must_use]
    pub fn name(&self) -> &str {
        self.id.rsplit_once('/').map_or(&self.id, |(_, name)| name)
    }
}

/// The tests of a build. `messages` is what `cargo test --no-run --message-format=json` printed.
pub fn list_tests(messages: impl BufRead) -> io::Result<Vec<Test>> {
    let metadata = MetadataCommand::new().no_deps().exec().map_err(io::Error::other)?;

    let mut tests = Vec::new();
    for message in Message::parse_stream(messages) {
        if let Message::CompilerArtifact(artifact) = message?
            && artifact.profile.test
        {
            tests.extend(tests_of(&artifact, &metadata[&artifact.package_id].name)?);
        }
    }
    Ok(tests)
}

fn tests_of(artifact: &Artifact, package: &str) -> io::Result<Vec<Test>> {
    let program = artifact.executable.as_ref().expect("a test target is a program").as_str();
    let prefix = if artifact.target.is_test() {
        format!("{package}/{}", artifact.target.name)
    } else {
        format!("unit/{package}")
    };

    let ignored_names = list_names(program, "--ignored")?;
    let tests = list_names(program, "--include-ignored")?.into_iter().map(|name| Test {
        id: format!("{prefix}/{name}"),
        program: program.to_owned(),
        is_ignored: ignored_names.contains(&name),
    });
    Ok(tests.collect())
}

fn list_names(program: &str, selection: &str) -> io::Result<BTreeSet<String>> {
    let listing = output_of(Command::new(program).args(["--list", "--format=terse", selection]))?;
    Ok(listing.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

fn output_of(command: &mut Command) -> io::Result<String> {
    match command.stderr(Stdio::inherit()).output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into()),
        Ok(output) => Err(io::Error::other(format!("{command:?} failed with {}", output.status))),
        Err(error) => Err(io::Error::other(format!("cannot start {command:?}: {error}"))),
    }
}
