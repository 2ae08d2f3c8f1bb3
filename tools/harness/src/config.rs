//! A fabric on one machine, for the demo and the tests: configuration files of its members, and the
//! commands that start them.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use toml::{Table, Value};

/// Settings that all members share.
#[derive(Debug, Clone, Copy)]
pub struct Site<'a> {
    /// The fabric's id.
    pub fabric: &'a str,
    /// Addresses of the coordinators, in the order of their ids (from 1).
    pub coordinators: &'a [String],
}

/// Settings of a single member.
#[derive(Debug, Clone, Copy)]
pub struct Member<'a> {
    /// Name in its certificate.
    pub name: &'a str,
    /// Folder of its identity.
    pub identity: &'a Path,
    /// Folder for its data.
    pub data: &'a Path,
    /// Address for metrics and health.
    pub observability: SocketAddr,
}

/// A TOML string.
pub fn text(value: impl ToString) -> Value {
    Value::String(value.to_string())
}

fn number(value: usize) -> Value {
    Value::Integer(i64::try_from(value).unwrap_or(i64::MAX))
}

impl Site<'_> {
    fn member(&self, member: &Member<'_>, data: &str) -> Table {
        let keys = [
            ("name", text(member.name)),
            ("fabric", text(self.fabric)),
            ("identity_dir", text(member.identity.display())),
            (data, text(member.data.display())),
            ("observability", text(member.observability)),
        ];
        keys.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }

    fn known_coordinators(&self) -> Value {
        self.coordinators.iter().map(text).collect::<Vec<_>>().into()
    }

    /// `coordinator.toml` of the coordinator with this id. `more` has the keys that differ between
    /// fabrics.
    #[must_use]
    pub fn coordinator(&self, id: usize, member: &Member<'_>, kek: &Path, more: Table) -> Table {
        let mut config = self.member(member, "data_dir");
        let members = (1..).zip(self.coordinators).map(|(id, address)| {
            Table::from_iter([("id".to_owned(), number(id)), ("address".to_owned(), text(address))])
        });
        config.insert("id".into(), number(id));
        config.insert("kek_file".into(), text(kek.display()));
        config.insert("listen".into(), text(&self.coordinators[id - 1]));
        config.insert("members".into(), members.collect::<Vec<_>>().into());
        config.extend(more);
        config
    }

    /// `storage.toml`.
    #[must_use]
    pub fn storage(
        &self,
        member: &Member<'_>,
        listen: SocketAddr,
        zone: &str,
        more: Table,
    ) -> Table {
        let mut config = self.member(member, "data_dir");
        config.insert("coordinators".into(), self.known_coordinators());
        config.insert("listen".into(), text(listen));
        config.insert("zone".into(), text(zone));
        config.extend(more);
        config
    }

    /// `node.toml`. `more` selects the host's hypervisor.
    #[must_use]
    pub fn node(&self, member: &Member<'_>, realm: &str, more: Table) -> Table {
        let mut config = self.member(member, "scratch_dir");
        config.insert("coordinators".into(), self.known_coordinators());
        config.insert("realm".into(), text(realm));
        config.extend(more);
        config
    }
}

/// Completes the command that starts a member. Its output is appended to `log`, and it writes
/// `ready` when it serves requests.
///
/// With `lifeline` the member exits when its standard input closes. That also happens when the
/// process that started it is killed.
///
/// # Errors
/// If the log cannot be opened.
pub fn start(
    mut program: Command,
    role: &str,
    config: &Path,
    ready: &Path,
    log: &Path,
    lifeline: bool,
) -> io::Result<Command> {
    let log = std::fs::File::options().create(true).append(true).open(log)?;
    program.arg(role).arg("--config").arg(config).arg("--ready-file").arg(ready);
    program.stdout(log.try_clone()?).stderr(log);
    if lifeline {
        program.arg("--until-stdin-closes").stdin(Stdio::piped());
    } else {
        program.stdin(Stdio::null());
    }
    Ok(program)
}
